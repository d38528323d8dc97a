package server

import (
	"bytes"
	"context"
	"math/rand/v2"
	"net"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	smallRead = 2 << 10
	// smallReadCost bounds the mean bytes moved per small read: a block, a second one for the few
	// reads that cross a boundary, and metadata.
	smallReadCost = layout.BlockSize * 5 / 4
)

// readSmallRanges checks n random small ranges of a value and returns the client's counters for them.
func readSmallRanges(t *testing.T, cl *client.Client, key, want []byte, n int) client.Stats {
	t.Helper()
	r, err := cl.Open(t.Context(), key)
	require.NoError(t, err)
	defer func() { require.NoError(t, r.Close()) }()
	before := cl.Stats()
	rng := rand.New(rand.NewPCG(1, 2))
	got := make([]byte, smallRead)
	for range n {
		off := rng.IntN(len(want) - smallRead)
		_, err := r.ReadAt(got, int64(off))
		require.NoError(t, err)
		require.True(t, bytes.Equal(want[off:][:smallRead], got), "wrong data at %d", off)
	}
	return cl.Stats().Sub(before)
}

type countingConn struct {
	net.Conn
	received *atomic.Uint64
}

func (c countingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.received.Add(uint64(n))
	return n, err
}

func TestSmallRangesInMemory(t *testing.T) {
	t.Parallel()
	const size, reads = 3*layout.ChunkSize + 5000, 100
	c := newCacheFixture(t, 1, func(cfg *Config) {
		cfg.Providers = []rdma.Provider{&tcp.Provider{ListenAddr: "127.0.0.1:0"}}
	})
	key, want := c.write("big", size), randomValue(size)
	c.epoch(c.sdk, key)
	_, err := c.dial("default").Put(c.ctx, key, want)
	require.NoError(t, err)

	for _, namespace := range []string{"default", "data"} {
		cl := c.dial(namespace)
		eventually(t, "small reads are one-sided", func() bool {
			return readSmallRanges(t, cl, key, want, 10).Chunks.Memory == 0
		})
		s := readSmallRanges(t, cl, key, want, reads)
		require.Equal(t, client.ChunkStats{OneSided: s.Chunks.OneSided}, s.Chunks)
		require.Less(t, s.ChunkBytes, uint64(reads*smallReadCost))
	}

	var received atomic.Uint64
	c.cfg.Transport = client.TransportGRPC
	c.cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := testDial(ctx, addr)
		return countingConn{conn, &received}, err
	}
	for _, namespace := range []string{"default", "data"} {
		received.Store(0)
		s := readSmallRanges(t, c.dial(namespace), key, want, reads)
		require.Equal(t, client.ChunkStats{Memory: s.Chunks.Memory}, s.Chunks)
		require.Less(t, received.Load(), uint64(reads*2*smallRead))
	}
}

func TestSmallRangesOnDisk(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		const size, reads = 32 * layout.ChunkSize, 40
		key, want := c.write("big", size), randomValue(size)
		warmed := c.warm(client.WarmOptions{})
		require.Equal(t, warmed.TotalBytes, warmed.CachedBytes)
		disk := c.nodes[0].cache.Disk
		before := disk.Stats().ReadBytes
		s := readSmallRanges(t, c.sdk, key, want, reads)
		require.Zero(t, s.Chunks.Origin)
		require.Greater(t, s.Chunks.Disk, uint64(reads/2))
		// A chunk that happens to be read several times is loaded whole.
		require.Less(t, disk.Stats().ReadBytes-before, uint64(reads*smallReadCost+2*layout.ChunkSize))
	}, func(cfg *Config) { cfg.ArenaBytes = 8 << 20 })
}

func TestSmallRangesLoadChunksIntoFreeMemory(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key, want := c.write("big", layout.ChunkSize), randomValue(layout.ChunkSize)
		require.Equal(t, client.ChunkStats{Origin: 1, Memory: 9}, readSmallRanges(t, c.sdk, key, want, 10).Chunks)
		c.stopNode(0)
		require.NoError(t, c.start(0))
		require.Equal(t, client.ChunkStats{Disk: 1, Memory: 9}, readSmallRanges(t, c.sdk, key, want, 10).Chunks)
	})
}
