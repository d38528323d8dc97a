package main

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/cmd/internal/yamlfile"
	"github.com/kvd-io/kvd/internal/base/parse"
)

// Every setting can come from a flag (--max-inline-size), the environment (KVD_MAX_INLINE_SIZE) or
// the configuration file (max-inline-size), in that order of precedence.

// clientVariables lists the environment variables that configure kvctl and the SDKs. They are often
// set in a node's environment too, so kvd does not report them as unknown.
var clientVariables = []string{
	"KVD_ENDPOINTS", "KVD_TOKEN", "KVD_TOKEN_FILE", "KVD_TLS", "KVD_CA", "KVD_CERT", "KVD_KEY", "KVD_SERVER_NAME",
	"KVD_CACHE_DIR", "KVD_CACHE_SIZE", "KVD_CACHE_MEMORY", "KVD_USE_CLUSTER_STORE", "KVD_WAIT_FOR_UPLOADS",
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
	if err := loadFile(fs, file); err != nil {
		return nil, cliflags.Usagef("read the configuration: %w", err)
	}
	return unknown, nil
}

func loadFile(fs *pflag.FlagSet, file string) error {
	file, err := parse.Path(file) // which may come from KVD_CONFIG
	if err != nil {
		return err
	}
	in, err := os.Open(file)
	if err != nil {
		return err
	}
	defer in.Close()
	settings, err := yamlfile.Read(file, in)
	if err != nil {
		return err
	}
	fields, err := settings.Fields("the file")
	if err != nil {
		return err
	}
	l := fileLoader{fs: fs, seen: map[string]int{}}
	for _, field := range fields {
		if slices.Contains(sections, field.Name) {
			err = l.loadSection(field)
		} else {
			err = l.load(field)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// fileLoader sets flags from a YAML configuration file.
type fileLoader struct {
	fs   *pflag.FlagSet
	seen map[string]int // line number of each setting, to detect one that is both inside and outside its section
}

func (l fileLoader) loadSection(section yamlfile.Field) error {
	fields, err := section.Value.Fields(section.Name)
	if err != nil {
		return err
	}
	for _, field := range fields {
		field.Name = section.Name + "-" + field.Name
		if err := l.load(field); err != nil {
			return err
		}
	}
	return nil
}

// load applies one setting, unless it is null or a source with a higher precedence has set it.
func (l fileLoader) load(field yamlfile.Field) error {
	f := l.fs.Lookup(field.Name)
	if f == nil || f.Name == "config" || f.Name == "help" {
		return field.Key.Errorf("unknown setting %s%s; see kvd start --help",
			parse.Quote(field.Name), suggestion(l.fs, field.Name))
	}
	if line, twice := l.seen[f.Name]; twice {
		return field.Key.Errorf("%s is already set on line %d", f.Name, line)
	}
	l.seen[f.Name] = field.Key.Line()
	if field.Value.IsNull() {
		return nil
	}
	text, err := flagText(f, field.Value)
	if err != nil || f.Changed {
		return err
	}
	if err := l.fs.Set(f.Name, text); err != nil {
		return field.Value.Errorf("%s: %s: %w", f.Name, parse.Quote(text), cliflags.ValueError(err))
	}
	return nil
}

// sections lists the flag prefixes that can be written as nested mappings. For example, "devices"
// under "rdma" sets rdma-devices.
var sections = []string{"rdma", "shm", "tcp", "tls"}

// flagText converts a YAML value to the syntax of a flag.
func flagText(f *pflag.Flag, v yamlfile.Value) (string, error) {
	if !v.IsList() {
		return v.Text(f.Name)
	}
	items, err := v.List(f.Name)
	if err != nil {
		return "", err
	}
	entries := make([]string, len(items))
	for i, item := range items {
		if entries[i], err = item.Text("an entry of " + f.Name); err != nil {
			return "", err
		}
	}
	text, ok := cliflags.JoinList(f, entries)
	if !ok {
		return "", v.Errorf("%s: expected one value, not a list", f.Name)
	}
	return text, nil
}

// suggestion returns a "did you mean" hint if the given name differs from a known setting only in
// punctuation and case.
func suggestion(fs *pflag.FlagSet, name string) string {
	plain := func(s string) string {
		return strings.NewReplacer("-", "", "_", "", ".", "").Replace(strings.ToLower(s))
	}
	name = plain(name)
	found := ""
	fs.VisitAll(func(f *pflag.Flag) {
		if plain(f.Name) == name {
			found = fmt.Sprintf(" (did you mean %q?)", f.Name)
		}
	})
	return found
}

func newBytes(p *uint64, def uint64) *cliflags.Bytes {
	*p = def
	return (*cliflags.Bytes)(p)
}
