package evictable_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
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
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cache/evictable/evictabletest"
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
	const quota = 1600 << 10
	for name, size := range map[string]int{"inline": layout.MaxEvictableInline, "chunked": 20 << 10} {
		t.Run(name, func(t *testing.T) {
			if name == "inline" {
				testutil.Slow(t) // It takes thousands of such values to exceed the smallest quota.
			}
			keys := 2 * quota / size
			withQuota(t, quota, func(t *testing.T, f *fixture) {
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

// A clientCache implements evictabletest.Cache. A batch takes about a millisecond, so that an epoch is
// far shorter than the interval between a node's periodic reports.
type clientCache struct {
	t      *testing.T
	client *core.Client
	value  []byte
}

func (c clientCache) Get(keys []evictabletest.Key) (missing []evictabletest.Key) {
	time.Sleep(time.Millisecond)
	if len(keys) == 1 { // Get has its own way of reading.
		_, err := c.client.Get(c.t.Context(), keys[0].Bytes())
		if errors.Is(err, kvd.ErrNotFound) {
			return keys
		}
		require.NoError(c.t, err)
		return nil
	}
	items := make([]kvd.Item, len(keys))
	for i, key := range keys {
		items[i].Key = key.Bytes()
	}
	for i, result := range c.client.GetMany(c.t.Context(), items, nil) {
		if errors.Is(result.Err, kvd.ErrNotFound) {
			missing = append(missing, keys[i])
		} else {
			require.NoError(c.t, result.Err)
		}
	}
	return missing
}

func (c clientCache) Put(keys []evictabletest.Key) {
	entries := make([]kvd.Entry, len(keys))
	for i, key := range keys {
		entries[i] = kvd.Entry{Key: key.Bytes(), Value: c.value[:key.Size]}
	}
	for _, result := range c.client.PutMany(c.t.Context(), entries) {
		require.NoError(c.t, result.Err)
	}
}

func TestWorkloadsOnACluster(t *testing.T) {
	testutil.Slow(t)
	const recordBytes = 128 // about what a key and its manifest add to a value
	const quota = evictabletest.Room * (evictabletest.MeanSize + recordBytes)
	roomy := func(cfg *server.Config) {
		cfg.ArenaBytes = 64 << 20
		cfg.DiskCacheBytes = 64 << 20
	}
	run := func(t *testing.T, w evictabletest.Workload, client *core.Client, sizes []int64) {
		start := time.Now()
		w.Run(&evictabletest.Job{
			T:     t,
			Cache: clientCache{t: t, client: client, value: valueOf(0, int(slices.Max(sizes)))},
			Rand:  rand.New(rand.NewPCG(uint64(testutil.Seed(t)), 0)),
			Room:  evictabletest.Room,
			Batch: 50,
			Sizes: sizes,
		})
		t.Logf("took %v of virtual time", time.Since(start))
	}
	for _, w := range evictabletest.Workloads {
		// The servers do not see these gets, and depend on the client's reports.
		t.Run("READs/"+w.Name, func(t *testing.T) {
			servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
				_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "a", StorageQuota: quota, Evict: true})
				require.NoError(t, err)
				run(t, w, c.Dial("a"), evictabletest.EqualSizes)
			}, roomy)
		})
		t.Run("gRPC and mixed sizes/"+w.Name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				run(t, w, startFullSize(t, quota, roomy).Client, evictabletest.MixedSizes)
			})
		})
	}
}

// The reader puts nothing, so only its reports can tell the evictor of its misses.
func TestMissesOfREADsReachTheEvictor(t *testing.T) {
	const quota, size, keys = 1 << 20, 16 << 10, 128
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "a", StorageQuota: quota, Evict: true})
		require.NoError(t, err)
		cache := clientCache{t: t, client: c.Dial("a"), value: valueOf(0, size)}
		var all []evictabletest.Key
		for i := range keys {
			all = append(all, evictabletest.Key{Index: i, Size: size})
			cache.Put(all[i:])
		}
		time.Sleep(2 * time.Second)
		var misses int
		for i := 0; i < keys; i += 4 {
			misses += len(cache.Get(all[i : i+1]))
			misses += len(cache.Get(all[i+1 : i+4]))
		}
		time.Sleep(2 * time.Second)
		var counted float64
		for _, n := range c.Nodes {
			counted += servertest.Metric(t, n, "kvd_namespace_evicted_misses_total")
		}
		require.GreaterOrEqual(t, misses, keys-quota/size)
		require.EqualValues(t, misses, counted)
	})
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
