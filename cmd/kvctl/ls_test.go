package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// A runFunc runs a command line, and returns its standard error and exit code.
type runFunc func(line string) (stderr string, code int)

// withBuckets runs f with a cluster that serves s3://full, which has data/a, and s3://empty.
func withBuckets(t *testing.T, f func(*testing.T, runFunc)) {
	servertest.Virtual(t, func(t *testing.T) {
		var full, empty s3test.Memory
		full.Put("data/a", []byte("sample"))
		c := servertest.Start(t, 1, 1, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, full.Store("full", nil), empty.Store("empty", nil))
		})
		f(t, runIn(t, c))
	})
}

func runIn(t *testing.T, c *servertest.Cluster) runFunc {
	return func(line string) (string, int) {
		r := shell{t: t, endpoint: c.Configs[0].Join[0]}.try(line)
		if r.err != nil {
			return r.stderr + r.err.Error(), exitCode(r.err)
		}
		return r.stderr, 0
	}
}

func TestLsOfAMistypedURLFails(t *testing.T) {
	withBuckets(t, func(t *testing.T, run runFunc) {
		for line, want := range map[string]int{
			"ls s3://full/data":                 0,
			"ls s3://full/data --start-after a": 0,
			"ls s3://full/data -o json":         0,
			"ls s3://empty":                     0,
			"ls keys/":                          0,
			"ls s3://full/typo":                 exitNotFound,
			"ls s3://full/typo -o json":         exitNotFound,
			"-n s3://full/typo ls":              exitNotFound,
		} {
			stderr, code := run(line)
			require.Equal(t, want, code, "%s: %s", line, stderr)
		}
		stderr, _ := run("ls s3://full/typo")
		require.Contains(t, stderr, "s3://full/typo/ has no objects")
	})
}

func TestPrefixThatMayLackASchemeIsExplained(t *testing.T) {
	t.Chdir(t.TempDir())
	require.NoError(t, os.Mkdir("tree", 0o700))
	require.NoError(t, os.WriteFile(filepath.Join("tree", "file"), nil, 0o600))
	withBuckets(t, func(t *testing.T, run runFunc) {
		for line, want := range map[string]bool{
			"load tree --prefix full/x":            true,
			"ls full/data":                         true,
			"load tree":                            false,
			"load tree --prefix s3://full/x":       false,
			"-n default load tree --prefix full/x": false,
		} {
			stderr, code := run(line)
			require.Zero(t, code, "%s: %s", line, stderr)
			require.Equal(t, want, strings.Contains(stderr, "key-value store"), "%s: %s", line, stderr)
		}
	})
}
