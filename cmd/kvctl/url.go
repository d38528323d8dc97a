package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/terminal"
)

// A URL among a command's arguments is short for -n with the URL of a directory, and a key relative to
// that. This file makes the translation, so commands see only keys. If -n is given, arguments are always
// keys, which is how to name one that looks like a URL or contains a question mark.

const defaultNamespace = "default"

// selectsNamespace reports whether the flags say which namespace to use.
func (s *settings) selectsNamespace(cmd *cobra.Command) bool {
	return cmd.Flags().Changed("namespace") || s.namespace != defaultNamespace
}

// A translation selects the namespace that the URLs in args name, and returns args without URLs.
type translation func(cmd *cobra.Command, args []string) ([]string, error)

// withURLs makes cmd translate its arguments before it runs.
func (s *settings) withURLs(translate translation, cmd *cobra.Command) *cobra.Command {
	run := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if s.selectsNamespace(cmd) {
			return run(cmd, args)
		}
		keys, err := translate(cmd, args)
		if err != nil {
			return err
		}
		err = run(cmd, keys)
		mayLackScheme := s.namespace == defaultNamespace && len(args) > 0 && strings.Contains(args[0], "/")
		unreachable := !s.connected && errors.Is(err, kvd.ErrUnavailable) && !errors.Is(err, kvd.ErrNoRDMA)
		if mayLackScheme && (unreachable || errors.Is(err, kvd.ErrNoCluster)) && cmd.Name() != "load" {
			return fmt.Errorf("%w\nif %q is in a bucket, it lacks a scheme, as in s3://bucket/prefix", err, args[0])
		}
		return err
	}
	return cmd
}

// withDataset makes cmd, which needs a cache namespace, accept a URL before its other arguments.
func (s *settings) withDataset(cmd *cobra.Command) *cobra.Command {
	check := cmd.Args
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 && !cmd.Flags().Changed("namespace") && strings.Contains(args[0], "/") {
			args = args[1:]
		}
		return check(cmd, args)
	}
	return s.withURLs(func(cmd *cobra.Command, args []string) ([]string, error) {
		if err := s.selectDataset(cmd, args); err != nil {
			return nil, err
		}
		return args[1:], nil
	}, cmd)
}

// selectDataset selects the URL in the first argument. The default namespace caches nothing, so without a
// URL there is no point in looking for a cluster.
func (s *settings) selectDataset(cmd *cobra.Command, args []string) error {
	if len(args) == 0 || !strings.Contains(args[0], "/") {
		return usagef("%s: name a URL such as s3://bucket/prefix, or select a namespace with -n", cmd.Name())
	}
	if _, err := objecturl.Parse(args[0]); err != nil {
		return usagef("%s: %w", cmd.Name(), err)
	}
	s.namespace = args[0]
	return nil
}

// datasetPrefix translates the first argument of a command that needs a cache namespace to an empty prefix.
func (s *settings) datasetPrefix(cmd *cobra.Command, args []string) ([]string, error) {
	if err := s.selectDataset(cmd, args); err != nil {
		return nil, err
	}
	return append([]string{""}, args[1:]...), nil
}

// anyPrefix is like datasetPrefix, but also accepts a prefix of the default namespace.
func (s *settings) anyPrefix(cmd *cobra.Command, args []string) ([]string, error) {
	if len(args) == 0 || !meansURL(args[0]) {
		return args, nil
	}
	return s.datasetPrefix(cmd, args)
}

// prefixFlag translates the flag --prefix, which then names a directory.
func (s *settings) prefixFlag(cmd *cobra.Command, args []string) ([]string, error) {
	prefix := cmd.Flags().Lookup("prefix").Value
	if !meansURL(prefix.String()) {
		return args, nil
	}
	if err := s.selectDataset(cmd, []string{prefix.String()}); err != nil {
		return nil, err
	}
	s.targets = []string{""}
	return args, prefix.Set("")
}

// oneKey translates the first argument, if there is one, to a key.
func (s *settings) oneKey(cmd *cobra.Command, args []string) ([]string, error) {
	if len(args) == 0 || !meansURL(args[0]) {
		return args, nil
	}
	u, err := parseObjectURL(cmd, args[0])
	if err != nil {
		return nil, err
	}
	dir, name := u.Split()
	s.namespace = dir.String()
	s.targets = []string{name}
	return append([]string{name}, args[1:]...), nil
}

// keyOrPrefix translates the argument of get, which with --prefix names a directory.
func (s *settings) keyOrPrefix(cmd *cobra.Command, args []string) ([]string, error) {
	if isPrefix, _ := cmd.Flags().GetBool("prefix"); isPrefix {
		return s.anyPrefix(cmd, args)
	}
	return s.oneKey(cmd, args)
}

