package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const transferHelp = `

A large value is not transferred, except between two URLs in a cluster if it was
written recently, because the URLs may belong to different jobs.`

func newCp(s *settings) *cobra.Command {
	return newCopyCommand(s, false, &cobra.Command{
		Use:   "cp SOURCE DESTINATION",
		Short: "Copy a key or all keys with a prefix",
		Long: `Copy a value within a namespace, and print the version of the copy. The copy has
the source's content type, metadata and expiry time, unless flags replace them.
To change these attributes of a key, copy the key onto itself.

With --prefix, copy every key that starts with SOURCE, and replace that part of
the key with DESTINATION. For example, kvctl cp --prefix a/ b/ copies a/x to
b/x. Each key is copied atomically, but the set of keys is not. Keys that
already match are not written again, so a second run resumes the first. In a
bucket, such a key is written again if it is out of order, and a key that may
mark replaced keys as complete is deleted first, unless you pass --if-absent.` +
			literalHelp + transferHelp + uploadHelp,
		Example: `  kvctl cp s3://bucket/runs/100 s3://bucket/runs/best
  kvctl cp ckpt/200 ckpt/best --if-version 41
  kvctl cp --prefix run-7/ run-8/ --if-absent`,
	})
}

func newMv(s *settings) *cobra.Command {
	return newCopyCommand(s, true, &cobra.Command{
		Use:   "mv SOURCE DESTINATION",
		Short: "Rename a key or all keys with a prefix",
		Long: `Rename a key, and print its new version. The value keeps its attributes,
including its modification and expiry times.

DESTINATION is written atomically. SOURCE is deleted afterwards, unless someone
has written to SOURCE in the meantime. If kvctl is interrupted, the value may be
under both keys, but it is never under neither.

With --prefix, rename every key that starts with SOURCE, and replace that part
of the key with DESTINATION. Readers can see some keys renamed and others not. A
second run resumes the first. In a bucket, the command stops with exit code 4 at
a source key that was rewritten in the meantime, and keeps the source keys that
were written before that key.` + literalHelp + transferHelp + uploadHelp,
		Example: `  kvctl mv ckpt/100.tmp ckpt/100 --if-absent
  kvctl mv --prefix s3://bucket/runs/staging s3://bucket/runs/final`,
	})
}

// newCopyCommand adds the flags and behavior that cp and mv share to cmd.
func newCopyCommand(s *settings, rename bool, cmd *cobra.Command) *cobra.Command {
	flags := cmd.Flags()
	prefix := flags.Bool("prefix", false, "treat SOURCE and DESTINATION as prefixes, or as the URLs of directories")
	var literal literalFlag
	literal.register(cmd)
	skipInvalid := new(bool)
	if !rename {
		flags.BoolVar(skipInvalid, "skip-invalid", false, "leave out the names that kvd cannot serve, instead of failing")
	}
	write := addWriteFlags(flags, "DESTINATION")
	sourceVersion := flags.Uint64("if-source-version", 0, "write only if SOURCE has this version")
	flags.Lookup("ttl").Usage = "time to live (default: until SOURCE expires)"
	cmd.Args = exactArgs("SOURCE", "DESTINATION")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		src, dst := args[0], args[1]
		if strings.HasPrefix(dst, "./") || strings.HasPrefix(dst, "../") {
			return usagef("%q looks like a file, but DESTINATION is a key; to write files, use kvctl get or dump", dst)
		}
		if err := literal.check(s); err != nil {
			return err
		}
		opts, err := write.options()
		if err != nil {
			return err
		}
		if flags.Changed("if-source-version") && *sourceVersion == 0 {
			return usagef("--if-source-version 0: version 0 means that the key is absent, so there is nothing to copy")
		}
		opts = append(opts, core.IfSourceVersion(*sourceVersion))
		if !rename && len(s.targets) > 0 {
			s.targets = []string{dst} // a copy does not change its source, and must not wait for its job
		}
		if !*prefix {
			return s.withStreamingClient(cmd.Context(), func(ctx context.Context, sdk *core.Client) error {
				info, err := s.copyKey(ctx, sdk, rename, []byte(src), []byte(dst), opts)
				if err == nil {
					err = s.awaitUploads(ctx, sdk)
				}
				if err != nil {
					return fmt.Errorf("%s %q %q: %w", cmd.Name(), src, dst, err)
				}
				return s.printVersion(cmd, dst, info.Version)
			})
		}
		if flags.Changed("if-version") || flags.Changed("if-source-version") {
			return usagef(
				"--prefix cannot be combined with --if-version or --if-source-version, because each key has its own version")
		}
		// The SDK refuses this too, but a mistake in the arguments should print no summary of a job.
		if err := core.CheckOverlap("", src, "", dst); err != nil {
			return err
		}
		tree := core.Tree{Source: src, Target: dst, Mode: literal.mode()}
		return s.copyTree(cmd, rename, tree, opts, *skipInvalid)
	}
	return cmd
}

