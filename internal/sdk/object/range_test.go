package object_test

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	smallRead = 2 << 10
	// smallReadCost bounds the mean bytes moved per small read: a block, a second one for the few
	// reads that cross a boundary, and metadata.
	smallReadCost = layout.BlockSize * 5 / 4
)

// readSmallRanges checks n random small ranges of a value and returns the client's counters for them.
func readSmallRanges(t *testing.T, cl *core.Client, key, want []byte, n int) kvd.Stats {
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
	c := servertest.StartCache(t, 1, func(cfg *server.Config) {
		cfg.Providers = []rdma.Provider{&tcp.Provider{ListenAddr: "127.0.0.1:0"}}
	})
	key, want := c.WriteFile("big", size), servertest.RandomValue(size)
	c.Epoch(c.Client, key)
	_, err := c.Dial("default").Put(c.Ctx, key, want)
	require.NoError(t, err)

	for _, namespace := range []string{"default", "data"} {
		cl := c.Dial(namespace)
		testutil.Eventually(t, "small reads are one-sided", func() bool {
			return readSmallRanges(t, cl, key, want, 10).Chunks.Memory == 0
		})
		s := readSmallRanges(t, cl, key, want, reads)
		require.Equal(t, kvd.ChunkStats{Resident: s.Chunks.Resident}, s.Chunks)
		require.Less(t, s.ChunkBytes, uint64(reads*smallReadCost))
	}

	var received atomic.Uint64
	c.ClientConfig.Transport = kvd.TransportGRPC
	c.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := servertest.Dial(ctx, addr)
		return countingConn{conn, &received}, err
	}
	for _, namespace := range []string{"default", "data"} {
		received.Store(0)
		s := readSmallRanges(t, c.Dial(namespace), key, want, reads)
		require.Equal(t, kvd.ChunkStats{Memory: s.Chunks.Memory}, s.Chunks)
		require.Less(t, received.Load(), uint64(reads*2*smallRead))
	}
}

func TestSmallRangesOnDisk(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		const size, reads = 32 * layout.ChunkSize, 40
		key, want := c.WriteFile("big", size), servertest.RandomValue(size)
		warmed := c.Warm(kvd.WarmOptions{})
		require.Equal(t, warmed.TotalBytes, warmed.CachedBytes)
		disk := c.Nodes[0].Cache.Disk
		before := disk.Stats().ReadBytes
		s := readSmallRanges(t, c.Client, key, want, reads)
		require.Zero(t, s.Chunks.Origin)
		require.Greater(t, s.Chunks.Disk, uint64(reads/2))
		// A chunk that happens to be read several times is loaded whole.
		require.Less(t, disk.Stats().ReadBytes-before, uint64(reads*smallReadCost+2*layout.ChunkSize))
	}, func(cfg *server.Config) { cfg.ArenaBytes = 8 << 20 })
}

func TestSmallRangesLoadChunksIntoFreeMemory(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key, want := c.WriteFile("big", layout.ChunkSize), servertest.RandomValue(layout.ChunkSize)
		require.Equal(t, kvd.ChunkStats{Origin: 1, Memory: 9}, readSmallRanges(t, c.Client, key, want, 10).Chunks)
		c.StopNode(0)
		require.NoError(t, c.StartNode(0))
		require.Equal(t, kvd.ChunkStats{Disk: 1, Memory: 9}, readSmallRanges(t, c.Client, key, want, 10).Chunks)
	})
}

