package netns

import (
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func newHosts(t *testing.T, addrs ...string) (hosts []*Host) {
	n, err := New()
	if err != nil {
		t.Skipf("no network namespaces: %v", err)
	}
	t.Cleanup(n.Close)
	for _, addr := range addrs {
		h, err := n.Add(addr)
		require.NoError(t, err)
		hosts = append(hosts, h)
	}
	return hosts
}

func TestTrafficIsCountedOnItsOwnLinks(t *testing.T) {
	hosts := newHosts(t, "10.77.0.1", "10.77.0.2", "10.77.0.3")
	require.NoError(t, hosts[0].Limit(1000))
	l, err := hosts[1].Listen("10.77.0.2:80")
	require.NoError(t, err)
	defer l.Close()
	out, err := hosts[0].Dial(t.Context(), "10.77.0.2:80")
	require.NoError(t, err)
	in, err := l.Accept()
	require.NoError(t, err)
	defer in.Close()
	const size = 4 << 20
	go func() {
		_, _ = out.Write(make([]byte, size))
		_ = out.Close()
	}()
	n, err := io.Copy(io.Discard, in)
	require.NoError(t, err)
	require.EqualValues(t, size, n)

	for i, want := range []Traffic{{Sent: size}, {Received: size}, {}} {
		got, err := hosts[i].Traffic()
		require.NoError(t, err)
		require.InDelta(t, want.Sent, got.Sent, size/4, "host %d", i)
		require.InDelta(t, want.Received, got.Received, size/4, "host %d", i)
	}
}

// A busy machine can only make the transfer slower, so the lower bound on its time is safe.
func TestLimitFlows(t *testing.T) {
	const (
		size              = 1_000_000
		kilobitsPerSecond = 40_000 // 200 ms for size
	)
	hosts := newHosts(t, "10.77.0.1", "10.77.0.2")
	require.NoError(t, hosts[0].LimitFlows(kilobitsPerSecond))
	l, err := hosts[1].Listen("10.77.0.2:80")
	require.NoError(t, err)
	defer l.Close()
	out, err := hosts[0].Dial(t.Context(), "10.77.0.2:80")
	require.NoError(t, err)
	defer out.Close()
	in, err := l.Accept()
	require.NoError(t, err)
	defer in.Close()

	began := time.Now()
	go func() { _, _ = out.Write(make([]byte, size)) }()
	_, err = io.CopyN(io.Discard, in, size)
	require.NoError(t, err)
	require.Greater(t, time.Since(began), 150*time.Millisecond)
}

func TestIsolatedHostsShareNoSockets(t *testing.T) {
	hosts := newHosts(t, "10.77.0.1", "10.77.0.2")
	dir := t.TempDir()
	require.NoError(t, hosts[0].Isolate("first", dir))
	require.NoError(t, hosts[1].Isolate("second", dir))
	path := filepath.Join(dir, "socket")
	require.NoError(t, hosts[0].Do(func() error { return os.WriteFile(path, nil, 0o600) }))
	for i, want := range []string{"first\nsocket\n", "second\n"} {
		got, err := hosts[i].Run("", "sh", "-c", `uname -n; ls "$0"`, dir)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
	require.NoFileExists(t, path)
}

func TestCloseKillsProcesses(t *testing.T) {
	thread := NewThread()
	cmd := exec.Command("sleep", "600")
	require.NoError(t, thread.Start(cmd))
	thread.Close()
	require.ErrorContains(t, cmd.Wait(), "killed")
}
