package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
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

func TestStatusAfterAPossibleLoss(t *testing.T) {
	require.NoError(t, notUploaded(nil))
	b := &kvdv1.Backlog{Namespace: "runs", Loss: &kvdv1.ItemError{Message: "run acknowledge-loss"}}
	err := notUploaded([]*kvdv1.Backlog{b})
	require.Equal(t, exitDirty, exitCode(err))
	require.ErrorContains(t, err, "acknowledge-loss")
	require.NotErrorIs(t, err, errNotUploaded, "no upload is left")

	b.Changes = 1
	err = notUploaded([]*kvdv1.Backlog{b})
	require.Equal(t, exitDirty, exitCode(err))
	require.ErrorContains(t, err, "acknowledge-loss")
	require.ErrorIs(t, err, errNotUploaded)
}
