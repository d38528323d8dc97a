package cache_test

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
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

func failOrigin(c *servertest.CacheFixture, err error) { c.OnOrigin(func(string) error { return err }) }

// restoreOrigin ends a failure, and gives the nodes time to notice.
func restoreOrigin(c *servertest.CacheFixture) {
	failOrigin(c, nil)
	time.Sleep(6 * time.Second)
}

func TestCacheReadThrough(t *testing.T) {
	t.Parallel()
	c := servertest.StartCache(t, 1, func(cfg *server.Config) {
		cfg.Providers = []rdma.Provider{&tcp.Provider{ListenAddr: "127.0.0.1:0"}}
	})
	const big = 3*layout.ChunkSize + 5
	keys := [][]byte{c.WriteFile("big", big), c.WriteFile("empty", 0), c.WriteFile("dir/small", 100)}

	r, err := c.Client.Open(c.Ctx, keys[0])
	require.NoError(t, err)
	part := make([]byte, 20)
	_, err = r.ReadAt(part, layout.ChunkSize-10)
	require.NoError(t, err)
	require.Equal(t, servertest.RandomValue(big)[layout.ChunkSize-10:][:20], part)
	require.EqualValues(t, 2*layout.ChunkSize, c.Driver.BytesRead.Load(), "a range fetches only its chunks")
	all, err := io.ReadAll(r)
	require.NoError(t, err)
	require.Equal(t, servertest.RandomValue(big), all)
	require.NoError(t, r.Close())

	require.EqualValues(t, 1, c.Epoch(c.Client, keys...).Origin)
	require.Equal(t, kvd.ChunkStats{Resident: 5}, c.Epoch(c.Dial("data"), keys...), "a new client needs no RPC")

	results := c.Client.GetMany(c.Ctx, core.Items(keys[2], []byte("missing")), nil)
	require.Equal(t, servertest.RandomValue(100), results[0].Value.Data)
	require.ErrorIs(t, results[1].Err, kvd.ErrNotFound)
	region := make([]byte, 100)
	require.ErrorIs(t, c.Client.GetMany(c.Ctx, core.Items(keys...), region)[0].Err, kvd.ErrTooSmall)
	require.Equal(t, servertest.RandomValue(100), region)
	require.EqualValues(t, big+100, c.Driver.BytesRead.Load())
	testutil.Eventually(t, "all memory is released", func() bool { return c.Nodes[0].Access.Limiter.InUse().Bytes == 0 })
}

func TestCacheConcurrentMisses(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(30)
		// Make the origin slower than all of the client's timeouts. The reads succeed only if the
		// node's heartbeats keep the client waiting.
		c.OnOrigin(func(string) error { time.Sleep(6 * time.Second); return nil })
		var ranks []*core.Client
		for range 8 {
			ranks = append(ranks, c.Dial("data"))
		}
		time.Sleep(time.Millisecond) // so that the first request is younger than every client
		var wg sync.WaitGroup
		for _, cl := range ranks {
			wg.Go(func() { c.Epoch(cl, keys...) })
		}
		wg.Wait()
		require.EqualValues(t, len(keys), c.Driver.Requests.Load(), "one request per object")
		c.OnOrigin(func(string) error { time.Sleep(time.Millisecond); return nil })
		for range 8 {
			wg.Go(func() { assert.EqualValues(t, len(keys), c.Listing("train/").Len()) })
		}
		wg.Wait()
		require.LessOrEqual(t, int(c.Driver.Requests.Load()), len(keys)+2, "the listings are shared")
	})
}

func TestCacheConfinesRequestsToOrigin(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "other", Origin: "s3://undefined"})
		require.ErrorIs(t, err, kvd.ErrInvalid)
		c.WriteFile("a/b", 1)
		c.WriteFile("../secret", 1)
		require.NoError(t, os.Symlink("../secret", filepath.Join(c.Dir, "link")))
		for _, key := range []string{"../secret", "link", "/a/b", "a//b", "a/../a/b", "\xff"} {
			require.ErrorIs(t, c.GetErr(key), kvd.ErrInvalid, key)
		}
		require.ErrorIs(t, c.GetErr("a"), kvd.ErrNotFound)
		require.Equal(t, "a/b", c.Names("", core.Limit(10)))
		require.Contains(t, c.Warm(kvd.WarmOptions{}).SkippedExample, `"link": invalid key: a symbolic link`)
		require.Equal(t, "a/b", c.Names("a/"))
	})
}

