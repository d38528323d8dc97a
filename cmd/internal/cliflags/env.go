package cliflags

import (
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/base/parse"
)

const envPrefix = "KVD_"

// EnvName returns the environment variable for a flag of a node, such as KVD_RDMA_PKEY for rdma-pkey.
func EnvName(flag string) string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// withoutLineEnding removes what a file of variables from Windows, or a Kubernetes secret, leaves after a value.
func withoutLineEnding(value string) string { return strings.TrimRight(value, "\r\n") }

// LoadEnv fills the flags that are not set yet from environ, which has the form of os.Environ. It
// skips the variables that are named in ignored. It returns the sorted names of the other KVD_
// variables that match no flag, or a [UsageError] if a value is invalid.
func LoadEnv(fs *pflag.FlagSet, environ []string, ignored ...string) (unknown []string, err error) {
	useParsers(fs)
	for _, variable := range environ {
		name, value, _ := strings.Cut(variable, "=")
		suffix, ok := strings.CutPrefix(name, envPrefix)
		if !ok || slices.Contains(ignored, name) {
			continue
		}
		f := fs.Lookup(strings.ReplaceAll(strings.ToLower(suffix), "_", "-"))
		if f == nil {
			unknown = append(unknown, name)
			continue
		}
		if f.Changed {
			continue
		}
		value = withoutLineEnding(value)
		if err := fs.Set(f.Name, value); err != nil {
			return nil, Usagef("%s=%s: %w", name, parse.Quote(value), ValueError(err))
		}
	}
	slices.Sort(unknown)
	return unknown, nil
}
