package main

import (
	"context"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"runtime/debug"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
)

func TestSecondSignalEndsTheFlush(t *testing.T) {
	running, stop := signal.NotifyContext(t.Context(), syscall.SIGTERM)
	defer stop()
	ctx, cancel := untilSecondSignal(running)
	defer cancel()
	require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGTERM))
	<-running.Done()
	require.NoError(t, ctx.Err(), "the first signal leaves the flush running")
	for deadline := time.Now().Add(time.Minute); ctx.Err() == nil && time.Now().Before(deadline); {
		require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGTERM))
		time.Sleep(echoTime)
	}
	require.ErrorIs(t, context.Cause(ctx), errInterrupted)
}

func TestStopOfANodeThatIsNotServing(t *testing.T) {
	// The command changes these settings of the process.
	defer slog.SetDefault(slog.Default())
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(-1))
	defer debug.SetGCPercent(debug.SetGCPercent(100))

	signaled, cancel := context.WithCancel(t.Context())
	cancel()
	stopWhileJoining := func(dir string, flags ...string) error {
		root := newRoot()
		root.SetArgs(append([]string{
			"start", "--data-dir", dir, "--listen", "127.0.0.1:0", "--join", "127.0.0.1:1",
			"--transports", "tcp", "--log-level", "error",
		}, flags...))
		return root.ExecuteContext(signaled)
	}
	store := "--store=file://" + t.TempDir()
	dir := t.TempDir()
	require.NoError(t, stopWhileJoining(dir, store), "a new node has no writes")

	// A node that has quarantined its data keeps its pieces, and must join again.
	require.NoError(t, os.Mkdir(filepath.Join(dir, "damaged"), 0o700))
	require.ErrorIs(t, stopWhileJoining(dir, store), server.ErrNotUploaded)
	require.NoError(t, stopWhileJoining(dir), "without a store, nothing awaits upload")

	log := slog.New(slog.DiscardHandler)
	member := server.Config{DataDir: t.TempDir(), ListenAddr: "127.0.0.1:0", Stores: make([]origin.Store, 1), Logger: log}
	require.NoError(t, os.WriteFile(filepath.Join(member.DataDir, "cluster.json"), nil, 0o600))
	require.ErrorIs(t, awaitDiskSpace(signaled, syscall.ENOSPC, member, log), server.ErrNotUploaded)
}

func TestStatusOfANodeThatLeavesWrites(t *testing.T) {
	require.Equal(t, exitDirty, exitCode(server.ErrNotUploaded))
	require.Equal(t, exitDirty, exitCode(server.ErrLossPending))
}
