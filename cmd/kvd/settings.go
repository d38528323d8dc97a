package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

// Every setting can come from a flag (--max-inline-size), the environment (KVD_MAX_INLINE_SIZE) or
// the configuration file (max-inline-size), in that order of precedence.

// clientVariables lists the environment variables that configure kvctl and the SDKs. They are often
// set in a node's environment too, so kvd does not report them as unknown.
var clientVariables = []string{
	"KVD_ENDPOINTS", "KVD_TOKEN", "KVD_TOKEN_FILE", "KVD_TLS", "KVD_CA", "KVD_CERT", "KVD_KEY", "KVD_SERVER_NAME",
	"KVD_CACHE_DIR", "KVD_CACHE_SIZE", "KVD_CACHE_MEMORY", "KVD_USE_CLUSTER_STORE",
}

// loadSettings fills unset flags from the environment and the configuration file. It returns the
// names of unknown KVD_ variables. They are not an error, because Kubernetes injects such variables
// for a service named kvd.
func loadSettings(fs *pflag.FlagSet, file string, environ []string) (unknown []string, err error) {
	ignored := append([]string{cliflags.EnvName("config")}, clientVariables...) // the caller finds the file
	unknown, err = cliflags.LoadEnv(fs, environ, ignored...)
	if err != nil {
		return nil, err
	}
	if file == "" {
		return unknown, nil
	}
	content, err := os.ReadFile(file)
	if err != nil {
		return nil, cliflags.Usagef("read configuration file: %w", err)
	}
	given := map[string]bool{}
	fs.Visit(func(f *pflag.Flag) { given[f.Name] = true })
	return unknown, loadFile(fs, given, file, content)
}

func loadFile(fs *pflag.FlagSet, given map[string]bool, file string, content []byte) error {
	at := func(n *yaml.Node, format string, args ...any) error {
		return cliflags.Usagef("%s:%d: %s", file, n.Line, fmt.Sprintf(format, args...))
	}
	dec := yaml.NewDecoder(strings.NewReader(string(content)))
	var doc yaml.Node
	if err := dec.Decode(&doc); errors.Is(err, io.EOF) {
		return nil
	} else if err != nil {
		return cliflags.Usagef("parse configuration file %s: %w", file, err)
	}
	if err := dec.Decode(&yaml.Node{}); !errors.Is(err, io.EOF) {
		return cliflags.Usagef("%s: the configuration file contains more than one document", file)
	}
	top := doc.Content[0]
	if top.Kind == yaml.ScalarNode && top.Tag == "!!null" {
		return nil
	}
	if top.Kind != yaml.MappingNode {
		return at(top, "expected a mapping of setting names to values")
	}
	l := fileLoader{fs: fs, given: given, seen: map[string]int{}, at: at}
	return l.load(top, "")
}

// fileLoader sets flags from a YAML configuration file.
type fileLoader struct {
	fs    *pflag.FlagSet
	given map[string]bool // flags set by a source with higher precedence
	seen  map[string]int  // line number of each setting, to detect duplicates
	at    func(n *yaml.Node, format string, args ...any) error
}

// load applies the settings in a YAML mapping, prepending prefix to each key.
func (l fileLoader) load(top *yaml.Node, prefix string) error {
	for i := 0; i+1 < len(top.Content); i += 2 {
		key, value := top.Content[i], top.Content[i+1]
		name := prefix + key.Value
		if value.Kind == yaml.MappingNode && prefix == "" && slices.Contains(sections, name) {
			if err := l.load(value, name+"-"); err != nil {
				return err
			}
			continue
		}
		f := l.fs.Lookup(name)
		if f == nil || f.Name == "config" || f.Name == "help" {
			return l.at(key, "unknown setting %q%s; see kvd start --help", name, suggestion(l.fs, name))
		}
		if line, twice := l.seen[f.Name]; twice {
			return l.at(key, "%s is already set on line %d", f.Name, line)
		}
		l.seen[f.Name] = key.Line
		text, err := scalar(value)
		if err != nil {
			return l.at(value, "%s: %v", f.Name, err)
		}
		if l.given[f.Name] {
			continue
		}
		if err := l.fs.Set(f.Name, text); err != nil {
			return l.at(value, "%s: %q: %v", f.Name, text, cliflags.ValueError(err))
		}
	}
	return nil
}

// sections lists the flag prefixes that can be written as nested mappings. For example, "devices"
// under "rdma" sets rdma-devices.
var sections = []string{"rdma", "shm", "tcp", "tls"}

// scalar converts a YAML value to flag syntax, joining lists with commas.
func scalar(n *yaml.Node) (string, error) {
	switch n.Kind {
	case yaml.ScalarNode:
		return n.Value, nil
	case yaml.SequenceNode:
		var parts []string
		for _, c := range n.Content {
			if c.Kind != yaml.ScalarNode {
				return "", errors.New("expected a list of scalars")
			}
			parts = append(parts, c.Value)
		}
		return strings.Join(parts, ","), nil
	}
	return "", errors.New("expected a scalar or a list")
}

// suggestion returns a "did you mean" hint if the given name differs from a known setting only in
// punctuation and case.
func suggestion(fs *pflag.FlagSet, name string) string {
	plain := func(s string) string {
		return strings.NewReplacer("-", "", "_", "", ".", "").Replace(strings.ToLower(s))
	}
	found := ""
	fs.VisitAll(func(f *pflag.Flag) {
		if plain(f.Name) == plain(name) {
			found = fmt.Sprintf(" (did you mean %q?)", f.Name)
		}
	})
	return found
}

func newBytes(p *uint64, def uint64) *cliflags.Bytes {
	*p = def
	return (*cliflags.Bytes)(p)
}
