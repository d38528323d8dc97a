//go:build linux

package shm

import (
	"bytes"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/rdma"
)

// deadSocket creates a socket file with no listener.
func deadSocket(t *testing.T, path string) {
	l, err := net.ListenUnix("unixpacket", &net.UnixAddr{Name: path, Net: "unixpacket"})
	require.NoError(t, err)
	l.SetUnlinkOnClose(false)
	require.NoError(t, l.Close())
	_, err = os.Lstat(path)
	require.NoError(t, err)
}

func newTarget(t *testing.T, p *Provider) (*target, error) {
	tg, err := p.NewTarget(rdma.TargetConfig{NodeID: 1, BootID: 2})
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { require.NoError(t, tg.Close()) })
	return tg.(*target), nil
}

func TestSocketPath(t *testing.T) {
	t.Run("stale socket is replaced", func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "s")
		deadSocket(t, path)
		tg, err := newTarget(t, &Provider{SocketPath: path})
		require.NoError(t, err)
		require.True(t, isListening(path))
		require.NoError(t, tg.Close())
		left, err := os.ReadDir(filepath.Dir(path))
		require.NoError(t, err)
		require.Empty(t, left)
	})
	t.Run("live socket is kept", func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "s")
		_, err := newTarget(t, &Provider{SocketPath: path})
		require.NoError(t, err)
		_, err = newTarget(t, &Provider{SocketPath: path})
		require.ErrorContains(t, err, "in use")
		require.True(t, isListening(path))
	})
	t.Run("regular file is kept", func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "precious")
		require.NoError(t, os.WriteFile(path, []byte("data"), 0o600))
		_, err := newTarget(t, &Provider{SocketPath: path})
		require.ErrorContains(t, err, "remove it or choose another path")
		b, err := os.ReadFile(path)
		require.NoError(t, err)
		require.Equal(t, "data", string(b))
	})
	t.Run("socket replaced while listening", func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "s")
		tg, err := newTarget(t, &Provider{SocketPath: path})
		require.NoError(t, err)
		require.NoError(t, os.Remove(path))
		require.NoError(t, os.WriteFile(path, nil, 0o600))
		require.NoError(t, tg.Close())
		require.FileExists(t, path, "Close must not remove a file it did not create")
	})
	t.Run("length", func(t *testing.T) {
		dir := t.TempDir()
		longest := filepath.Join(dir, strings.Repeat("x", MaxSocketPath-len(dir)-1))
		require.Len(t, longest, MaxSocketPath)
		s := newPair(t, &Provider{SocketPath: longest})
		require.NoError(t, s.read(s.connect(), 0, 8))
		_, err := newTarget(t, &Provider{SocketPath: longest + "x"})
		require.ErrorContains(t, err, "at most 106")
		_, err = newTarget(t, &Provider{SocketDir: longest})
		require.ErrorContains(t, err, "at most 106")
	})
	t.Run("relative", func(t *testing.T) {
		_, err := newTarget(t, &Provider{SocketPath: "s"})
		require.ErrorContains(t, err, "absolute")
	})
	t.Run("directory", func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "new")
		require.NoError(t, os.Mkdir(dir, 0o700))
		deadSocket(t, filepath.Join(dir, "1-77.sock"))
		deadSocket(t, filepath.Join(dir, "2-77.sock"))
		tg, err := newTarget(t, &Provider{SocketDir: dir})
		require.NoError(t, err)
		require.Equal(t, filepath.Join(dir, "1-2.sock"), tg.listener.path)
		require.NoFileExists(t, filepath.Join(dir, "1-77.sock"), "the socket from this node's earlier run must be removed")
		_, err = os.Lstat(filepath.Join(dir, "2-77.sock"))
		require.NoError(t, err, "another node's socket must be kept")
	})
	t.Run("default directory", func(t *testing.T) {
		base := t.TempDir()
		t.Setenv("XDG_RUNTIME_DIR", base)
		tg, err := newTarget(t, &Provider{})
		require.NoError(t, err)
		dir := filepath.Join(base, "kvd-"+itoa(os.Getuid()))
		require.Equal(t, filepath.Join(dir, "1-2.sock"), tg.listener.path)
		require.NoError(t, tg.Close())
	})
	t.Run("permissions", func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "made")
		tg, err := newTarget(t, &Provider{SocketDir: dir})
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o600), mode(t, tg.listener.path))
		require.NoError(t, tg.Close())
		require.NoError(t, os.Chmod(dir, 0o700))
		_, err = newTarget(t, &Provider{SocketDir: dir, AllowedUIDs: []uint32{0, 1234}})
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o711), mode(t, dir), "users that are added at a restart can reach the socket")
		other := filepath.Join(t.TempDir(), "s")
		_, err = newTarget(t, &Provider{SocketPath: other, AllowedUIDs: []uint32{1}})
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o666), mode(t, other))
	})
	t.Run("concurrent listeners", func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "s")
		results := make(chan error, 4)
		for range 4 {
			go func() {
				l, err := listen(path, "", true)
				if err == nil {
					t.Cleanup(func() { require.NoError(t, l.Close()) })
				}
				results <- err
			}()
		}
		winners := 0
		for range 4 {
			if err := <-results; err == nil {
				winners++
			} else {
				require.ErrorContains(t, err, "in use")
			}
		}
		require.Equal(t, 1, winners)
	})
}

