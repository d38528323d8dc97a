package devcluster

import (
	"context"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// The nodes of two clusters would join each other if both passed the check of their ports before either listened.
func TestStartKeepsOtherClustersOffItsPorts(t *testing.T) {
	slow := Config{Binary: filepath.Join(t.TempDir(), "kvd"), Dir: t.TempDir(), Nodes: 2, Port: takeRange(t, 2*PortStride)}
	require.NoError(t, os.WriteFile(slow.Binary, []byte("#!/bin/sh\nexec sleep 600\n"), 0o700))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	ended := make(chan error, 1)
	go func() {
		_, err := Start(ctx, slow)
		ended <- err
	}()
	testutil.Eventually(t, "the first cluster to start a node", func() bool {
		_, err := os.Stat(filepath.Join(slow.Dir, "node1.log"))
		return err == nil
	})

	overlapping := Config{Binary: "false", Dir: t.TempDir(), Nodes: 1, Port: slow.Port + PortStride}
	_, err := Start(t.Context(), overlapping)
	require.ErrorIs(t, err, syscall.EADDRINUSE)

	cancel()
	require.ErrorIs(t, <-ended, context.Canceled)
	_, err = Start(t.Context(), overlapping)
	require.ErrorContains(t, err, "node 1 exited")
}

// takeRange returns the first of n consecutive free ports.
func takeRange(t *testing.T, n int) (first int) {
	testutil.Eventually(t, "consecutive free ports", func() bool {
		taken, err := ports.Take(loopback, n)
		require.NoError(t, err)
		first = taken[0]
		return taken[n-1] == first+n-1
	})
	return first
}
