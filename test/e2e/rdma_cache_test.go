//go:build rdmaguest

package e2e

import (
	"bytes"
	"fmt"
	"regexp"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestRDMACache(t *testing.T) {
	c := newCachedDir(t, rdmaConfig(t))
	cl := c.readOneSided(t, overVerbs)
	c.fillFromPeers(t, cl)
	c.killOwner(t, cl)
}

var peerBytesMetric = regexp.MustCompile(`^kvd_cache_peer_bytes_total\{namespace="data",transport="(\w+)"\} (\S+)`)

// fillFromPeers has the first node read files from their owners until verbs has carried one. It sends the
// requests itself, because a client that has RDMA reads from the owners.
func (c *cachedDir) fillFromPeers(t *testing.T, cl *core.Client) {
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	node := c.Node(1)
	conn, err := dialNode(creds, node.Address, creds.RootToken)
	require.NoError(t, err)
	defer conn.Close()
	namespaces, err := kvdv1.NewClusterClient(conn).ListNamespaces(ctx, &kvdv1.ListNamespacesRequest{})
	require.NoError(t, err)
	req := &kvdv1.FetchRequest{Mode: kvdv1.FetchRequest_MODE_READ_THROUGH}
	for _, ns := range namespaces.GetNamespaces() {
		if ns.GetName() == "data" {
			req.NamespaceId = ns.GetId()
		}
	}
	stream, err := kvdv1.NewCacheClient(conn).Fetch(ctx)
	require.NoError(t, err)

	view, err := cl.At(ctx, "") // only the items of a revision have handles
	require.NoError(t, err)
	for item, err := range view.List(ctx, nil, core.KeysOnly()) {
		require.NoError(t, err)
		key := item.Key
		want := c.values[slices.IndexFunc(c.keys, func(k []byte) bool { return bytes.Equal(k, key) })]
		m, err := layout.DecodeManifest(item.Handle)
		require.NoError(t, err)
		req.Chunks = []*kvdv1.FetchRequest_Chunk{{Key: key, Version: []byte(m.OriginVersion), Size: m.Size}}
		require.NoError(t, stream.Send(req))
		tier, data := receiveChunk(t, stream)
		require.NotEqual(t, kvdv1.Tier_TIER_ORIGIN, tier)
		require.True(t, bytes.Equal(want[:m.ChunkLen(0)], data), "contents of %s", key)
		if tier == kvdv1.Tier_TIER_PEER && metrics(t, node.Metrics, peerBytesMetric)["verbs"] > 0 {
			return
		}
	}
	require.Fail(t, "no miss was filled over verbs", fmt.Sprint(metrics(t, node.Metrics, peerBytesMetric)))
}

// receiveChunk returns the answer to a request for one chunk without one-sided READs.
func receiveChunk(t *testing.T, stream kvdv1.Cache_FetchClient) (tier kvdv1.Tier, data []byte) {
	for done := false; !done || data == nil; {
		resp, err := stream.Recv()
		require.NoError(t, err)
		for _, result := range resp.GetResults() {
			require.Nil(t, result.GetError())
			tier = result.GetTier()
		}
		done = done || resp.GetDone()
		data = append(data, resp.GetData()...)
	}
	return tier, data
}