func TestGetRanges(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		rng := rand.New(rand.NewPCG(1, 2))
		replicated := c.Dial("default")
		for _, size := range []int{1000, 5*layout.ChunkSize + 1} {
			key, value := c.WriteFile(fmt.Sprint(size), size), servertest.RandomValue(size)
			_, err := replicated.Put(c.Ctx, key, value)
			require.NoError(t, err)
			for _, cl := range []*core.Client{c.Client, replicated} {
				servertest.CheckRanges(t, cl, value, slices.Concat(
					servertest.RandomRanges(rng, key, size, 1, 200),
					servertest.RandomRanges(rng, key, size, size/3, 2),
					[]kvd.Range{{Key: key, Length: int64(size)}, {Key: key, Offset: int64(size)}}))

				results := cl.GetRanges(c.Ctx, []kvd.Range{
					{Key: key, Offset: 1, Length: int64(size)},
					{Key: key, Offset: -1, Length: 1},
					{Key: key, Length: -1},
					{Key: key, Offset: math.MaxInt64, Length: math.MaxInt64},
					{Key: []byte("missing"), Length: 1},
					{Key: key, Length: 3},
					{Key: key, Length: 2},
				}, make([]byte, 2))
				invalid := kvd.ErrInvalid
				for i, want := range []error{invalid, invalid, invalid, invalid, kvd.ErrNotFound, kvd.ErrTooSmall, nil} {
					require.ErrorIs(t, results[i].Err, want, i)
				}
			}
		}
	})
}

func TestGetRangesOfReplacedObject(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		const size = 2 * layout.ChunkSize
		listed, unlisted := c.WriteFile("listed/a", size), c.WriteFile("unlisted", size)
		view, err := c.Client.At(c.Ctx, "", core.ForPrefix([]byte("listed/")))
		require.NoError(t, err)
		ends := func(key []byte) []kvd.Range {
			return []kvd.Range{{Key: key, Length: 100}, {Key: key, Offset: size - 100, Length: 100}}
		}
		for _, key := range [][]byte{listed, unlisted} {
			servertest.CheckRanges(t, c.Client, servertest.RandomValue(size), ends(key)[:1])
			c.WriteFile(string(key), size+1)
		}
		// The first range is still cached, but must not be returned beside a range of the new version.
		servertest.CheckRanges(t, c.Client, servertest.RandomValue(size+1), ends(unlisted))
		require.ErrorIs(t, view.GetRanges(c.Ctx, ends(listed), nil)[1].Err, kvd.ErrChanged)
	})
}

func TestHintContinuesAfterError(t *testing.T) {
	const size = 2 * core.RunSize // more than one request may fetch
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("shard.tar", size)
		c.Client = c.Snapshot("")
		ranges := []kvd.Range{{Key: []byte("missing.tar"), Length: 1}, {Key: key, Length: size}}
		require.ErrorIs(t, c.Client.Prefetch(c.Ctx, ranges), kvd.ErrNotFound)
		require.GreaterOrEqual(t, c.Driver.BytesRead.Load(), int64(size))
		require.NoError(t, c.Client.Release(c.Ctx, ranges[1:]))
	})
}

// writeChunkOwnedBy writes a file of one chunk that a node owns.
func writeChunkOwnedBy(c *servertest.CacheFixture, node uint64, prefix string) []byte {
	for i := 0; ; i++ {
		if key := fmt.Sprint(prefix, i); c.OwnedChunks(key, layout.ChunkSize, node) == 1 {
			c.WriteFile(key, layout.ChunkSize)
			return []byte(key)
		}
	}
}

