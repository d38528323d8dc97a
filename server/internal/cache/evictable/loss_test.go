package evictable_test

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

// A hangingConn moves nothing while its node hangs.
type hangingConn struct {
	net.Conn
	hangs *atomic.Bool
}

func (c hangingConn) wait() {
	for c.hangs.Load() {
		time.Sleep(10 * time.Millisecond)
	}
}

func (c hangingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.wait()
	return n, err
}

type hangingListener struct {
	net.Listener
	hangs *atomic.Bool
}

func (l hangingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return hangingConn{conn, l.hangs}, err
}

// addHangingNode adds a cache node that answers no request while hangs is true. Its heartbeats go on.
func (f *fixture) addHangingNode() (node int, hangs *atomic.Bool) {
	hangs = new(atomic.Bool)
	added := f.AddCacheNodes(1, func(cfg *server.Config) {
		cfg.MaxInlineBytes = servertest.ChunkSize
		cfg.ChunkGrace = time.Minute
		listen := cfg.Listen
		cfg.Listen = func(network, addr string) (net.Listener, error) {
			l, err := listen(network, addr)
			return hangingListener{l, hangs}, err
		}
	})
	return added[0], hangs
}

// storeValues stores at least n values, and returns the keys of those that the node at an index owns, and of the
// others. It goes on until the node owns ten, because the hash seed is random.
func (f *fixture) storeValues(n, size, node int) (owned, others []string) {
	time.Sleep(5 * time.Second) // The client and the evictor learn of a node that has just joined.
	id := f.Nodes[node].Cluster.Members.NodeID()
	for i := 0; i < n || len(owned) < 10; i++ {
		key := fmt.Sprintf("%03d", i)
		f.Store(key, valueOf(0, size))
		if f.manifest(key).Receipts[0].Owner == id {
			owned = append(owned, key)
		} else {
			others = append(others, key)
		}
	}
	return owned, others
}

// getBatch gets some keys with one call, and returns those that miss and how long the call took.
func (f *fixture) getBatch(keys []string) (missed []string, took time.Duration) {
	var encoded [][]byte
	for _, key := range keys {
		encoded = append(encoded, []byte(key))
	}
	start := time.Now()
	for i, result := range f.Client.GetMany(f.ctx, core.Items(encoded...), nil) {
		if result.Err != nil {
			require.ErrorIs(f.T, result.Err, kvd.ErrNotFound)
			missed = append(missed, keys[i])
		}
	}
	return missed, time.Since(start)
}

// logIndexes returns the sum of the shards' applied indexes.
func (f *fixture) logIndexes() (sum uint64) {
	for _, r := range f.Nodes[0].Store.Replicas.All() {
		sum += f.Nodes[f.LeaderOf(r.Number)].Store.Replicas.Get(r.Number).AppliedIndex()
	}
	return sum
}

func TestStoppedOwnerMissesAtOnce(t *testing.T) {
	const size, shards = 3 * servertest.ChunkSize, 3
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		node := f.addCacheNode()
		owned, others := f.storeValues(80, size, node)
		unread, requested := owned[:2], owned[2:]
		f.StopNode(node)

		entries := f.logIndexes()
		missed, took := f.getBatch(slices.Concat(requested, others))
		require.Equal(t, requested, missed)
		require.Less(t, took, time.Second)
		require.Greater(t, len(requested), 2*shards)
		require.LessOrEqual(t, f.logIndexes()-entries, uint64(shards), "one entry for each shard")
		listed, _ := f.listed()
		require.ElementsMatch(t, slices.Concat(unread, others), listed)

		f.Store(requested[0], valueOf(1, size), core.IfAbsent())
		f.MustStart(node)
		time.Sleep(time.Second)
		require.True(t, f.hits(requested[0], valueOf(1, size)))
		require.False(t, f.hits(requested[1], nil))
		for _, key := range unread {
			require.True(t, f.hits(key, valueOf(0, size)))
		}
	})
}

func TestSilentOwnerMissesWithinSeconds(t *testing.T) {
	const size = 3 * servertest.ChunkSize
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		node, hangs := f.addHangingNode()
		defer hangs.Store(false)
		owned, others := f.storeValues(40, size, node)

		hangs.Store(true)
		time.AfterFunc(2500*time.Millisecond, func() { hangs.Store(false) })
		missed, _ := f.getBatch(owned)
		require.Empty(t, missed, "a pause of less than three seconds loses nothing")
		time.Sleep(time.Minute) // The client forgets the pause.

		hangs.Store(true)
		var first, later []string // The first keys include one of each shard.
		asked := map[uint32]bool{}
		for _, key := range owned {
			shard := f.ShardOf([]byte(key))
			if asked[shard] {
				later = append(later, key)
			} else {
				first = append(first, key)
			}
			asked[shard] = true
		}
		missed, took := f.getBatch(slices.Concat(first, others))
		require.Equal(t, first, missed)
		require.Less(t, took, 5*time.Second)
		for _, key := range later {
			missed, took = f.getBatch([]string{key})
			require.Equal(t, []string{key}, missed)
			require.Less(t, took, 40*time.Millisecond, "the leader already knows that the owner is silent")
		}
	})
}

