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
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

// putValues puts values under the keys prefix/0, prefix/1 and so on, and returns those entries.
func (f *fixture) putValues(c *core.Client, prefix string, count, size int) []kvd.Entry {
	entries := make([]kvd.Entry, count)
	for i := range entries {
		entries[i] = kvd.Entry{Key: fmt.Appendf(nil, "%s/%d", prefix, i), Value: valueOf(i, size)}
	}
	for _, result := range c.PutMany(f.ctx, entries) {
		require.NoError(f.T, result.Err)
	}
	return entries
}

func TestWritersUseTheirOwnNodesOnlyWithinTheirShares(t *testing.T) {
	const batch, size, seconds = 12, 2 << 10, 15
	servertest.Virtual(t, func(t *testing.T) {
		hostOf := func(node uint64) string { return fmt.Sprint("host ", node) }
		f := startFullSize(t, ample, func(cfg *server.Config) { cfg.HostID = hostOf(servertest.FounderID(cfg)) })
		clients := map[uint64]*core.Client{}
		for node := uint64(1); node <= 3; node++ {
			f.ClientConfig.HostID = hostOf(node)
			clients[node] = f.Dial()
		}
		ownerOf := func(e kvd.Entry) uint64 { return f.manifest(string(e.Key)).Receipts[0].Owner }
		// requireHashed checks that a client without a node would have chosen the same owners.
		requireHashed := func(entries []kvd.Entry) {
			for _, e := range entries {
				owner := ownerOf(e)
				f.Store(string(e.Key), e.Value)
				require.Equal(t, ownerOf(e), owner, "key %s", e.Key)
			}
		}
		// put has the given hosts put equally fast, and returns the values of the first host.
		put := func(phase string, nodes ...uint64) (entries []kvd.Entry) {
			for second := range seconds {
				for _, node := range nodes {
					written := f.putValues(clients[node], fmt.Sprint(phase, "/", second, "/", node), batch, size)
					if node == nodes[0] {
						entries = append(entries, written...)
					}
				}
				time.Sleep(time.Second)
			}
			return entries
		}

		requireHashed(put("one writer", 1))

		time.Sleep(time.Minute)
		entries := put("all write", 1, 2, 3)
		for _, e := range entries[len(entries)-3*batch:] {
			require.EqualValues(t, 1, ownerOf(e), "key %s", e.Key)
			require.True(t, f.hits(string(e.Key), e.Value))
		}

		entries = put("the others have stopped", 1)
		requireHashed(entries[5*batch:])
	})
}

func TestNodesOnTheWritersHostReadLentMemory(t *testing.T) {
	t.Parallel()
	provider := &shm.Provider{SocketDir: t.TempDir()}
	f := startFullSize(t, ample, func(cfg *server.Config) {
		cfg.HostID = shm.HostID()
		cfg.Providers = []rdma.Provider{provider}
	})
	var sent atomic.Int64
	f.ClientConfig.Transport = kvd.TransportAuto
	f.ClientConfig.Providers = []rdma.Provider{provider}
	f.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := servertest.Dial(ctx, addr)
		return countingConn{conn, &sent}, err
	}
	c := f.Dial()
	f.putValues(c, "first", 64, 2<<10) // This connects to each node.

	const count, size = 6, layout.ChunkSize + 300<<10
	sent.Store(0)
	entries := f.putValues(c, "lent", count, size)
	require.Less(t, sent.Load(), int64(count*size/100))
	for _, e := range entries {
		require.True(t, f.hits(string(e.Key), e.Value))
	}

	resp, err := kvdv1.NewEvictableClient(f.Conns[0]).PutChunks(f.ctx, &kvdv1.PutChunksRequest{NamespaceId: f.id})
	require.NoError(t, err)
	require.True(t, resp.GetReadsLent(), "the clients of kvd 0.3 check this")
}

func TestRequestsForLentMemoryAreChecked(t *testing.T) {
	withQuota(t, ample, func(t *testing.T, f *fixture) {
		service := kvdv1.NewEvictableClient(f.Conns[0])
		f.Store("key", valueOf(0, large))
		chunk := &kvdv1.PutChunksRequest_Chunk{
			Value: &kvdv1.UncommittedValue{Key: []byte("key"), WriteId: make([]byte, len(layout.ValueID{}))},
			Size:  layout.ChunkSize,
		}
		req := &kvdv1.PutChunksRequest{
			NamespaceId: f.id,
			Chunks:      []*kvdv1.PutChunksRequest_Chunk{chunk},
			SessionId:   []byte("no such session"),
		}
		resp, err := service.PutChunks(f.ctx, req)
		require.NoError(t, err)
		require.True(t, resp.GetUnread())
		require.Empty(t, resp.GetNonces())

		for len(req.Chunks)*layout.ChunkSize <= layout.MaxPutBytes {
			req.Chunks = append(req.Chunks, chunk)
		}
		_, err = service.PutChunks(f.ctx, req)
		servertest.RequireInvalidArgument(t, err)
	})
}