// keyOrPrefixFlag translates the arguments of del.
func (s *settings) keyOrPrefixFlag(cmd *cobra.Command, args []string) ([]string, error) {
	if len(args) == 0 {
		return s.prefixFlag(cmd, args)
	}
	return s.oneKey(cmd, args)
}

// keyOrDataset translates the argument of resolve, which with --rollback or --acknowledge names a
// directory.
func (s *settings) keyOrDataset(cmd *cobra.Command, args []string) ([]string, error) {
	rollback, _ := cmd.Flags().GetBool("rollback")
	acknowledge, _ := cmd.Flags().GetBool("acknowledge")
	if (rollback || acknowledge) && len(args) > 0 {
		return nil, s.selectDataset(cmd, args)
	}
	return s.oneKey(cmd, args)
}

// twoKeys translates the arguments of cp and mv, relative to the closest directory that contains both.
// With --prefix, they name directories.
func (s *settings) twoKeys(cmd *cobra.Command, args []string) ([]string, error) {
	if !meansURL(args[0]) && !meansURL(args[1]) {
		return args, nil
	}
	if !meansURL(args[0]) || !meansURL(args[1]) {
		return nil, usagef("%s takes two URLs or two keys; for a local file, use kvctl put --file or kvctl get --file",
			cmd.Name())
	}
	areDirs, _ := cmd.Flags().GetBool("prefix")
	var urls [2]objecturl.URL
	for i, arg := range args {
		if areDirs {
			location, _, _ := strings.Cut(arg, "?")
			arg = strings.TrimRight(location, "/") + arg[len(location):]
		}
		u, err := parseObjectURL(cmd, arg)
		if err != nil {
			return nil, err
		}
		urls[i] = u
	}
	dir, ok := commonDir(urls[0], urls[1])
	if !ok {
		return nil, usagef("%s works within one bucket; between two, use kvctl get and kvctl put", cmd.Name())
	}
	s.namespace = dir.String()
	var keys []string
	for _, u := range urls {
		key := strings.TrimPrefix(u.Dir(), dir.Dir())
		if !areDirs {
			key = strings.TrimSuffix(key, "/")
		}
		keys = append(keys, key)
	}
	s.targets = keys
	return keys, nil
}

// commonDir returns the closest directory above both a and b, and whether there is one.
func commonDir(a, b objecturl.URL) (objecturl.URL, bool) {
	aboveB, _ := b.Split()
	for {
		dir, name := a.Split()
		if name == "" || a.Query != b.Query {
			return objecturl.URL{}, false
		}
		if strings.HasPrefix(aboveB.Dir(), dir.Dir()) {
			return dir, true
		}
		a = dir
	}
}

// meansURL reports whether an argument that may be a key is a URL, or a mistake for one. As a key of the
// default namespace, such a mistake would let a put succeed without reaching the bucket.
func meansURL(arg string) bool { return objecturl.Is(arg) || objecturl.CheckScheme(arg) != nil }

// namesDirectory reports whether a namespace is given as the URL of less than a whole bucket. An object store
// refuses the name of a missing bucket, but lists a missing directory as empty.
func namesDirectory(namespace string) bool {
	u, err := objecturl.Parse(namespace)
	_, name := u.Split()
	return err == nil && name != ""
}

// noteKeyPrefix says what a prefix means if it could also be a URL that lacks its scheme. It cannot be
// refused, because train/cats is as good a prefix of keys as bucket/cats.
func (s *settings) noteKeyPrefix(cmd *cobra.Command, prefix string) {
	if !s.selectsNamespace(cmd) && strings.Contains(prefix, "/") {
		terminal.Fprintf(cmd.ErrOrStderr(), "note: %q is a prefix of keys in the cluster's key-value store; "+
			"for a bucket, give a URL such as s3://bucket/prefix\n", prefix)
	}
}

func parseObjectURL(cmd *cobra.Command, arg string) (objecturl.URL, error) {
	u, err := objecturl.Parse(arg)
	if err != nil {
		return u, usagef("%s: %w", cmd.Name(), err)
	}
	location := strings.TrimSuffix(arg, "?"+u.Query)
	if _, name := u.Split(); name == "" || strings.HasSuffix(location, "/") {
		return u, usagef("%s: %s is a bucket or directory; add the name of an object", cmd.Name(), u.Dir())
	}
	return u, nil
}

// writing adds --writable to a command that writes.
func (s *settings) writing(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().BoolVar(&s.writable, "writable", false, "write to the bucket; implied by a URL")
	return cmd
}

// writesToURL reports whether the command changes the objects of a URL.
func (s *settings) writesToURL() bool {
	return objecturl.Is(s.namespace) && s.command != nil && slices.Contains(writeCommands, s.command.Name())
}
