package server

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Control records lie in the order of their shards: one READ then brings those of
// neighbours.
func TestRecordsAreInOrder(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1, 32)
	for range 3 {
		shards := c.nodes[0].localShards()
		require.Len(t, shards, 32)
		for i, sh := range shards[1:] {
			require.Equal(t, shards[i].Record.Slot()+1, sh.Record.Slot(), "shard %d", sh.Number)
		}
		c.stopNode(0)
		require.NoError(t, c.start(0))
	}
}

// Evicted values remain readable over gRPC.
func TestSmallMemory(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1, 2, func(cfg *Config) { cfg.ArenaBytes = 1 << 20 })
	ctx := testContext(t)
	c.leaderOf(1)
	c.leaderOf(2)
	kv := c.kv(0)
	const keys = 100
	for i := range keys {
		_, err := kv.Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte(fmt.Sprint("key", i)), Value: []byte(strings.Repeat(fmt.Sprintf("%04d", i), 8000))})
		require.NoError(t, err)
	}
	located := 0
	for i := range keys {
		g, err := kv.Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: []byte(fmt.Sprint("key", i))})
		require.NoError(t, err)
		require.Equal(t, strings.Repeat(fmt.Sprintf("%04d", i), 8000), string(g.GetValue()))
		if g.GetLocation() != nil {
			located++
		}
	}
	require.Greater(t, located, keys/2, "reads should readmit values and return their locations")
	st, err := kvdv1.NewClusterClient(c.conns[0]).Status(ctx, &kvdv1.StatusRequest{})
	require.NoError(t, err)
	require.LessOrEqual(t, st.GetArena().GetRegisteredBytes(), uint64(1<<20))
	resident, all := uint64(0), uint64(0)
	for _, s := range st.GetShards()[1:] {
		resident, all = resident+s.GetResidentKeys(), all+s.GetKeys()
	}
	require.EqualValues(t, keys, all)
	require.Less(t, resident, all)
}
