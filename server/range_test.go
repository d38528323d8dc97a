package server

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

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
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
		require.Equal(t, kvd.ChunkStats{OneSided: s.Chunks.OneSided}, s.Chunks)
		require.Less(t, s.ChunkBytes, uint64(reads*smallReadCost))
	}

	var received atomic.Uint64
	c.cfg.Transport = kvd.TransportGRPC
	c.cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := testDial(ctx, addr)
		return countingConn{conn, &received}, err
	}
	for _, namespace := range []string{"default", "data"} {
		received.Store(0)
		s := readSmallRanges(t, c.dial(namespace), key, want, reads)
		require.Equal(t, kvd.ChunkStats{Memory: s.Chunks.Memory}, s.Chunks)
		require.Less(t, received.Load(), uint64(reads*2*smallRead))
	}
}

func TestSmallRangesOnDisk(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		const size, reads = 32 * layout.ChunkSize, 40
		key, want := c.write("big", size), randomValue(size)
		warmed := c.warm(kvd.WarmOptions{})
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
		require.Equal(t, kvd.ChunkStats{Origin: 1, Memory: 9}, readSmallRanges(t, c.sdk, key, want, 10).Chunks)
		c.stopNode(0)
		require.NoError(t, c.start(0))
		require.Equal(t, kvd.ChunkStats{Disk: 1, Memory: 9}, readSmallRanges(t, c.sdk, key, want, 10).Chunks)
	})
}

// randomRanges returns n ranges of a value, each of the given length.
func randomRanges(rng *rand.Rand, key []byte, size, length, n int) []kvd.Range {
	ranges := make([]kvd.Range, n)
	for i := range ranges {
		ranges[i] = kvd.Range{Key: key, Offset: rng.Int64N(int64(size - length + 1)), Length: int64(length)}
	}
	return ranges
}

// checkRanges reads ranges of one value into a buffer, and returns the client's counters for them.
func checkRanges(t *testing.T, cl *core.Client, value []byte, ranges []kvd.Range) kvd.Stats {
	t.Helper()
	var want []byte
	for _, rg := range ranges {
		want = append(want, value[rg.Offset:][:rg.Length]...)
	}
	got := make([]byte, len(want))
	before := cl.Stats()
	for _, r := range cl.GetRanges(t.Context(), ranges, got) {
		require.NoError(t, r.Err)
	}
	require.True(t, bytes.Equal(want, got), "wrong data")
	return cl.Stats().Sub(before)
}

func TestGetRangesIsOneSided(t *testing.T) {
	const size, sample, batch = 24 * layout.ChunkSize, 110 << 10, 6
	check := func(t *testing.T, c *cacheFixture) {
		key, value := c.write("shard.tar", size), randomValue(size)
		c.sdk = c.snapshot("")
		rng := rand.New(rand.NewPCG(1, 2))
		cold := checkRanges(t, c.sdk, value, randomRanges(rng, key, layout.ChunkSize, sample, batch))
		require.EqualValues(t, layout.ChunkSize, c.driver.bytesRead.Load(), "the misses of one chunk are shared")
		require.Zero(t, cold.ChunkRPCBytes)

		c.warm(kvd.WarmOptions{})
		s := c.statsOf(func() {
			for range 16 {
				checkRanges(t, c.sdk, value, randomRanges(rng, key, size, sample, batch))
			}
		})
		require.NotZero(t, s.Chunks.OneSided)
		require.NotZero(t, s.Chunks.Disk)
		require.Zero(t, s.Chunks.Origin)
		// In so small a memory, a chunk is sometimes evicted before the client has read it at its address.
		const total = 16 * batch * sample
		require.Less(t, s.ChunkRPCBytes, uint64(total/8))
		require.Less(t, float64(s.ChunkBytes-s.ChunkRPCBytes), 1.4*total)
	}
	t.Run("simnic", func(t *testing.T) {
		withStaging(t, func(t *testing.T, c *stagedFixture) { check(t, c.cacheFixture) })
	})
	for _, transport := range []string{"shm", "tcp"} {
		t.Run(transport, func(t *testing.T) {
			t.Parallel()
			check(t, newTwoSlotFixture(t, transport))
		})
	}
}

