//go:build e2e

package e2e

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"sort"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/devcluster"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// TestDamagedFiles checks that a node exits with a clear error if one of its files is truncated,
// empty or has a flipped bit. Damage at the end of the WAL looks like an interrupted write, so it
// is detected through the leader, which knows what the node acknowledged.
func TestDamagedFiles(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{})
	values := fill(t, c.dial(t, nil), "damage", 300, 3000)
	c.awaitConverged(t)
	// Reopening the log flushes its WAL to an SSTable.
	ctx, cancel := withTimeout(stopTimeout)
	defer cancel()
	require.NoError(t, c.Node(2).Stop(ctx))
	c.restart(t, 2)
	c.setLeader(t, 1)
	fill(t, c.dial(t, nil), "more", 50, 3000)
	c.awaitConverged(t)
	n := c.Node(2)
	require.NoError(t, n.Kill())
	// The WAL cases must run first. A node detects a damaged WAL only when the leader reports that
	// the node acknowledged entries that it no longer has. Only the current leader knows this, and
	// an election during the other cases would replace it.
	for _, kind := range []string{"log/wal/*.log", "log/*.sst", "log/MANIFEST-*", "state/*.sst", "state/MANIFEST-*", "cluster.json"} {
		for _, damage := range []struct {
			name string
			do   func([]byte) []byte
		}{{"cut", truncateHalf}, {"flip", flip}, {"empty", func([]byte) []byte { return nil }}} {
			t.Run(strings.NewReplacer("/*", "", "*", "").Replace(kind)+" "+damage.name, func(t *testing.T) {
				dir := copyOf(t, n.DataDir)
				corruptFile(t, largest(t, filepath.Join(dir, kind)), damage.do)
				r := command{bin: kvdBin, args: withFlags(n.Args(), "--data-dir", dir)}.run(t)
				r.startFailed(t, 4)
			})
		}
	}
	t.Run("edited identity", func(t *testing.T) {
		dir := copyOf(t, n.DataDir)
		file := filepath.Join(dir, "cluster.json")
		b, err := os.ReadFile(file)
		require.NoError(t, err)
		edited := bytes.Replace(b, []byte(`"node_id": 2`), []byte(`"node_id": 1`), 1)
		require.NotEqual(t, b, edited)
		require.NoError(t, os.WriteFile(file, edited, 0o600))
		command{bin: kvdBin, args: withFlags(n.Args(), "--data-dir", dir)}.run(t).startFailed(t, 4, "cluster.json is corrupt", "checksum")
	})
	t.Run("undamaged original", func(t *testing.T) {
		c.restart(t, 2)
		c.awaitConverged(t)
		c.setLeader(t, 2)
		checkValues(t, c.dial(t, nil), values)
	})
}

func corruptFile(t testing.TB, file string, do func([]byte) []byte) {
	t.Helper()
	b, err := os.ReadFile(file)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(file, do(b), 0o600))
}

// usedLen returns the length of b without its preallocated trailing zeros.
func usedLen(b []byte) int { return len(bytes.TrimRight(b, "\x00")) }

func truncateHalf(b []byte) []byte { return b[:usedLen(b)/2] }

func flip(b []byte) []byte {
	b[usedLen(b)/2] ^= 1
	return b
}

func largest(t testing.TB, pattern string) string {
	t.Helper()
	files, err := filepath.Glob(pattern)
	require.NoError(t, err)
	require.NotEmpty(t, files, "no file matches %s", pattern)
	if marker, err := filepath.Glob(filepath.Join(filepath.Dir(pattern), "marker.manifest.*")); err == nil && strings.Contains(pattern, "MANIFEST") {
		// Obsolete manifests may remain. The marker file names the current one.
		require.Len(t, marker, 1)
		_, name, _ := strings.Cut(filepath.Base(marker[0]), ".MANIFEST-")
		return filepath.Join(filepath.Dir(pattern), "MANIFEST-"+name)
	}
	size := func(f string) int {
		b, err := os.ReadFile(f)
		require.NoError(t, err)
		return usedLen(b)
	}
	sort.Slice(files, func(i, j int) bool { return size(files[i]) > size(files[j]) })
	require.Positive(t, size(files[0]), pattern)
	return files[0]
}

// unprivilegedUser returns non-root credentials, or nil if the test is not running as root.
func unprivilegedUser() *syscall.Credential {
	if os.Geteuid() != 0 {
		return nil
	}
	return &syscall.Credential{Uid: 65534, Gid: 65534}
}

func TestReadOnlyDirectory(t *testing.T) {
	testutil.Slow(t)
	one := newCluster(t, devcluster.Config{Nodes: 1})
	require.NoError(t, one.Kill())
	used := copyOf(t, one.Node(1).DataDir)
	fresh := filepath.Join(tempDir(t), "fresh")
	require.NoError(t, os.Mkdir(fresh, 0o755))
	for _, dir := range []string{used, fresh} {
		require.NoError(t, filepath.Walk(dir, func(path string, info os.FileInfo, err error) error {
			if err != nil {
				return err
			}
			return os.Chmod(path, 0o444|0o111*dirBit(info))
		}))
		t.Cleanup(func() { _ = os.Chmod(dir, 0o755) })
		r := command{bin: kvdBin, user: unprivilegedUser(), args: withFlags(one.Node(1).Args(), "--data-dir", dir)}.run(t)
		r.startFailed(t, 4, dir, "permission denied")
	}
	t.Run("cannot be created", func(t *testing.T) {
		dir := filepath.Join(fresh, "below")
		r := command{bin: kvdBin, user: unprivilegedUser(), args: withFlags(one.Node(1).Args(), "--data-dir", dir)}.run(t)
		r.startFailed(t, 4, dir, "permission denied")
	})
	t.Run("is a file", func(t *testing.T) {
		file := filepath.Join(tempDir(t), "file")
		require.NoError(t, os.WriteFile(file, []byte("x"), 0o600))
		r := command{bin: kvdBin, args: withFlags(one.Node(1).Args(), "--data-dir", file)}.run(t)
		r.startFailed(t, 4, file)
	})
	t.Run("read-only file system", func(t *testing.T) {
		needRoot(t)
		dir := tempDir(t)
		mountTmpfs(t, dir, "8m")
		require.NoError(t, syscall.Mount("", dir, "", syscall.MS_REMOUNT|syscall.MS_RDONLY, ""))
		r := command{bin: kvdBin, args: withFlags(one.Node(1).Args(), "--data-dir", filepath.Join(dir, "data"))}.run(t)
		r.startFailed(t, 4, dir, "read-only file system")
	})
}

func dirBit(info os.FileInfo) os.FileMode {
	if info.IsDir() {
		return 1
	}
	return 0
}

// needRoot skips the test unless it runs as root, which mounting a file system requires.
func needRoot(t testing.TB) {
	if os.Geteuid() != 0 {
		t.Skip("mounting a file system requires root")
	}
}

func mountTmpfs(t testing.TB, dir, size string) {
	t.Helper()
	require.NoError(t, os.MkdirAll(dir, 0o755))
	require.NoError(t, syscall.Mount("kvd-e2e", dir, "tmpfs", 0, "size="+size))
	t.Cleanup(func() {
		if err := syscall.Unmount(dir, syscall.MNT_DETACH); err != nil {
			t.Error(fmt.Errorf("unmount %s: %w", dir, err))
		}
	})
}

func resizeTmpfs(t testing.TB, dir, size string) {
	t.Helper()
	require.NoError(t, syscall.Mount("", dir, "", syscall.MS_REMOUNT, "size="+size))
}
