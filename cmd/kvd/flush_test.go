package main

import (
	"context"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"runtime/debug"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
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

func TestUploadThatKeepsRestartingIsNoProgress(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		// The bucket takes the first part of each upload, and then forgets the upload.
		bucket := &s3test.Memory{}
		store := bucket.Store("lab", func(_ context.Context, r s3test.Request, serve func() error) error {
			if r.Op != s3test.OpPutPart {
				return serve()
			}
			time.Sleep(time.Duration(r.Part) * 5 * time.Second)
			if r.Part > 1 {
				return origin.ErrNoUpload
			}
			return serve()
		})
		cfg := servertest.StartWithStore(t, 1, store)
		cfg.Namespace = store.URL
		writable := cfg
		writable.Writable = true
		writer, err := core.Dial(t.Context(), writable)
		require.NoError(t, err)
		defer writer.Close()
		_, err = writer.Put(t.Context(), []byte("model"), make([]byte, 2*origin.PartSize(0)+1))
		require.NoError(t, err)

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		defer time.AfterFunc(3*core.DefaultFlushTimeout, cancel).Stop() // a deadline would change how calls wait
		var out strings.Builder
		require.ErrorIs(t, flushNamespace(ctx, cfg, kvd.Backlog{Changes: 1}, &out), kvd.ErrUnavailable)
		require.NoError(t, ctx.Err(), "the flush ends by itself")
		require.Contains(t, out.String(), "the upload is failing")

		_, err = writer.At(ctx, "")
		require.Error(t, err)
		require.NoError(t, ctx.Err(), "a new revision stops waiting for the upload too")
	})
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
