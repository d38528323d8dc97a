package evictable_test

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

// reconciliationTime is enough for a periodic reconciliation of a few hundred tiny chunks.
const reconciliationTime = 15 * time.Second

// chunksOn returns the numbers of the namespace's chunks on the drives and in both tiers of the node at an index.
func (f *fixture) chunksOn(node int) (onDrives, inBoth int) {
	n := f.Nodes[node]
	return n.Cache.Disk.Namespaces()[f.id].Entries, n.Cache.ReadThrough.CountChunks(n.Cluster.Namespaces.ByID(f.id))
}

func TestAbsentNodeReturnsWithItsValues(t *testing.T) {
	const chunks, size = 2, 2 * servertest.ChunkSize
	for _, absence := range []string{"stopped", "cut off"} {
		t.Run(absence, func(t *testing.T) {
			withTinyChunks(t, func(t *testing.T, f *fixture) {
				var cutOff atomic.Bool
				defer cutOff.Store(false)
				node := f.AddCacheNodes(1, func(cfg *server.Config) {
					cfg.MaxInlineBytes = servertest.ChunkSize
					cfg.ChunkGrace = 5 * time.Second // No periodic reconciliation is due when the node returns.
					if absence == "cut off" {
						cfg.ChunkGrace = time.Minute
					}
					cfg.DiskCacheDirs = []string{t.TempDir()}
					listen := cfg.Listen
					cfg.Listen = func(network, addr string) (net.Listener, error) {
						l, err := listen(network, addr)
						return hangingListener{l, &cutOff}, err
					}
					cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
						conn, err := servertest.Dial(ctx, addr)
						return cutOffConn{hangingConn{conn, &cutOff}}, err
					}
				})[0]
				id := f.Nodes[node].Cluster.Members.NodeID()
				owned, _ := f.storeValues(40, size, node)
				time.Sleep(2 * time.Second)

				if absence == "stopped" {
					f.StopNode(node)
				} else {
					cutOff.Store(true)
				}
				time.Sleep(70 * time.Second)
				require.Nil(t, f.Nodes[0].Cluster.Members.Node(id), "the node has left the member list")
				f.Delete(owned[0])
				require.False(t, f.hits(owned[1], nil))
				remaining := owned[2:]
				time.Sleep(2 * time.Second)

				cutOff.Store(false)
				if absence == "stopped" {
					f.MustStart(node)
				}
				f.AwaitListed(node)
				require.Equal(t, id, f.Nodes[node].Cluster.Members.NodeID())
				for _, key := range remaining {
					require.True(t, f.hits(key, valueOf(0, size)), key)
				}
				time.Sleep(10 * time.Second)
				onDrives, _ := f.chunksOn(node)
				require.Equal(t, chunks*len(remaining), onDrives)

				f.Delete(remaining...)
				time.Sleep(3 * time.Second)
				_, inBoth := f.chunksOn(node)
				require.Zero(t, inBoth)
			})
		})
	}
}

// A cutOffConn also sends nothing while its node hangs.
type cutOffConn struct{ hangingConn }

func (c cutOffConn) Write(p []byte) (int, error) {
	c.wait()
	return c.Conn.Write(p)
}

func TestChunksAreReleasedAfterACrash(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		f.Store("kept", valueOf(0, large))
		for crashing := range f.Nodes {
			// The node is the leader of some of these keys, and the owner of some. Its releases are not due yet.
			var keys []string
			for i := range 8 {
				keys = append(keys, fmt.Sprint(i))
				f.Store(keys[i], valueOf(i, 2*servertest.ChunkSize))
			}
			time.Sleep(2 * time.Second)
			f.Delete(keys...)
			_ = f.Nodes[crashing].Kill()
			f.StopNode(crashing)
			f.MustStart(crashing)
			time.Sleep(5 * time.Second)
		}
		time.Sleep(reconciliationTime)
		f.requireChunks(1)
		require.True(t, f.hits("kept", valueOf(0, large)))
	})
}

func TestPutInProgressOutlastsItsOwnersRestart(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		for i := range f.Nodes {
			f.Configs[i].ChunkGrace = 4 * servertest.ChunkGrace // The client has time to connect again.
		}
		w := f.BeginWrite(large)
		time.Sleep(reconciliationTime)
		f.requireChunks(1)
		for i := range f.Nodes {
			if onDrives, _ := f.chunksOn(i); onDrives > 0 {
				f.StopNode(i)
				f.MustStart(i)
			}
		}
		time.Sleep(reconciliationTime)
		require.NoError(t, w.Close())
		time.Sleep(reconciliationTime)
		f.RequireValue(large)
	})
}

func TestReconciliationKeepsEveryNamedChunk(t *testing.T) {
	const values, size = 1100, servertest.ChunkSize + 1 // more than a page
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		f := &fixture{LargeValueFixture: c, ctx: ctx}
		f.create(admin.NamespaceSpec{Name: "a", StorageQuota: ample})
		var entries []kvd.Entry
		for i := 0; len(entries) < values; i++ {
			if key := fmt.Append(nil, i); f.ShardOf(key) == 1 {
				entries = append(entries, kvd.Entry{Key: key, Value: valueOf(0, size)})
			}
		}
		for _, result := range f.Client.PutMany(ctx, entries) {
			require.NoError(t, result.Err)
		}
		n := f.Nodes[0]
		unnamed := layout.EvictableChunk{Key: "unnamed", Size: 1, Receipt: layout.Receipt{Owner: 1, Nonce: 1}}
		stored, err := n.Cache.ReadThrough.PutChunk(ctx, n.Cluster.Namespaces.ByID(f.id), unnamed, []byte{0})
		require.NoError(t, err)
		require.True(t, stored)
		time.Sleep(time.Minute)
		onDrives, inBoth := f.chunksOn(0)
		require.Equal(t, 2*values, onDrives)
		require.Equal(t, 2*onDrives, inBoth)
	})
}

func TestNewMemberReleasesTheChunksOnItsDrives(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		node := f.AddCacheNodes(1, func(cfg *server.Config) {
			cfg.MaxInlineBytes = servertest.ChunkSize
			cfg.ChunkGrace = time.Minute // for which a node that restarts under its old ID would wait
			cfg.DiskCacheDirs = []string{t.TempDir()}
		})[0]
		owned, _ := f.storeValues(40, 2*servertest.ChunkSize, node)
		f.SetNodeState(f.Nodes[node].Cluster.Members.NodeID(), kvdv1.NodeState_NODE_STATE_DECOMMISSIONING)
		time.Sleep(5 * time.Second)
		f.StopNode(node)
		require.ErrorIs(t, f.StartNode(node), server.ErrRefused, "an operator has retired the ID")
		require.False(t, f.hits(owned[0], nil))

		f.Configs[node].DataDir = t.TempDir()
		f.MustStart(node)
		onDrives, _ := f.chunksOn(node)
		require.Equal(t, 2*len(owned), onDrives)
		time.Sleep(3 * time.Second)
		onDrives, _ = f.chunksOn(node)
		require.Zero(t, onDrives)
	})
}