func TestGetRanges(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		rng := rand.New(rand.NewPCG(1, 2))
		replicated := c.dial("default")
		for _, size := range []int{1000, 5*layout.ChunkSize + 1} {
			key, value := c.write(fmt.Sprint(size), size), randomValue(size)
			_, err := replicated.Put(c.ctx, key, value)
			require.NoError(t, err)
			for _, cl := range []*core.Client{c.sdk, replicated} {
				checkRanges(t, cl, value, slices.Concat(
					randomRanges(rng, key, size, 1, 200),
					randomRanges(rng, key, size, size/3, 2),
					[]kvd.Range{{Key: key, Length: int64(size)}, {Key: key, Offset: int64(size)}}))

				results := cl.GetRanges(c.ctx, []kvd.Range{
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
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		const size = 2 * layout.ChunkSize
		listed, unlisted := c.write("listed/a", size), c.write("unlisted", size)
		view, err := c.sdk.At(c.ctx, "", core.ForPrefix([]byte("listed/")))
		require.NoError(t, err)
		ends := func(key []byte) []kvd.Range {
			return []kvd.Range{{Key: key, Length: 100}, {Key: key, Offset: size - 100, Length: 100}}
		}
		for _, key := range [][]byte{listed, unlisted} {
			checkRanges(t, c.sdk, randomValue(size), ends(key)[:1])
			c.write(string(key), size+1)
		}
		// The first range is still cached, but must not be returned beside a range of the new version.
		checkRanges(t, c.sdk, randomValue(size+1), ends(unlisted))
		require.ErrorIs(t, view.GetRanges(c.ctx, ends(listed), nil)[1].Err, kvd.ErrChanged)
	})
}

func TestHintContinuesAfterError(t *testing.T) {
	const size = 2 * core.RunSize // more than one request may fetch
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("shard.tar", size)
		c.sdk = c.snapshot("")
		ranges := []kvd.Range{{Key: []byte("missing.tar"), Length: 1}, {Key: key, Length: size}}
		require.ErrorIs(t, c.sdk.Prefetch(c.ctx, ranges), kvd.ErrNotFound)
		require.GreaterOrEqual(t, c.driver.bytesRead.Load(), int64(size))
		require.NoError(t, c.sdk.Release(c.ctx, ranges[1:]))
	})
}

// dialStalling replaces the fixture's client with one that hears nothing from the given nodes while the
// result is true.
func (c *cacheFixture) dialStalling(nodes ...*Node) (stalled *atomic.Bool) {
	stalled = new(atomic.Bool)
	c.cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := testDial(ctx, addr)
		if err == nil && slices.ContainsFunc(nodes, func(n *Node) bool { return n.Address() == addr }) {
			conn = stallingConn{conn, stalled}
		}
		return conn, err
	}
	c.sdk = c.dial("data")
	context.AfterFunc(c.ctx, func() { stalled.Store(false) }) // before the clients are closed
	return stalled
}

// writeChunkOwnedBy writes a file of one chunk that a node owns.
func (c *cacheFixture) writeChunkOwnedBy(node uint64, prefix string) []byte {
	for i := 0; ; i++ {
		if key := fmt.Sprint(prefix, i); c.owned(key, layout.ChunkSize, node) == 1 {
			c.write(key, layout.ChunkSize)
			return []byte(key)
		}
	}
}

