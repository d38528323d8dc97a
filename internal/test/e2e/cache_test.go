//go:build e2e

package e2e

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/app/devcluster"
)

func TestCacheDirectory(t *testing.T) {
	c := newCachedDir(t, devcluster.Config{})
	run := func(args ...string) string {
		r := c.kvctl(t, append([]string{"-n", "data"}, args...)...)
		require.Zero(t, r.code, r.stderr)
		return r.stdout
	}
	require.Regexp(t, `"origin": ?1\b`, run("explain", "01", "-o", "json"))
	c.values[1] = []byte("replaced")
	require.NoError(t, os.WriteFile(filepath.Join(c.origin, "01"), c.values[1], 0o600))
	require.Equal(t, "replaced", run("get", "01"))
	require.Regexp(t, `"memory": ?1\b`, run("explain", "01", "-o", "json"))
	require.Regexp(t, `"objects": ?60\b`, run("warm", "-o", "json"))
	require.Regexp(t, `"removed": ?10\b`, run("evict", "1", "-o", "json"))
	require.Regexp(t, `"added": ?10\b`, run("refresh", "-o", "json"))
	c.kvctl(t, "-n", "data", "put", "01", "x").failed(t, 2)
	c.kvctl(t, "-n", "data", "warm", "missing/").failed(t, 3)
	c.kvctl(t, "warm").failed(t, 2)

	c.readOneSided(t, overTransport("shm"))
	c.killOwner(t, c.readOneSided(t, overTransport("tcp")))
}