func TestOnlyTheOwnerLoadsAChunk(t *testing.T) {
	const size, samples, sample = layout.ChunkSize, 10, layout.ChunkSize / 10
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		const owner = 3
		value := servertest.RandomValue(size)
		cold := writeChunkOwnedBy(c, owner, "cold")
		hinted := writeChunkOwnedBy(c, owner, "hinted")
		orphaned := writeChunkOwnedBy(c, owner, "orphaned")
		stalled := c.DialStalling(c.Nodes[owner-1])
		c.Client = c.At("") // so that reads do not need the catalog, whose leader may be the owner
		// read reads some samples, and returns the bytes that have left the origin since the last call.
		read := func(key []byte, first, end int64) int {
			var ranges []kvd.Range
			for i := first; i < end; i++ {
				ranges = append(ranges, kvd.Range{Key: key, Offset: i * sample, Length: sample})
			}
			servertest.CheckRanges(t, c.Client, value, ranges)
			return int(c.Driver.BytesRead.Swap(0))
		}
		c.Driver.BytesRead.Store(0)
		require.Equal(t, size, read(cold, 0, 1))

		stalled.Store(true)
		began := time.Now()
		require.Equal(t, 3*sample, read(cold, 1, 4), "going around the owner costs only the samples")
		require.Less(t, time.Since(began), time.Second)
		require.NoError(t, c.Client.Prefetch(c.Ctx, []kvd.Range{{Key: hinted, Length: size}}))
		require.EqualValues(t, size, c.Driver.BytesRead.Swap(0))

		stalled.Store(false)
		time.Sleep(2 * time.Second)
		require.Zero(t, read(cold, 4, samples))
		require.Zero(t, read(hinted, 0, samples), "the hint has reached the owner")

		stalled.Store(true)
		require.Equal(t, 7*sample, read(cold, 0, 7))
		require.Equal(t, size, read(cold, 7, 8), "a client that keeps avoiding the owner gets a cache again")
		require.Zero(t, read(cold, 0, samples))

		c.StopNode(owner - 1)
		time.Sleep(time.Second)
		require.Equal(t, size, read(orphaned, 0, samples), "the next node takes over from one that has stopped")
	})
}

// CallTimeout limits how long a read waits without a response, not how long it waits for the origin.
func TestColdReadOutlastsPauses(t *testing.T) {
	const pause, heard = 4500 * time.Millisecond, 3 * time.Second // a pause is long enough to end a request
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("shard.tar", 1000)
		stalled := c.DialStalling(c.Nodes[0])
		resumed := make(chan struct{})
		c.Driver.OnRead.Store(new(func(origin.Range) { <-resumed }))
		go func() {
			defer close(resumed)
			for range 2 {
				time.Sleep(heard)
				stalled.Store(true)
				time.Sleep(pause)
				stalled.Store(false)
			}
		}()
		defer func() { <-resumed }()
		servertest.CheckRanges(t, c.Client, servertest.RandomValue(1000), []kvd.Range{{Key: key, Length: 100}})
	})
}

// With the hints of a read-only token, data several times as large as the cache leaves the origin once per epoch.
func TestPrefetchedWindows(t *testing.T) {
	const window, windows, sample = core.RunSize, 12, 110 << 10
	rootFile := servertest.SecretFile(t, admin.NewRootToken())
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key, value := c.WriteFile("shard.tar", windows*window), servertest.RandomValue(windows*window)
		rng := rand.New(rand.NewPCG(1, 2))
		grants := []admin.Grant{{Namespace: "data", Read: true}}
		token, _, err := c.Admin.CreateToken(c.Ctx, admin.TokenSpec{Name: "job", Grants: grants})
		require.NoError(t, err)
		c.ClientConfig.TokenFile = servertest.SecretFile(t, token)
		c.Client = c.At("")
		var order []kvd.Range
		for _, w := range slices.Concat(rng.Perm(windows), rng.Perm(windows)) {
			order = append(order, kvd.Range{Key: key, Offset: int64(w) * window, Length: window})
		}
		for i, current := range order {
			require.NoError(t, c.Client.Release(c.Ctx, order[max(i-1, 0):i]))
			require.NoError(t, c.Client.Prefetch(c.Ctx, order[i:min(i+2, len(order))]))
			samples := servertest.RandomRanges(rng, key, window, sample, 8)
			for j := range samples {
				samples[j].Offset += current.Offset
			}
			require.Zero(t, servertest.CheckRanges(t, c.Client, value, samples).Chunks.Origin, "window %d", i)
			time.Sleep(time.Second)
		}
		require.LessOrEqual(t, c.Driver.BytesRead.Load(), int64(len(order)*window))
	}, func(cfg *server.Config) {
		cfg.ArenaBytes = 8 << 20
		cfg.DiskCacheBytes = 3 * window
		cfg.Auth = server.AuthConfig{Mode: server.AuthTokens, RootTokenFile: rootFile, AllowPlaintext: true}
	})
}