func TestOnlyTheOwnerLoadsAChunk(t *testing.T) {
	const size, samples, sample = layout.ChunkSize, 10, layout.ChunkSize / 10
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		const owner = 3
		value := randomValue(size)
		cold := c.writeChunkOwnedBy(owner, "cold")
		hinted := c.writeChunkOwnedBy(owner, "hinted")
		orphaned := c.writeChunkOwnedBy(owner, "orphaned")
		stalled := c.dialStalling(c.nodes[owner-1])
		c.sdk = c.at("") // so that reads do not need the catalog, whose leader may be the owner
		// read reads some samples, and returns the bytes that have left the origin since the last call.
		read := func(key []byte, first, end int64) int {
			var ranges []kvd.Range
			for i := first; i < end; i++ {
				ranges = append(ranges, kvd.Range{Key: key, Offset: i * sample, Length: sample})
			}
			checkRanges(t, c.sdk, value, ranges)
			return int(c.driver.bytesRead.Swap(0))
		}
		c.driver.bytesRead.Store(0)
		require.Equal(t, size, read(cold, 0, 1))

		stalled.Store(true)
		began := time.Now()
		require.Equal(t, 3*sample, read(cold, 1, 4), "going around the owner costs only the samples")
		require.Less(t, time.Since(began), time.Second)
		require.NoError(t, c.sdk.Prefetch(c.ctx, []kvd.Range{{Key: hinted, Length: size}}))
		require.EqualValues(t, size, c.driver.bytesRead.Swap(0))

		stalled.Store(false)
		time.Sleep(2 * time.Second)
		require.Zero(t, read(cold, 4, samples))
		require.Zero(t, read(hinted, 0, samples), "the hint has reached the owner")

		stalled.Store(true)
		require.Equal(t, 7*sample, read(cold, 0, 7))
		require.Equal(t, size, read(cold, 7, 8), "a client that keeps avoiding the owner gets a cache again")
		require.Zero(t, read(cold, 0, samples))

		c.stopNode(owner - 1)
		time.Sleep(time.Second)
		require.Equal(t, size, read(orphaned, 0, samples), "the next node takes over from one that has stopped")
	})
}

// CallTimeout limits how long a read waits without a response, not how long it waits for the origin.
func TestColdReadOutlastsPauses(t *testing.T) {
	const pause, heard = 4500 * time.Millisecond, 3 * time.Second // a pause is long enough to end a request
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("shard.tar", 1000)
		stalled := c.dialStalling(c.nodes[0])
		resumed := make(chan struct{})
		c.driver.onRead.Store(new(func(origin.Range) { <-resumed }))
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
		checkRanges(t, c.sdk, randomValue(1000), []kvd.Range{{Key: key, Length: 100}})
	})
}

// With the hints of a read-only token, data several times as large as the cache leaves the origin once per epoch.
func TestPrefetchedWindows(t *testing.T) {
	const window, windows, sample = core.RunSize, 12, 110 << 10
	rootFile := secretFile(t, admin.NewRootToken())
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key, value := c.write("shard.tar", windows*window), randomValue(windows*window)
		rng := rand.New(rand.NewPCG(1, 2))
		grants := []admin.Grant{{Namespace: "data", Read: true}}
		token, _, err := c.admin.CreateToken(c.ctx, admin.TokenSpec{Name: "job", Grants: grants})
		require.NoError(t, err)
		c.cfg.TokenFile = secretFile(t, token)
		c.sdk = c.at("")
		var order []kvd.Range
		for _, w := range slices.Concat(rng.Perm(windows), rng.Perm(windows)) {
			order = append(order, kvd.Range{Key: key, Offset: int64(w) * window, Length: window})
		}
		for i, current := range order {
			require.NoError(t, c.sdk.Release(c.ctx, order[max(i-1, 0):i]))
			require.NoError(t, c.sdk.Prefetch(c.ctx, order[i:min(i+2, len(order))]))
			samples := randomRanges(rng, key, window, sample, 8)
			for j := range samples {
				samples[j].Offset += current.Offset
			}
			require.Zero(t, checkRanges(t, c.sdk, value, samples).Chunks.Origin, "window %d", i)
			time.Sleep(time.Second)
		}
		require.LessOrEqual(t, c.driver.bytesRead.Load(), int64(len(order)*window))
	}, func(cfg *Config) {
		cfg.ArenaBytes = 8 << 20
		cfg.DiskCacheBytes = 3 * window
		cfg.Auth = AuthConfig{Mode: AuthTokens, RootTokenFile: rootFile, AllowPlaintext: true}
	})
}