func TestSilentLeaderAndOwnerMissesWithinSeconds(t *testing.T) {
	const size = 3 * servertest.ChunkSize
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		const node = 2
		var hangs atomic.Bool
		defer hangs.Store(false)
		f.StopNode(node)
		cfg := &f.Configs[node]
		listen := cfg.Listen
		cfg.Listen = func(network, addr string) (net.Listener, error) {
			l, err := listen(network, addr)
			return hangingListener{l, &hangs}, err
		}
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			return muteConn{conn, &hangs}, err
		}
		f.MustStart(node)
		time.Sleep(time.Minute)
		f.RotateLeaders(3, 0)
		owned, others := f.storeValues(40, size, node)

		hangs.Store(true)
		missed, took := f.getBatch(slices.Concat(owned, others))
		require.Equal(t, owned, missed)
		require.Less(t, took, 5*time.Second)
	})
}

// A muteConn discards what its node sends while the node hangs.
type muteConn struct {
	net.Conn
	hangs *atomic.Bool
}

func (c muteConn) Write(p []byte) (int, error) {
	if c.hangs.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

func TestReaderCannotRemoveIntactValues(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		f.Store("key", valueOf(0, large))
		c := f.manifest("key").EvictableChunk("key", 0)
		req := &kvdv1.ChunkSet{NamespaceId: f.id}
		leader := kvdv1.NewEvictableClient(f.Conns[f.LeaderOf(f.ShardOf(f.Key))])
		_, err := leader.ReportMissing(f.ctx, req)
		servertest.RequireInvalidArgument(t, err)

		for _, owner := range []uint64{c.Owner, 99} {
			chunk := &kvdv1.EvictableChunk{Key: f.Key, ValueId: c.Value[:], Size: uint32(c.Size), Nonce: c.Nonce}
			chunk.Owner = owner
			req.Chunks = append(req.Chunks, chunk)
		}
		resp, err := leader.ReportMissing(f.ctx, req)
		require.NoError(t, err)
		require.Equal(t, []bool{false, true}, resp.GetSelected())
		require.True(t, f.hits("key", valueOf(0, large)))
	})
}

func TestValueHasOneOwnerForEachGroupOfChunks(t *testing.T) {
	const groupBytes = layout.OwnerChunks * servertest.ChunkSize
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		all := map[uint64]bool{}
		for i := range 4 {
			put, streamed := fmt.Sprint("put", i), fmt.Sprint("streamed", i)
			value := valueOf(i, 2*groupBytes)
			f.Store(put, value)
			w, err := f.Client.Create(f.ctx, []byte(streamed))
			require.NoError(t, err)
			_, err = w.Write(value)
			require.NoError(t, err)
			require.NoError(t, w.Close())

			for _, key := range []string{put, streamed} {
				require.True(t, f.hits(key, value))
				for group := range slices.Chunk(f.manifest(key).Receipts, layout.OwnerChunks) {
					for _, receipt := range group {
						require.Equal(t, group[0].Owner, receipt.Owner, key)
					}
					all[group[0].Owner] = true
				}
			}
		}
		require.Greater(t, len(all), 1, "the values are spread over the nodes")
	})
}

func TestAbsentOwnerKeepsItsRecords(t *testing.T) {
	const nodeBytes, size = 8 << 20, 256 << 10
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, ample, func(cfg *server.Config) {
			cfg.ArenaBytes = nodeBytes
			cfg.DiskCacheBytes = nodeBytes
		})
		node := f.addCacheNode()
		owned, others := f.storeValues(88, size, node) // more than the limit of three nodes
		before, stored := f.listed()
		require.Len(t, before, 88)

		f.StopNode(node)
		time.Sleep(90 * time.Second)
		f.Store("new", valueOf(0, size))
		time.Sleep(5 * time.Second)
		after, _ := f.listed()
		require.Equal(t, append(before, "new"), after, "a lower capacity removes nothing")

		// A lower quota takes some of the absent node's values, and no others.
		quota := uint64(stored) - uint64(len(owned)/2*size)
		_, err := f.admin.UpdateNamespace(f.ctx, "a", admin.NamespaceUpdate{StorageQuota: &quota})
		require.NoError(t, err)
		time.Sleep(5 * time.Second)
		after, stored = f.listed()
		require.LessOrEqual(t, uint64(stored), quota)
		require.Subset(t, after, others)
		require.Greater(t, len(after), len(others)+1)
	})
}

func TestFullCachesSpareTheAbsentOwner(t *testing.T) {
	const nodeBytes, size = 8 << 20, 256 << 10
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, ample, func(cfg *server.Config) {
			cfg.ArenaBytes = nodeBytes
			cfg.DiskCacheBytes = nodeBytes
		})
		node := f.addCacheNode()
		owned, _ := f.storeValues(40, size, node)
		f.StopNode(node)
		time.Sleep(5 * time.Second)
		for i := range 4 * nodeBytes / size {
			time.Sleep(50 * time.Millisecond)
			f.Store(fmt.Sprint("new", i), valueOf(0, size))
		}
		time.Sleep(5 * time.Second)
		listed, stored := f.listed()
		require.Subset(t, listed, owned)
		require.LessOrEqual(t, stored, int64(3*nodeBytes+len(owned)*size))
	})
}
