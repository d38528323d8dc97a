//go:build e2e

package e2e

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
)

func TestCacheDirectory(t *testing.T) {
	c := newCachedDir(t, devcluster.Config{})
	run := func(args ...string) string {
		r := c.kvctl(t, append([]string{"-n", "data"}, args...)...)
		require.Zero(t, r.code, r.stderr)
		return r.stdout
	}
	run("stat", "01")
	c.values[1] = []byte("replaced")
	require.NoError(t, os.WriteFile(filepath.Join(c.origin, "01"), c.values[1], 0o600))
	require.Equal(t, "replaced", run("get", "01"))
	require.Contains(t, c.kvctl(t, "-n", "data", "get", "01", "-v").stderr, ", 0 from the bucket")
	require.NoError(t, os.WriteFile(filepath.Join(c.origin, "cold"), make([]byte, 3_000_000), 0o600))
	cold := c.kvctl(t, "-n", "data", "get", "cold", "-v")
	require.Contains(t, cold.stderr, "chunks: 0 from memory, 0 from disk, 0 from other nodes, 3 from the bucket")
	t.Log(cold.stderr)
	require.Contains(t, run("evict"), "evicted file://")
	require.Contains(t, c.kvctl(t, "-n", "data", "get", "cold", "-v").stderr, ", 3 from the bucket")
	require.NoError(t, os.Remove(filepath.Join(c.origin, "cold")))
	require.Regexp(t, `"objects": ?60\b`, run("warm", "-o", "json"))
	require.Regexp(t, `"evicted": ?\[\s*"file://`, run("evict", "-o", "json"))
	require.Contains(t, run("warm", "1", "--status"), "0 B of ")
	run("warm")
	c.kvctl(t, "-n", "data", "put", "01", "x").failed(t, 2)
	c.kvctl(t, "-n", "data", "warm", "missing/").failed(t, 3)
	c.kvctl(t, "warm").failed(t, 2)

	c.readOneSided(t, overTransport("shm"))
	c.killOwner(t, c.readOneSided(t, overTransport("tcp")))
}

func TestRevisionCommands(t *testing.T) {
	otherStore := "file://" + tempDir(t)
	c := newCachedDir(t, devcluster.Config{Args: []string{"--store", otherStore}})
	run := func(args ...string) string {
		r := c.kvctl(t, append([]string{"-n", "data"}, args...)...)
		require.Zero(t, r.code, r.stderr)
		t.Logf("kvctl %v\n%.1000s", args, r.stdout)
		return r.stdout
	}
	tagged := c.kvctl(t, "-n", "data", "tag", "run-42")
	require.Zero(t, tagged.code, tagged.stderr)
	require.Contains(t, tagged.stderr, "no versioning")
	require.NoError(t, os.Rename(filepath.Join(c.origin, "01"), filepath.Join(c.origin, "new")))
	require.Equal(t, "removed  01\nadded    new\n", run("diff", "run-42"))
	require.Contains(t, run("revisions"), "run-42")
	require.Contains(t, run("jobs"), "list")
	require.Contains(t, run("ls", "01", "--revision", "run-42"), "01")
	c.kvctl(t, "-n", "data", "get", "new", "--revision", "run-42").failed(t, 3)
	c.kvctl(t, "-n", "data", "ls", "--revision", "none").failed(t, 3, "kvctl -n data revisions")
	c.kvctl(t, "-n", "data", "ls", "--revision", "").failed(t, 2, "ID, tag or file")
	c.kvctl(t, "-n", "data", "tag", "not valid").failed(t, 2)
	c.kvctl(t, "namespace", "create", "typo", "--origin", otherStore+"/misspelled").failed(t, 1, "check its spelling")

	dir := tempDir(t)
	require.Contains(t, run("dump", "n", dir), "dumped 1 key")
	require.Contains(t, c.kvctl(t, "-n", "data", "dump", "n", dir, "--revision", "run-42").stderr, "no key starts with")

	file := filepath.Join(tempDir(t), "backup")
	run("backup", file)
	run("namespace", "drop", "data", "--yes")
	require.NotContains(t, run("restore", file), "already present")
	require.Equal(t, "removed  01\nadded    new\n", run("diff", "run-42"))
	require.Equal(t, string(c.values[2]), run("get", "02", "--revision", "run-42"))
	run("tag", "--delete", "run-42")
}