func TestCacheCannotBePoisoned(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		keys := [][]byte{c.WriteFile("a", 10), c.WriteFile("b", 20)}
		items := c.Pinned("")
		for _, forge := range []func(*layout.Manifest){
			func(m *layout.Manifest) { m.OriginVersion += "x" },
			func(m *layout.Manifest) { m.Size-- },
		} {
			m, err := layout.DecodeManifest(items[1].Handle)
			require.NoError(t, err)
			forge(&m)
			require.ErrorIs(t, c.Client.GetMany(c.Ctx, []kvd.Item{{Key: keys[1], Handle: m.Encode()}}, nil)[0].Err,
				kvd.ErrChanged)
		}
		require.Zero(t, dataOnDisk(c, 0), "only what the origin has is cached")
		for _, key := range [][]byte{layout.CatalogKey(c.NamespaceID()), layout.HeadKey(c.NamespaceID())} {
			_, err := c.Client.Put(c.Ctx, key, nil)
			require.ErrorIs(t, err, kvd.ErrInvalid)
		}
		for _, size := range []int{1, 2 << 20} {
			_, err := c.Client.Put(c.Ctx, keys[0], make([]byte, size))
			require.ErrorIs(t, err, kvd.ErrInvalid)
		}
		c.Epoch(c.Client, keys...)
	})
}

func TestCacheNeverMixesVersions(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		var r *core.Reader
		for _, name := range []string{"get", "reader"} { // cache the first chunk, then replace the file
			var err error
			r, err = c.Client.Open(c.Ctx, c.WriteFile(name, layout.ChunkSize+1))
			require.NoError(t, err)
			_, err = r.ReadAt(make([]byte, 1), 0)
			require.NoError(t, err)
			c.WriteFile(name, layout.ChunkSize+2)
		}
		_, err := r.ReadAt(make([]byte, 1), layout.ChunkSize)
		require.ErrorIs(t, err, kvd.ErrChanged)
		c.Epoch(c.Client, []byte("get"), []byte("reader"))

		_, err = c.Client.Stat(c.Ctx, c.WriteFile("deleted", 1))
		require.NoError(t, err)
		require.NoError(t, os.Remove(filepath.Join(c.Dir, "deleted")))
		require.ErrorIs(t, c.GetErr("deleted"), kvd.ErrNotFound)
	})
}

func TestCacheSlowLookupDoesNotOutliveReopen(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("key", 1)
		paused, resume := pauseOrigin(c)
		var wg sync.WaitGroup
		wg.Go(func() { _, _ = c.Client.Stat(c.Ctx, key) })
		<-paused
		c.WriteFile("key", 2)
		time.Sleep(time.Millisecond)
		c.Client.Reopen()
		resume()
		wg.Wait()
		info, err := c.Client.Stat(c.Ctx, key)
		require.NoError(t, err)
		require.EqualValues(t, 2, info.Size)
	})
}

func TestCachePinnedReads(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		c.Epoch(c.Client, c.WriteFile("cached", 1))
		c.WriteFile("replaced", 2)
		c.WriteFile("unchanged", 3)
		items := c.Pinned("")
		keys := [][]byte{c.WriteFile("cached", 4), c.WriteFile("replaced", 5)}
		c.Epoch(c.Snapshot(""), keys...)

		worker := c.Dial("data")
		results := worker.GetMany(c.Ctx, items, nil)
		require.Equal(t, servertest.RandomValue(1), results[0].Value.Data)
		require.ErrorIs(t, results[1].Err, kvd.ErrChanged)
		require.Equal(t, servertest.RandomValue(3), results[2].Value.Data)
		require.Zero(t, worker.Stats().TotalGets(), "no manifest is read")
	})
}

func TestCacheOriginErrors(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("key", 10)
		for _, listed := range []bool{false, true} {
			if listed {
				c.Client = c.Snapshot("")
			}
			for cause, want := range map[error]error{
				origin.ErrDenied: kvd.ErrOriginDenied, origin.ErrUnavailable: kvd.ErrOriginUnavailable,
				origin.ErrMisconfigured: kvd.ErrOrigin,
			} {
				failOrigin(c, cause)
				require.ErrorIs(t, c.GetErr("key"), want)
				restoreOrigin(c)
			}
		}
		require.GreaterOrEqual(t, servertest.Metric(t, c.Nodes[0], "kvd_origin_errors_total", "data"), 6.0)

		// When two readers share one fetch from the origin, canceling one must not fail the other.
		c.OnOrigin(func(string) error { failOrigin(c, nil); time.Sleep(time.Second); return origin.ErrUnavailable })
		ctx, cancel := context.WithTimeout(c.Ctx, time.Second/2)
		defer cancel()
		_, err := c.Client.Get(ctx, key)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, kvd.ChunkStats{Origin: 1}, c.Epoch(c.Client, key))
	})
}