func mode(t *testing.T, path string) os.FileMode {
	info, err := os.Lstat(path)
	require.NoError(t, err)
	return info.Mode().Perm()
}

func TestValidate(t *testing.T) {
	require.NoError(t, (&Provider{}).Validate())
	require.Error(t, (&Provider{AcceptTimeout: -time.Second}).Validate())
	require.Error(t, (&Provider{HandshakeTimeout: -time.Second}).Validate())
	require.Error(t, (&Provider{MaxConnections: -1}).Validate())
	require.Error(t, (&Provider{SocketPath: "/a\x00b"}).Validate())
	require.Equal(t, "shm", (&Provider{}).Name())
}

// If another user owns the default directory, the target warns and uses the same alternative on
// every start.
func TestForeignDefaultDirectory(t *testing.T) {
	base := t.TempDir()
	t.Setenv("XDG_RUNTIME_DIR", base)
	usual := filepath.Join(base, fmt.Sprintf("kvd-%d", os.Getuid()))
	require.NoError(t, os.Symlink(t.TempDir(), usual)) // a symlink is rejected like another user's directory
	for range 2 {
		var output bytes.Buffer
		tg, err := (&Provider{}).NewTarget(rdma.TargetConfig{
			NodeID: 1, BootID: 2, Logger: slog.New(slog.NewTextHandler(&output, nil)),
		})
		require.NoError(t, err)
		require.True(t, isListening(filepath.Join(usual+"-1", "1-2.sock")))
		require.Contains(t, output.String(), "level=WARN")
		require.Contains(t, output.String(), "--shm-dir")
		require.NoError(t, tg.Close())
	}
	for i := 2; i < dirCandidates; i++ {
		require.NoError(t, os.WriteFile(fmt.Sprintf("%s-%d", usual, i), nil, 0o600))
	}
	require.NoError(t, os.RemoveAll(usual+"-1"))
	require.NoError(t, os.Symlink(t.TempDir(), usual+"-1"))
	var output bytes.Buffer
	_, err := (&Provider{}).NewTarget(rdma.TargetConfig{
		NodeID: 1, BootID: 2, Logger: slog.New(slog.NewTextHandler(&output, nil)),
	})
	require.ErrorIs(t, err, rdma.ErrUnsupported, "the node must be able to start without shm")
	require.Contains(t, output.String(), "level=WARN")
	// An explicitly configured directory has no fallback.
	_, err = (&Provider{SocketDir: filepath.Join(usual+"-2", "x")}).NewTarget(rdma.TargetConfig{NodeID: 1, BootID: 2})
	require.Error(t, err)
	require.NotErrorIs(t, err, rdma.ErrUnsupported)
}

// systemd-tmpfiles removes old sockets that are not listed in /proc/net/unix, unless they have the
// sticky bit.
func TestSocketIsKeptByCleaners(t *testing.T) {
	s := newPair(t, &Provider{})
	alive, err := os.ReadFile("/proc/net/unix")
	require.NoError(t, err)
	if strings.Contains(string(alive), " "+s.p.SocketPath+"\n") {
		return
	}
	info, err := os.Lstat(s.p.SocketPath)
	require.NoError(t, err)
	require.NotZero(t, info.Mode()&os.ModeSticky)
}

// Close succeeds even if a temporary file cleaner removed the lock file.
func TestCloseWithoutLockFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "socket")
	l, err := listen(path, "", false)
	require.NoError(t, err)
	require.NoError(t, os.Remove(path+".lock"))
	require.NoError(t, l.Close())
	require.NoFileExists(t, path)
}

// Nodes of different clusters can share a directory and a node ID. Each removes the sockets of that
// ID that have no listener, which must not disturb one that is closing.
func TestCloseWhileOthersRemoveStaleSockets(t *testing.T) {
	dir := t.TempDir()
	var g errgroup.Group
	var boots atomic.Uint64
	for range 8 {
		g.Go(func() error {
			for range 150 {
				path := filepath.Join(dir, fmt.Sprintf("1-%x.sock", boots.Add(1)))
				l, err := listen(path, filepath.Join(dir, "1-*.sock"), true)
				if err != nil {
					return err
				}
				if err := l.Close(); err != nil {
					return err
				}
			}
			return nil
		})
	}
	require.NoError(t, g.Wait())
	left, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Empty(t, left)
}
