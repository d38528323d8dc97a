package main

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ports"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

func TestFloorWritesBothLogs(t *testing.T) {
	testutil.Slow(t)
	ctx, cancel := context.WithCancel(t.Context())
	freePorts, err := ports.Take("127.0.0.1", floorNodes)
	require.NoError(t, err)
	dir := t.TempDir()
	logs := []string{filepath.Join(dir, "follower"), filepath.Join(dir, "leader")}
	ended := make(chan error, floorNodes)
	follower := ""
	for i, port := range freePorts {
		addr, behind := loopback(port), follower
		go func() { ended <- runFloorNode(ctx, addr, logs[i], behind) }()
		follower = addr
	}
	conn, err := floorDial(follower)
	require.NoError(t, err)
	var c *floorConn
	require.NoError(t, waitReady(ctx, "floor", nil, func(context.Context) error {
		var err error
		if c, err = openFloor(ctx, conn); err != nil {
			return err
		}
		return c.put(ctx, key{}, []byte("first"))
	}))
	value := bytes.Repeat([]byte("value"), 200)
	require.NoError(t, c.put(ctx, key{}, value))
	for _, path := range logs {
		data, err := os.ReadFile(path)
		require.NoError(t, err)
		require.True(t, bytes.Contains(data, value), path)
	}
	_, err = c.get(ctx, key{}, nil)
	require.Error(t, err)
	cancel()
	for range floorNodes {
		require.NoError(t, <-ended)
	}
	require.NoError(t, conn.Close())

	_, err = dialFloor(t.Context(), workload{Op: opGet, Clients: 1})
	require.ErrorContains(t, err, "--op put")
}