func TestCacheWarm(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		keys, size := c.WriteSamples(100)
		ctx, cancel := context.WithTimeout(c.Ctx, 1800*time.Millisecond)
		defer cancel()
		first, err := c.Client.Warm(ctx, nil, kvd.WarmOptions{BytesPerSecond: int64(size / 4)})
		require.Error(t, err)
		require.InDelta(t, size/4, first.Bytes, float64(size/5), "the latest heartbeat may be a second old")
		time.Sleep(4 * time.Second) // the job continues without its client
		again := c.Warm(kvd.WarmOptions{})
		total := int64(size)
		require.Equal(t, []int64{100, total, total, 0},
			[]int64{again.Objects, again.Bytes, again.CachedBytes, again.FetchedBytes})

		c.Client = c.At(again.Revision)
		failOrigin(c, origin.ErrUnavailable)
		c.StopNode(0)
		require.NoError(t, c.StartNode(0))
		require.Len(t, c.List("train/"), 100)
		require.Equal(t, kvd.ChunkStats{Disk: 100}, c.Epoch(c.Client, keys...))

		// If its disk tier is lost, the node fetches the objects from the origin again.
		failOrigin(c, nil)
		c.StopNode(0)
		files, err := filepath.Glob(filepath.Join(c.Configs[0].DataDir, "cache", "*"))
		require.NoError(t, err)
		for _, f := range files {
			require.NoError(t, os.WriteFile(f, servertest.RandomValue(int(size)), 0o600))
		}
		require.NoError(t, c.StartNode(0))
		require.Equal(t, kvd.ChunkStats{Origin: 100}, c.Epoch(c.Client, keys...))

		require.NoError(t, c.Admin.DropNamespace(c.Ctx, "data"))
		testutil.Eventually(t, "the disk tier is freed", func() bool { return c.Nodes[0].Cache.Disk.Stats().Entries == 0 })
	})
}

func TestCacheFullTiers(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("big", 5<<20)
		require.Less(t, c.Warm(kvd.WarmOptions{}).CachedBytes, int64(5<<20))
		c.Epoch(c.Client, key)
	}, func(cfg *server.Config) { cfg.ArenaBytes, cfg.DiskCacheBytes = 4<<20, 1 })
}

func TestCacheMembershipChanges(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(100)
		c.Client = c.At(c.Warm(kvd.WarmOptions{}).Revision)
		share := func(node int) int { return dataOnDisk(c, node) }
		require.Equal(t, 100, share(0)+share(1)+share(2), "one copy")

		added := c.AddNode(c.Nodes[0].Address())
		c.Configs[added].Stores = c.Configs[0].Stores
		require.NoError(t, c.StartNode(added))
		time.Sleep(2 * time.Second)
		failOrigin(c, origin.ErrUnavailable)
		first := c.Epoch(c.Client, keys...)
		require.Zero(t, first.Origin, "the previous owners serve the new node's share")
		fetched := first.Peer
		restoreOrigin(c) // and the writes finish
		require.EqualValues(t, share(added), fetched)
		require.InDelta(t, 30, fetched, 29)

		// Stop a node while it is fetching objects from the origin.
		lost := share(1)
		fresh := c.CreateCache("fresh")
		c.OnOrigin(func(string) error { time.Sleep(2 * time.Second); return nil })
		var wg sync.WaitGroup
		wg.Go(func() { c.Epoch(fresh, keys...) })
		time.Sleep(2500 * time.Millisecond)
		c.StopNode(1)
		wg.Wait()
		require.LessOrEqual(t, c.Epoch(c.Client, keys...).Origin, uint64(lost))
		require.Zero(t, c.Epoch(c.Client, keys...).Origin)
	})
}

// Recovery changes the cluster ID, which must not invalidate the revisions that it salvages.
func TestCacheAfterRecover(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(3)
		c.Warm(kvd.WarmOptions{})
		_, err := c.Client.Tag(c.Ctx, "kept", "")
		require.NoError(t, err)
		c.Stop()
		old := c.Configs[0].DataDir
		c.Configs[0].DataDir = t.TempDir()
		_, err = server.Recover(c.Ctx, []string{old}, c.Configs[0].DataDir)
		require.NoError(t, err)
		c.MustStart(0)
		c.ClientConfig.Endpoints = []string{c.Nodes[0].Address()}
		c.Epoch(c.At("kept"), keys...)
	})
}
