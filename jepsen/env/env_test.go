package env

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// TestLeftovers checks that only the directories of dead runs are removed.
func TestLeftovers(t *testing.T) {
	gone := exec.Command("true")
	require.NoError(t, gone.Run()) // reaped, so its PID is unused
	dir := t.TempDir()
	dead := fmt.Sprintf("kvdj%d-1234", gone.Process.Pid)
	tried := fmt.Sprintf("kvdj%d-try-sw", gone.Process.Pid)
	keep := []string{fmt.Sprintf("kvdj%d-1234", os.Getpid()), fmt.Sprintf("kvdj%d-1234",
		os.Getppid()), "kvdj-kept-99", "other", "kvdj12x-1"}
	for _, name := range append(keep, dead, tried) {
		require.NoError(t, os.MkdirAll(filepath.Join(dir, name, "n1"), 0o700))
	}
	RemoveLeftovers(dir)
	require.NoDirExists(t, filepath.Join(dir, dead))
	require.NoDirExists(t, filepath.Join(dir, tried))
	for _, name := range keep {
		require.DirExists(t, filepath.Join(dir, name))
	}
}

// fakeTools replaces PATH with a directory that holds the given ip and nft scripts.
func fakeTools(t *testing.T, ip, nft string) {
	dir := t.TempDir()
	for name, text := range map[string]string{"ip": ip, "nft": nft} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte("#!/bin/sh\n"+text+"\n"), 0o700))
	}
	t.Setenv("PATH", dir)
}

// TestNewWithoutCapabilities simulates root in an unprivileged container.
func TestNewWithoutCapabilities(t *testing.T) {
	fakeTools(t, "echo Operation not permitted >&2; exit 1", "exit 0")
	cfg := Config{
		Binary:     "/bin/false",
		Self:       "/bin/false",
		DataDir:    t.TempDir(),
		LogDir:     t.TempDir(),
		Nodes:      3,
		Shards:     1,
		Namespaces: true,
	}
	e, err := New(cfg)
	require.ErrorContains(t, err, "not permitted") // from ip, or from the kernel without root
	require.Nil(t, e)
	require.ErrorContains(t, tryNetwork(), "not permitted")
	if os.Geteuid() == 0 {
		require.ErrorContains(t, CheckNamespaces(), "Operation not permitted", "the tools exist but fail")
	}
	cfg.Namespaces, cfg.Spare, cfg.Addrs = false, true, []string{"127.0.0.1"}
	e, err = New(cfg)
	require.ErrorContains(t, err, "spare node")
	require.Nil(t, e)
}

// TestCrashes checks that unexpected exits and logged panics are reported.
func TestCrashes(t *testing.T) {
	e, err := New(Config{
		Binary:  "/bin/false",
		Self:    "/bin/false",
		DataDir: t.TempDir(),
		LogDir:  t.TempDir(),
		Nodes:   1,
		Shards:  1,
	})
	require.NoError(t, err)
	defer func() { require.NoError(t, e.Close()) }()
	require.False(t, e.CanCut())
	require.Error(t, e.Cut([]Cut{{"n1", Control}}))
	n := e.Node(1)
	require.Nil(t, n.Exited())
	require.NoError(t, n.Start())
	<-n.Exited()
	require.Len(t, n.Crashes(), 1)
	require.Contains(t, n.Crashes()[0], "exited unexpectedly")
	require.Zero(t, n.PID())
	require.NoError(t, os.WriteFile(n.LogFile, []byte("x\npanic: boom\n"), 0o600))
	require.Len(t, n.Crashes(), 2)
	require.True(t, n.Logged("boom", 0))
	require.False(t, n.Logged("x", 1))
}
