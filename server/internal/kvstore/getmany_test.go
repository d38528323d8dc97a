package kvstore_test

import (
	"bytes"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
)

func getManyOf(keys ...string) *kvdv1.GetManyRequest {
	req := &kvdv1.GetManyRequest{NamespaceId: 1}
	for _, key := range keys {
		req.Keys = append(req.Keys, &kvdv1.GetManyRequest_Key{Key: []byte(key)})
	}
	return req
}

// A node answers for the shards that it leads, and names the leaders of the others.
func TestGetManyServesOnlyLedShards(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const shards = 3
		c := servertest.Start(t, 3, shards)
		c.RotateLeaders(shards, 0)
		var keys []string
		for shard := uint32(1); shard <= shards; shard++ {
			key := c.KeyOf(shard, shards)
			keys = append(keys, key)
			_, err := c.Put(key, key, nil)
			require.NoError(t, err)
		}
		for node := range c.Nodes {
			resp, err := c.KVClient(node).GetMany(servertest.Context(t), getManyOf(keys...))
			require.NoError(t, err)
			require.Len(t, resp.GetShards(), shards)
			for shard, answer := range resp.GetShards() {
				if leader := c.LeaderOf(shard); leader != node {
					require.Empty(t, answer.GetValues())
					require.EqualValues(t, leader+1, answer.GetError().GetDetail().GetLeaderNode())
					continue
				}
				require.Equal(t, keys[shard-1], string(answer.GetValues()[0].GetValue()))
			}
		}

		leader := c.LeaderOf(1)
		for _, bad := range [][]string{nil, make([]string, kvdv1.MaxGetManyKeys+1)} {
			_, err := c.KVClient(leader).GetMany(servertest.Context(t), getManyOf(bad...))
			servertest.RequireInvalidArgument(t, err)
		}
		_, err := c.KVClient(leader).GetMany(servertest.Context(t), getManyOf("key", ""))
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_KEY)
	})
}

// Through the SDK, a batch takes one RPC per node, and more only if its values exceed a response.
func TestGetManyRequests(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const shards = 6
		c := &servertest.LargeValueFixture{Cluster: servertest.Start(t, 3, shards)}
		c.RotateLeaders(shards, 0)
		c.ClientConfig = core.Config{Config: kvd.Config{
			Endpoints: []string{c.Nodes[0].Address()},
			Dialer:    servertest.Dial,
			Transport: kvd.TransportGRPC,
		}}
		sdk := c.Dial()
		// read stores all but every fourth key, and returns the RPCs per node that reading all takes.
		read := func(count, size int) int {
			value := func(i int) []byte { return bytes.Repeat([]byte{byte(i)}, size) }
			items := make([]kvd.Item, count)
			for i := range items {
				items[i].Key = fmt.Append(nil, size, "/", i)
				if i%4 != 0 {
					_, err := sdk.Put(t.Context(), items[i].Key, value(i))
					require.NoError(t, err)
				}
			}
			var results []kvd.Result
			calls := c.CountCalls(kvdv1.KV_GetMany_FullMethodName, func() { results = sdk.GetMany(t.Context(), items, nil) })
			for i, r := range results {
				if i%4 == 0 {
					require.ErrorIs(t, r.Err, kvd.ErrNotFound)
					continue
				}
				require.NoError(t, r.Err)
				require.True(t, bytes.Equal(value(i), r.Value.Data), "key %d", i)
			}
			return calls
		}
		require.Equal(t, 1, read(256, 100))
		require.Greater(t, read(40, 512<<10), 1, "15 MiB do not fit in three responses")

		time.Sleep(time.Second) // lets the nodes finish sending
		synctest.Wait()         // the client reports its reads at this very instant
		for _, node := range c.Nodes {
			require.Zero(t, node.Access.Limiter.InUse().Bytes)
		}
	})
}
