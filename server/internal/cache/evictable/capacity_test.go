package evictable_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestNewestValuesStay(t *testing.T) {
	const size = 400 << 10
	withQuota(t, 7*size/2, func(t *testing.T, f *fixture) {
		var want []string
		for step := range 14 {
			time.Sleep(200 * time.Millisecond)
			want = append(want[max(len(want)-2, 0):], fmt.Sprintf("%02d", step))
			f.Store(want[len(want)-1], valueOf(step, size))
			keys, _ := f.listed()
			require.Equal(t, want, keys)
			if step%4 == 3 { // The evictor moves, and the usage is read from the disk.
				f.StopNode(step % 3)
				f.MustStart(step % 3)
				time.Sleep(3 * time.Second)
			}
		}
	})
}

// epoch gets n keys in a random order, puts those that miss, and returns the share of hits.
func (f *fixture) epoch(rng *rand.Rand, n int, value []byte) float64 {
	hits := 0
	for _, i := range rng.Perm(n) {
		time.Sleep(10 * time.Millisecond)
		if key := fmt.Sprint(i); f.hits(key, value) {
			hits++
		} else {
			f.Store(key, value, core.IfAbsent())
		}
	}
	return float64(hits) / float64(n)
}

func TestEpochsHitTheShareThatFits(t *testing.T) {
	const keys = 160
	for name, size := range map[string]int{"inline": layout.MaxEvictableInline, "chunked": 20 << 10} {
		t.Run(name, func(t *testing.T) {
			quota := keys / 2 * size
			withQuota(t, uint64(quota), func(t *testing.T, f *fixture) {
				rng := rand.New(rand.NewPCG(1, 1))
				f.epoch(rng, keys, valueOf(0, size))
				for range 2 {
					hits := f.epoch(rng, keys, valueOf(0, size))
					t.Logf("hits: %.1f%%", 100*hits)
					require.GreaterOrEqual(t, hits, 0.42)
				}
				time.Sleep(2 * time.Second)
				_, stored := f.listed()
				require.LessOrEqual(t, stored, int64(quota))
			})
		})
	}
}

func TestCacheNodesAddCapacity(t *testing.T) {
	testutil.Slow(t)
	const nodeBytes, size = 16 << 20, 128 << 10
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, ample, func(cfg *server.Config) {
			cfg.ArenaBytes = nodeBytes / 2
			cfg.DiskCacheBytes = nodeBytes
		})
		rng := rand.New(rand.NewPCG(1, 1))
		value := valueOf(0, size)
		measure := func() (held float64) {
			time.Sleep(5 * time.Second)
			keys := 2 * len(f.Nodes) * nodeBytes / size
			f.epoch(rng, keys, value)
			for i := range keys {
				if f.hits(fmt.Sprint(i), value) {
					held++
				}
			}
			hits := f.epoch(rng, keys, value) * float64(keys)
			t.Logf("%d nodes hold %.0f of %d values, and %.0f hit in an epoch", len(f.Nodes), held, keys, hits)
			require.GreaterOrEqual(t, hits, 2*0.42*held)
			return held
		}
		without := measure()
		_, err := f.Client.Put(f.ctx, []byte("huge"), make([]byte, 3*nodeBytes))
		require.ErrorIs(t, err, kvd.ErrQuotaExceeded)
		for range 3 {
			f.addCacheNode()
		}
		require.GreaterOrEqual(t, measure()/without, 1.8)
	})
}

func TestRecordsLeaveRoomOnTheServers(t *testing.T) {
	const minFree, written = 64 << 20, 5 << 20
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, ample, func(cfg *server.Config) {
			servertest.UseFakeDisk(cfg, 3*minFree/2) // Writes work, but the replicas should not grow.
			cfg.MinFreeDisk = minFree
			cfg.ArenaBytes = 16 << 20
		})
		f.epoch(rand.New(rand.NewPCG(1, 1)), written/layout.MaxEvictableInline, valueOf(0, layout.MaxEvictableInline))
		time.Sleep(3 * time.Second)
		_, stored := f.listed()
		require.InEpsilon(t, 4<<20, stored, 0.05)
	})
}

