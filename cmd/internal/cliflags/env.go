package cliflags

import (
	"slices"
	"strings"

	"github.com/spf13/pflag"
)

const envPrefix = "KVD_"

// EnvName returns the environment variable for a flag of a node, such as KVD_RDMA_PKEY for rdma-pkey.
func EnvName(flag string) string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// LoadEnv fills the flags that are not set yet from environ, which has the form of os.Environ. It
// skips the variables that are named in ignored. It returns the sorted names of the other KVD_
// variables that match no flag, or a [UsageError] if a value is invalid.
func LoadEnv(fs *pflag.FlagSet, environ []string, ignored ...string) (unknown []string, err error) {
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
		if err := fs.Set(f.Name, value); err != nil {
			return nil, Usagef("%s=%q: %w", name, value, ValueError(err))
		}
	}
	slices.Sort(unknown)
	return unknown, nil
}
