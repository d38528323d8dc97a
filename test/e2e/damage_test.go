//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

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
	args := withoutFlag(one.Node(1).Args(), "--credentials") // which the unprivileged user cannot read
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
		r := command{bin: kvdBin, user: unprivilegedUser(), args: withFlags(args, "--data-dir", dir)}.run(t)
		r.startFailed(t, 4, dir, "permission denied")
	}
	t.Run("cannot be created", func(t *testing.T) {
		dir := filepath.Join(fresh, "below")
		r := command{bin: kvdBin, user: unprivilegedUser(), args: withFlags(args, "--data-dir", dir)}.run(t)
		r.startFailed(t, 4, dir, "permission denied")
	})
	t.Run("is a file", func(t *testing.T) {
		file := filepath.Join(tempDir(t), "file")
		require.NoError(t, os.WriteFile(file, []byte("x"), 0o600))
		r := command{bin: kvdBin, args: withFlags(args, "--data-dir", file)}.run(t)
		r.startFailed(t, 4, file)
	})
	t.Run("read-only file system", func(t *testing.T) {
		needRoot(t)
		dir := tempDir(t)
		mountTmpfs(t, dir, "8m")
		require.NoError(t, syscall.Mount("", dir, "", syscall.MS_REMOUNT|syscall.MS_RDONLY, ""))
		r := command{bin: kvdBin, args: withFlags(args, "--data-dir", filepath.Join(dir, "data"))}.run(t)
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