// copyTree copies or renames all keys with a prefix.
func (s *settings) copyTree(
	cmd *cobra.Command, rename bool, tree core.Tree, opts []core.WriteOption, skipInvalid bool,
) error {
	verb, transfer := "copied", (*core.Client).CopyTree
	if rename {
		verb, transfer = "moved", (*core.Client).RenameTree
	}
	found := false
	err := s.runJob(cmd, verb, func(j *job) error {
		o := j.treeOptions()
		o.Write = opts
		o.KeepGoing = !j.client.WritesBack()
		o.BeforeDelete = func() error { return s.flushTargets(j.ctx, j.client) }
		if skipInvalid {
			o.SkipInvalid = j.warnSkipped
		}
		_, err := transfer(j.client, j.ctx, j.client, tree, o)
		found = j.counts != jobCounts{}
		if errors.Is(err, core.ErrInvalidNames) && !rename {
			return fmt.Errorf("%w, or pass --skip-invalid to do without them", err)
		}
		return withLiteralRemedy(err)
	})
	if err == nil && !found {
		return fmt.Errorf("%s: %w: no key starts with %q", cmd.Name(), kvd.ErrNotFound, tree.Source)
	}
	return err
}

// copyKey copies or renames the only key of a command.
func (s *settings) copyKey(
	ctx context.Context, sdk *core.Client, rename bool, src, dst []byte, opts []core.WriteOption,
) (kvd.Info, error) {
	sdk = sdk.CacheListings(time.Minute) // the client is new, so this only saves asking twice about a key
	var lookup sync.WaitGroup
	if len(s.targets) > 0 && !s.isLocal() {
		lookup.Go(func() { _, _ = sdk.Stat(ctx, src) }) // during the check; the copy reports any error
	}
	err := s.checkNotDirectory(ctx, sdk, string(dst), len(s.targets) > 0 || s.isLocal())
	lookup.Wait()
	if err != nil {
		return kvd.Info{}, err
	}
	if !rename {
		return sdk.Copy(ctx, src, dst, opts...)
	}
	if len(s.targets) == 0 || s.isLocal() || bytes.Equal(src, dst) { // Rename refuses equal keys
		return sdk.Rename(ctx, src, dst, opts...)
	}
	// The uploads of two targets have no order, so the source must stay until the bucket has the destination.
	if err := sdk.CheckBoundary(src); err != nil {
		return kvd.Info{}, err
	}
	source, err := sdk.Stat(ctx, src, core.WithConsistency(kvd.Linearizable))
	if err != nil {
		return kvd.Info{}, err
	}
	defaults := []core.WriteOption{core.ModTime(source.ModTime), core.IfSourceVersion(source.Version)}
	info, err := sdk.Copy(ctx, src, dst, slices.Concat(defaults, opts)...)
	if err != nil {
		return kvd.Info{}, err
	}
	if err := s.flushTargets(ctx, sdk); err != nil {
		return kvd.Info{}, fmt.Errorf("%w; the source was not deleted", err)
	}
	_, err = sdk.Delete(ctx, src, core.IfUnchanged(source.Version))
	if err != nil && !errors.Is(err, kvd.ErrConflict) {
		// Do not wrap the cause, which may claim that the command had no effect.
		return kvd.Info{}, fmt.Errorf("%w (%v); delete the source or rename it again", kvd.ErrSourceRemains, err)
	}
	return info, nil
}

// directoryCheckTimeout keeps checkNotDirectory from delaying a write that the cluster can take during an outage.
const directoryCheckTimeout = 3 * time.Second

// checkNotDirectory refuses to create a key under a URL that has the name of a directory. Its author most likely
// means to put a file into that directory, and the next such command would replace the first file. Unless
// the command needs the bucket anyway, it goes on without the check if the bucket does not answer.
func (s *settings) checkNotDirectory(ctx context.Context, c *core.Client, key string, needsBucket bool) error {
	if !core.IsURL(s.namespace) || strings.HasSuffix(key, "/") {
		return nil
	}
	if !needsBucket {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, directoryCheckTimeout)
		defer cancel()
	}
	for _, err := range c.List(ctx, []byte(key+"/"), core.KeysOnly(), core.Delimiter([]byte("/")), core.Limit(1)) {
		if needsBucket && core.Retryable(err) {
			return err
		}
		if err != nil {
			return nil // a writer need not be allowed to list
		}
		if _, err := c.Stat(ctx, []byte(key)); errors.Is(err, kvd.ErrNotFound) {
			return usagef("%s is a directory; add the name of an object", c.Origin()+c.Prefix()+key+"/")
		}
	}
	return nil
}
