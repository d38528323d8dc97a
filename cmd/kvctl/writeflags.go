package main

import (
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// writeFlags are the conditions and attributes of a command that writes values.
type writeFlags struct {
	flags       *pflag.FlagSet
	ifAbsent    bool
	ifVersion   uint64
	ttl         time.Duration
	contentType string
	metadata    []string
}

// addWriteFlags defines the flags in fs. target names the written key in their help.
func addWriteFlags(fs *pflag.FlagSet, target string) *writeFlags {
	f := &writeFlags{flags: fs}
	fs.BoolVar(&f.ifAbsent, "if-absent", false, "write only if "+target+" does not exist")
	fs.Uint64Var(&f.ifVersion, "if-version", 0, "write only if "+target+" has this version (0 means absent)")
	fs.DurationVar(&f.ttl, "ttl", 0, "time to live (default: the namespace's default TTL)")
	fs.StringVar(&f.contentType, "content-type", "", "media type to store with the value, such as image/jpeg")
	fs.StringArrayVar(&f.metadata, "metadata", nil,
		"`NAME=VALUE` to store with the value; repeat for more, up to 2 KiB in total")
	return f
}

// options returns the options that the parsed flags select.
func (f *writeFlags) options() ([]core.WriteOption, error) {
	hasVersion := f.flags.Changed("if-version")
	if f.ifAbsent && hasVersion {
		return nil, usagef("--if-absent and --if-version are mutually exclusive")
	}
	if f.ttl < 0 {
		return nil, usagef("--ttl %v: must not be negative", f.ttl)
	}
	opts := []core.WriteOption{core.TTL(f.ttl), core.ContentType(f.contentType)}
	if f.ifAbsent || hasVersion {
		opts = append(opts, core.IfVersion(f.ifVersion))
	}
	if len(f.metadata) == 0 {
		return opts, nil
	}
	metadata := map[string]string{}
	for _, pair := range f.metadata {
		name, value, ok := strings.Cut(pair, "=")
		if !ok {
			return nil, usagef("--metadata %s: expected NAME=VALUE", pair)
		}
		if _, repeated := metadata[name]; repeated {
			return nil, usagef("--metadata %s: %s is given more than once", pair, name)
		}
		metadata[name] = value
	}
	return append(opts, core.Metadata(metadata)), nil
}
