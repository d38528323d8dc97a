package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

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

func TestStatusOfANodeThatLeavesWrites(t *testing.T) {
	require.Equal(t, exitDirty, exitCode(server.ErrNotUploaded))
	require.Equal(t, exitDirty, exitCode(server.ErrLossPending))
}
