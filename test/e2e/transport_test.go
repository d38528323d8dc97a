//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// hasDevice reports whether the host has an RDMA device.
func hasDevice() bool {
	list, _ := os.ReadDir("/sys/class/infiniband")
	return len(list) > 0
}

// TestRequireRDMA checks that --require-rdma fails with a reason on a host without a device.
func TestRequireRDMA(t *testing.T) {
	testutil.Slow(t)
	c := sharedNodes(t)
	require.Zero(t, c.kvctl(t, "put", "transport/x", "y").code)
	r := c.kvctl(t, "get", "transport/x", "--require-rdma")
	if !hasDevice() {
		r.failed(t, 5, "RDMA is required")
		require.Contains(t, r.stderr, "verbs: ")
	}
	// kvctl checks --require-rdma even if no node is reachable.
	kvctl(t, nil, "--endpoints", "127.0.0.1:1", "get", "x", "--require-rdma").failed(t, 5, "")
	c.kvctl(t, "get", "transport/x", "--require-rdma", "--transport", "tcp").failed(t, 2, `transport "tcp"`)
	c.kvctl(t, "get", "transport/x", "--require-rdma", "--transport", "shm").failed(t, 2, `transport "shm"`)
}

// TestVerboseTransport checks that kvctl get -v reports the transport that served the get, and
// why that transport is a slow one.
func TestVerboseTransport(t *testing.T) {
	testutil.Slow(t)
	c := sharedNodes(t)
	require.Zero(t, c.kvctl(t, "put", "transport/x", "y").code)
	for transport, words := range map[string][]string{
		"auto": {"served via shm"},
		"shm":  {"served via shm"},
		"tcp":  {"served via tcp", "read over tcp: configured"},
		"grpc": {"served via grpc", "configured"},
	} {
		r := c.awaitVerboseGet(t, transport, words...)
		require.NotContains(t, r.stderr, "level=", "no log lines surround the value")
	}
	if hasDevice() {
		return
	}
	r := c.kvctl(t, "get", "transport/x", "--transport", "verbs")
	require.Equal(t, 1, strings.Count(r.stderr, "warning"), "a fallback is visible without -v: %s", r.stderr)
	c.awaitVerboseGet(t, "verbs", "node is read over grpc", "verbs: not served by the node",
		"served via grpc", "fell back to gRPC 1 time: no_transport")
}

// awaitVerboseGet repeats kvctl -v get until stderr contains all the given words. On a busy
// machine, a new client can fall back to gRPC before its sessions are open.
func (c *cluster) awaitVerboseGet(t testing.TB, transport string, words ...string) (r result) {
	t.Helper()
	await(t, "a get over "+transport+" reports its transport", func() error {
		r = c.kvctl(t, "-v", "get", "transport/x", "--transport", transport)
		require.Zero(t, r.code, r.text())
		require.Equal(t, "y", r.stdout)
		for _, w := range words {
			if !strings.Contains(r.stderr, w) {
				return fmt.Errorf("stderr does not contain %q: %s", w, r.stderr)
			}
		}
		return nil
	})
	return r
}

// TestTransportAfterRestart checks that a client returns to shared memory after a node restarts,
// instead of treating the crash as a transport failure.
func TestTransportAfterRestart(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t, devcluster.Config{})
	cl := c.dial(t, nil)
	ctx, cancel := withTimeout(2 * waitTimeout)
	defer cancel()
	_, err := cl.Put(ctx, []byte("k"), []byte("v"))
	require.NoError(t, err)
	for id := uint64(1); id <= 3; id++ {
		require.NoError(t, c.Node(id).Kill())
		v, err := cl.Get(ctx, []byte("k"))
		require.NoError(t, err)
		require.Equal(t, "v", string(v.Data))
		c.restart(t, id)
		await(t, "the node is read over shm", func() error {
			for _, p := range cl.Stats().Peers {
				if p.NodeID == id && (!p.Connected || p.Transport != "shm") {
					return fmt.Errorf("transport is %s: %s", p.Transport, p.Reason)
				}
			}
			return nil
		})
	}
	v, err := cl.Get(ctx, []byte("k"), core.WithConsistency(kvd.Linearizable))
	require.NoError(t, err)
	require.Equal(t, "v", string(v.Data))
}

func TestLargeValueTransports(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{})
	digest := writeLarge(t, c.dial(t, nil))
	for _, transport := range []string{"shm", "tcp", "grpc"} {
		readLarge(t, c.dial(t, overTransport(transport)), transport, digest)
	}
}
