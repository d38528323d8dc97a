package client

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
)

// StartForTest returns a client of a fake cluster, for external tests. transport is "fake" or "grpc".
func StartForTest(t testing.TB, transport string) *Client {
	cluster := clienttest.NewCluster(t, clienttest.Options{})
	cfg := Config{
		Endpoints: []string{cluster.Nodes[0].Addr},
		HostID:    "host",
		Transport: transport,
		Dialer:    clienttest.Network.Dial,
	}
	fake := &clienttest.Net{Cluster: cluster, Transport: "fake", Sync: true}
	c, err := newClient(core.Dial(context.Background(), core.Config{Config: cfg.unwrap(), Providers: []rdma.Provider{fake}}))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	c.core.ConnectAll(t.Context())
	return c
}

func TestReadOptionsDoNotAllocate(t *testing.T) {
	opts := []ReadOption{WithConsistency(Stale)}
	var last core.ReadOption
	require.Zero(t, testing.AllocsPerRun(100, func() { last = readOptions(opts)[0] }))
	require.Equal(t, core.WithConsistency(kvd.Stale), last)
}

// The limits are spelled out, so that the documentation shows them.
func TestLimits(t *testing.T) {
	require.Equal(t,
		[]int64{kvd.MaxKeySize, kvd.MaxContentTypeSize, kvd.MaxMetadataSize},
		[]int64{MaxKeySize, MaxContentTypeSize, MaxMetadataSize})
}

func TestURLWithoutClusterNamesTheImport(t *testing.T) {
	t.Setenv("KVD_ENDPOINTS", "")
	cfg, err := FromEnv(Config{Namespace: "s3://bucket/prefix"})
	require.NoError(t, err)
	_, err = Dial(t.Context(), cfg)
	require.ErrorIs(t, err, ErrInvalid)
	require.ErrorContains(t, err, "client/local")
}