func TestValueThatCouldNeverFitIsRefused(t *testing.T) {
	const size = layout.RunChunks * layout.ChunkSize
	withQuota(t, 3*size/2, func(t *testing.T, f *fixture) {
		huge := kvd.Entry{Key: []byte("huge"), Value: valueOf(0, 2*size)}
		results := f.Client.PutMany(f.ctx, []kvd.Entry{huge, {Key: []byte("fits"), Value: valueOf(1, size)}})
		require.ErrorIs(t, results[0].Err, kvd.ErrQuotaExceeded)
		require.NoError(t, results[1].Err)
		w, err := f.Client.Create(f.ctx, huge.Key)
		require.NoError(t, err)
		_, err = w.Write(huge.Value[:size])
		require.NoError(t, err)
		// The abort releases the chunks that have arrived. Those that it overtakes stay for the grace period.
		require.Equal(t, 2*layout.RunChunks, f.chunks())
		_, _ = w.Write(huge.Value[size:])
		require.ErrorIs(t, w.Close(), kvd.ErrQuotaExceeded)
		require.Equal(t, layout.RunChunks, f.chunks())

		_, err = f.admin.UpdateNamespace(f.ctx, "a", admin.NamespaceUpdate{StorageQuota: new(uint64(size / 2))})
		require.NoError(t, err)
		require.Zero(t, f.chunks())
	})
}

func TestWriterLeavesOthersTheirShare(t *testing.T) {
	const nodeBytes, size = 8 << 20, 256 << 10
	const fit = 3 * nodeBytes / size
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, ample, func(cfg *server.Config) {
			cfg.ArenaBytes = nodeBytes
			cfg.DiskCacheBytes = nodeBytes
		})
		rng := rand.New(rand.NewPCG(1, 1))
		f.epoch(rng, fit/6, valueOf(0, size))
		modest, id := f.Client, f.id
		f.create(admin.NamespaceSpec{Name: "greedy", StorageQuota: ample})
		f.epoch(rng, 2*fit, valueOf(1, size))
		f.Client, f.id = modest, id
		require.Equal(t, fit/6, f.chunks())
		require.InDelta(t, 1, f.epoch(rng, fit/6, valueOf(0, size)), 0)
	})
}

type countingConn struct {
	net.Conn
	bytes *atomic.Int64
}

func (c countingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.bytes.Add(int64(n))
	return n, err
}

func (c countingConn) Write(p []byte) (int, error) {
	c.bytes.Add(int64(len(p)))
	return c.Conn.Write(p)
}

func TestBytesCrossTheNetworkOnce(t *testing.T) {
	const total = 8 << 20
	servertest.Virtual(t, func(t *testing.T) {
		var moved atomic.Int64
		f := startFullSize(t, ample, func(cfg *server.Config) {
			cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := servertest.Dial(ctx, addr)
				return countingConn{conn, &moved}, err
			}
		})
		for _, size := range []int{total, 1 << 20, 128 << 10} {
			var entries []kvd.Entry
			for i := range total / size {
				entries = append(entries, kvd.Entry{Key: fmt.Append(nil, i), Value: valueOf(i, size)})
			}
			moved.Store(0)
			for _, result := range f.Client.PutMany(f.ctx, entries) {
				require.NoError(t, result.Err)
			}
			time.Sleep(2 * time.Second) // includes the background work
			ratio := float64(moved.Load()) / total
			t.Logf("values of %d bytes: %.3f network bytes per byte", size, ratio)
			require.InDelta(t, 1.05, ratio, 0.05)
		}
	})
}

func TestValueEntersAHostOnce(t *testing.T) {
	const size = servertest.ModelSize
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "a", StorageQuota: ample, Evict: true})
		require.NoError(t, err)
		key, value := []byte("key"), valueOf(0, size)
		_, err = c.Dial("a").Put(c.Ctx, key, value)
		require.NoError(t, err)
		time.Sleep(time.Second)
		id := c.Nodes[0].Cluster.Namespaces.ByName("a").GetId()
		remote := servertest.ModelChunks - c.Nodes[0].Cache.Disk.Namespaces()[id].Entries
		for rank := range 3 {
			client := c.Dial("a")
			got, err := client.Get(c.Ctx, key)
			require.NoError(t, err)
			require.True(t, bytes.Equal(value, got.Data))
			if rank > 0 {
				require.EqualValues(t, servertest.ModelChunks, client.Stats().Chunks.Resident)
			}
		}
		require.EqualValues(t, remote*layout.ChunkSize, servertest.Metric(t, c.Nodes[0], "kvd_cache_peer_bytes_total", ""))
	})
}
