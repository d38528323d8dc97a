package server

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/storage/layout"
)

// faultyDriver calls a hook after each operation of a real driver. The hook can delay or fail it.
type faultyDriver struct {
	origin.Driver
	hook   atomic.Pointer[func(op string) error]
	onRead atomic.Pointer[func(origin.Range)] // runs before a read

	requests, bytesRead atomic.Int64
}

func (d *faultyDriver) after(op string, err error) error {
	if hook := d.hook.Load(); hook != nil && err == nil {
		return (*hook)(op)
	}
	return err
}

func (d *faultyDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	d.requests.Add(1)
	o, err := d.Driver.Stat(ctx, key)
	return o, d.after("stat", err)
}

func (d *faultyDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	d.requests.Add(1)
	if onRead := d.onRead.Load(); onRead != nil {
		(*onRead)(r)
	}
	o, body, err := d.Driver.Read(ctx, r)
	d.bytesRead.Add(max(min(r.Length, o.Size-r.Offset), 0))
	return o, body, d.after("read", err)
}

// List counts a listing as one request, and calls the hook for each object.
func (d *faultyDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	d.requests.Add(1)
	return d.page(d.Driver.List(ctx, q))
}

func (d *faultyDriver) page(page origin.Page, err error) (origin.Page, error) {
	for range page.Objects {
		err = d.after("list", err)
	}
	if next := page.Next; next != nil {
		page.Next = func(ctx context.Context) (origin.Page, error) { return d.page(next(ctx)) }
	}
	return page, err
}

// cacheFixture is a cluster whose namespace "data" caches a directory. All nodes share one driver,
// so its statistics are cluster totals. A file's contents are determined by its size.
type cacheFixture struct {
	*testCluster
	ctx    context.Context
	dir    string
	driver *faultyDriver
	cfg    core.Config
	admin  *admin.Client
	sdk    *core.Client
	sizes  map[string]int
}

const cacheShards = 3

// filesStore returns a directory under the URL that a cacheFixture's nodes have for theirs.
func filesStore(dir string) origin.Store {
	store := origin.DirStore(dir)
	store.URL = "s3://files/"
	return store
}

func newCacheFixture(t *testing.T, nodes int, change ...func(*Config)) *cacheFixture {
	c := &cacheFixture{ctx: t.Context(), dir: t.TempDir(), sizes: map[string]int{}}
	dir, err := origin.DirStore(c.dir).Open("")
	require.NoError(t, err)
	c.driver = &faultyDriver{Driver: dir}
	store := origin.Store{URL: "s3://files/", Open: func(string) (origin.Driver, error) { return c.driver, nil }}
	c.testCluster = startCluster(t, nodes, cacheShards,
		append(change, func(cfg *Config) { cfg.Stores = append(cfg.Stores, store) })...)
	eventually(t, "all shards have leaders", func() bool {
		return c.spread(c.cfgs[0].Shards, func([]uint64) bool { return true })
	})
	if nodes <= 3 { // all of them have every shard
		for shard := range c.cfgs[0].Shards {
			c.leaderOf(shard + 1)
		}
	}
	c.cfg = core.Config{Config: kvd.Config{Endpoints: []string{c.nodes[0].Address()}, Dialer: testDial}}
	if auth := c.cfgs[0].Auth; auth.Mode == AuthTokens {
		c.cfg.TokenFile = auth.RootTokenFile
		c.cfg.AllowPlaintextToken = true
	}
	if virtualNet != nil {
		c.cfg.Transport = kvd.TransportGRPC
	}
	c.admin, err = admin.Dial(c.cfg.Config)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.admin.Close()) })
	c.sdk = c.create("data")
	c.driver.requests.Store(0) // creating the namespace has checked the origin
	return c
}

func withCache(t *testing.T, nodes int, f func(*testing.T, *cacheFixture), change ...func(*Config)) {
	virtual(t, func(t *testing.T) { f(t, newCacheFixture(t, nodes, change...)) })
}

// create returns a client of a new cache of the fixture's directory, to which all URLs under s3://files lead.
func (c *cacheFixture) create(namespace string) *core.Client {
	url := "s3://files/" + strings.TrimPrefix(namespace, "data")
	_, err := c.admin.CreateNamespace(c.ctx, admin.NamespaceSpec{Name: namespace, Origin: url})
	require.NoError(c.t, err)
	return c.dial(namespace)
}

func (c *cacheFixture) dial(namespace string) *core.Client {
	cfg := c.cfg
	cfg.Namespace = namespace
	cl, err := core.Dial(c.ctx, cfg)
	require.NoError(c.t, err)
	c.t.Cleanup(func() { require.NoError(c.t, cl.Close()) })
	return cl
}

func (c *cacheFixture) write(key string, size int) []byte {
	path := filepath.Join(c.dir, key)
	require.NoError(c.t, os.MkdirAll(filepath.Dir(path), 0o700))
	require.NoError(c.t, os.WriteFile(path, randomValue(size), 0o600))
	c.sizes[key] = size
	return []byte(key)
}

func (c *cacheFixture) writeSamples(n int) (keys [][]byte, bytes uint64) {
	for i := range n {
		keys, bytes = append(keys, c.write(fmt.Sprintf("train/%04d", i), 1000+i)), bytes+uint64(1000+i)
	}
	return keys, bytes
}

func (c *cacheFixture) onOrigin(hook func(op string) error) { c.driver.hook.Store(&hook) }

func (c *cacheFixture) failOrigin(err error) { c.onOrigin(func(string) error { return err }) }

// restoreOrigin ends a failure, and gives the nodes time to notice.
func (c *cacheFixture) restoreOrigin() {
	c.failOrigin(nil)
	time.Sleep(6 * time.Second)
}

// epoch reads the keys and checks that they have their latest contents. It returns how many chunks
// came from each cache tier.
func (c *cacheFixture) epoch(cl *core.Client, keys ...[]byte) kvd.ChunkStats {
	c.t.Helper()
	before := cl.Stats()
	for i, r := range cl.GetMany(c.ctx, core.Items(keys...), nil) {
		if !assert.NoError(c.t, r.Err) || !assert.Equal(c.t, randomValue(c.sizes[string(keys[i])]), r.Value.Data) {
			break
		}
	}
	return cl.Stats().Sub(before).Chunks
}

func (c *cacheFixture) list(prefix string, opts ...core.ListOption) (items []kvd.Item) {
	c.t.Helper()
	for it, err := range c.sdk.List(c.ctx, []byte(prefix), append(opts, core.KeysOnly())...) {
		assert.NoError(c.t, err)
		items = append(items, it)
	}
	return items
}

func (c *cacheFixture) names(prefix string, opts ...core.ListOption) string {
	c.t.Helper()
	var names []string
	for _, it := range c.list(prefix, opts...) {
		names = append(names, string(it.Key))
	}
	return strings.Join(names, " ")
}

func (c *cacheFixture) warm(opts kvd.WarmOptions) kvd.Job {
	c.t.Helper()
	p, err := c.sdk.Warm(c.ctx, nil, opts)
	require.NoError(c.t, err)
	return p
}

func (c *cacheFixture) getErr(key string) error {
	_, err := c.sdk.Get(c.ctx, []byte(key))
	return err
}

func TestCacheReadThrough(t *testing.T) {
	t.Parallel()
	c := newCacheFixture(t, 1, func(cfg *Config) {
		cfg.Providers = []rdma.Provider{&tcp.Provider{ListenAddr: "127.0.0.1:0"}}
	})
	const big = 3*layout.ChunkSize + 5
	keys := [][]byte{c.write("big", big), c.write("empty", 0), c.write("dir/small", 100)}

	r, err := c.sdk.Open(c.ctx, keys[0])
	require.NoError(t, err)
	part := make([]byte, 20)
	_, err = r.ReadAt(part, layout.ChunkSize-10)
	require.NoError(t, err)
	require.Equal(t, randomValue(big)[layout.ChunkSize-10:][:20], part)
	require.Equal(t, kvd.ChunkStats{Origin: 2}, c.sdk.Stats().Chunks, "a range fetches only its chunks")
	all, err := io.ReadAll(r)
	require.NoError(t, err)
	require.Equal(t, randomValue(big), all)
	require.NoError(t, r.Close())

	require.EqualValues(t, 1, c.epoch(c.sdk, keys...).Origin)
	require.Equal(t, kvd.ChunkStats{OneSided: 5}, c.epoch(c.dial("data"), keys...), "a new client needs no RPC")

	results := c.sdk.GetMany(c.ctx, core.Items(keys[2], []byte("missing")), nil)
	require.Equal(t, randomValue(100), results[0].Value.Data)
	require.ErrorIs(t, results[1].Err, kvd.ErrNotFound)
	region := make([]byte, 100)
	require.ErrorIs(t, c.sdk.GetMany(c.ctx, core.Items(keys...), region)[0].Err, kvd.ErrTooSmall)
	require.Equal(t, randomValue(100), region)
	require.EqualValues(t, big+100, c.driver.bytesRead.Load())
	eventually(t, "all memory is released", func() bool { return c.nodes[0].access.Limiter.InUse().Bytes == 0 })
}

func TestCacheConcurrentMisses(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(30)
		// Make the origin slower than all of the client's timeouts. The reads succeed only if the
		// node's heartbeats keep the client waiting.
		c.onOrigin(func(string) error { time.Sleep(6 * time.Second); return nil })
		var ranks []*core.Client
		for range 8 {
			ranks = append(ranks, c.dial("data"))
		}
		time.Sleep(time.Millisecond) // so that the first request is younger than every client
		var wg sync.WaitGroup
		for _, cl := range ranks {
			wg.Go(func() { c.epoch(cl, keys...) })
		}
		wg.Wait()
		require.EqualValues(t, len(keys), c.driver.requests.Load(), "one request per object")
		c.onOrigin(func(string) error { time.Sleep(time.Millisecond); return nil })
		for range 8 {
			wg.Go(func() { assert.EqualValues(t, len(keys), c.listing("train/").Len()) })
		}
		wg.Wait()
		require.LessOrEqual(t, int(c.driver.requests.Load()), len(keys)+2, "the listings are shared")
	})
}

func TestCacheConfinesRequestsToOrigin(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		_, err := c.admin.CreateNamespace(c.ctx, admin.NamespaceSpec{Name: "other", Origin: "s3://undefined"})
		require.ErrorIs(t, err, kvd.ErrInvalid)
		c.write("a/b", 1)
		c.write("../secret", 1)
		require.NoError(t, os.Symlink("../secret", filepath.Join(c.dir, "link")))
		for _, key := range []string{"../secret", "link", "/a/b", "a//b", "a/../a/b", "\xff"} {
			require.ErrorIs(t, c.getErr(key), kvd.ErrInvalid, key)
		}
		require.ErrorIs(t, c.getErr("a"), kvd.ErrNotFound)
		require.Equal(t, "a/b", c.names("", core.Limit(10)))
		require.Contains(t, c.warm(kvd.WarmOptions{}).SkippedExample, `"link": invalid key: a symbolic link`)
		require.Equal(t, "a/b", c.names("a/"))
	})
}

func TestCacheCannotBePoisoned(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		keys := [][]byte{c.write("a", 10), c.write("b", 20)}
		items := c.pinned("")
		for _, forge := range []func(*layout.Manifest){
			func(m *layout.Manifest) { m.OriginVersion += "x" },
			func(m *layout.Manifest) { m.Size-- },
		} {
			m, err := layout.DecodeManifest(items[1].Handle)
			require.NoError(t, err)
			forge(&m)
			require.ErrorIs(t, c.sdk.GetMany(c.ctx, []kvd.Item{{Key: keys[1], Handle: m.Encode()}}, nil)[0].Err,
				kvd.ErrChanged)
		}
		require.Zero(t, c.dataOnDisk(0), "only what the origin has is cached")
		for _, key := range [][]byte{layout.CatalogKey(c.namespaceID()), layout.HeadKey(c.namespaceID())} {
			_, err := c.sdk.Put(c.ctx, key, nil)
			require.ErrorIs(t, err, kvd.ErrInvalid)
		}
		for _, size := range []int{1, 2 << 20} {
			_, err := c.sdk.Put(c.ctx, keys[0], make([]byte, size))
			require.ErrorIs(t, err, kvd.ErrInvalid)
		}
		c.epoch(c.sdk, keys...)
	})
}

func TestCacheNeverMixesVersions(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		var r *core.Reader
		for _, name := range []string{"get", "reader"} { // cache the first chunk, then replace the file
			var err error
			r, err = c.sdk.Open(c.ctx, c.write(name, layout.ChunkSize+1))
			require.NoError(t, err)
			_, err = r.ReadAt(make([]byte, 1), 0)
			require.NoError(t, err)
			c.write(name, layout.ChunkSize+2)
		}
		_, err := r.ReadAt(make([]byte, 1), layout.ChunkSize)
		require.ErrorIs(t, err, kvd.ErrChanged)
		c.epoch(c.sdk, []byte("get"), []byte("reader"))

		_, err = c.sdk.Stat(c.ctx, c.write("deleted", 1))
		require.NoError(t, err)
		require.NoError(t, os.Remove(filepath.Join(c.dir, "deleted")))
		require.ErrorIs(t, c.getErr("deleted"), kvd.ErrNotFound)
	})
}

func TestCacheSlowLookupDoesNotOutliveReopen(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("key", 1)
		paused, resume := c.pauseOrigin()
		var wg sync.WaitGroup
		wg.Go(func() { _, _ = c.sdk.Stat(c.ctx, key) })
		<-paused
		c.write("key", 2)
		time.Sleep(time.Millisecond)
		c.sdk.Reopen()
		resume()
		wg.Wait()
		info, err := c.sdk.Stat(c.ctx, key)
		require.NoError(t, err)
		require.EqualValues(t, 2, info.Size)
	})
}

func TestCachePinnedReads(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.epoch(c.sdk, c.write("cached", 1))
		c.write("replaced", 2)
		c.write("unchanged", 3)
		items := c.pinned("")
		keys := [][]byte{c.write("cached", 4), c.write("replaced", 5)}
		c.epoch(c.snapshot(""), keys...)

		worker := c.dial("data")
		results := worker.GetMany(c.ctx, items, nil)
		require.Equal(t, randomValue(1), results[0].Value.Data)
		require.ErrorIs(t, results[1].Err, kvd.ErrChanged)
		require.Equal(t, randomValue(3), results[2].Value.Data)
		require.Zero(t, worker.Stats().TotalGets(), "no manifest is read")
	})
}

func TestCacheOriginErrors(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("key", 10)
		for _, listed := range []bool{false, true} {
			if listed {
				c.sdk = c.snapshot("")
			}
			for cause, want := range map[error]error{
				origin.ErrDenied: kvd.ErrOriginDenied, origin.ErrUnavailable: kvd.ErrOriginUnavailable,
				origin.ErrMisconfigured: kvd.ErrOrigin,
			} {
				c.failOrigin(cause)
				require.ErrorIs(t, c.getErr("key"), want)
				c.restoreOrigin()
			}
		}
		require.GreaterOrEqual(t, counted(t, c.nodes[0], "kvd_origin_errors_total", "data"), 6.0)

		// When two readers share one fetch from the origin, canceling one must not fail the other.
		c.onOrigin(func(string) error { c.failOrigin(nil); time.Sleep(time.Second); return origin.ErrUnavailable })
		ctx, cancel := context.WithTimeout(c.ctx, time.Second/2)
		defer cancel()
		_, err := c.sdk.Get(ctx, key)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, kvd.ChunkStats{Origin: 1}, c.epoch(c.sdk, key))
	})
}

func TestCacheWarm(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		keys, size := c.writeSamples(100)
		ctx, cancel := context.WithTimeout(c.ctx, 1800*time.Millisecond)
		defer cancel()
		first, err := c.sdk.Warm(ctx, nil, kvd.WarmOptions{BytesPerSecond: int64(size / 4)})
		require.Error(t, err)
		require.InDelta(t, size/4, first.Bytes, float64(size/5), "the latest heartbeat may be a second old")
		time.Sleep(4 * time.Second) // the job continues without its client
		again := c.warm(kvd.WarmOptions{})
		total := int64(size)
		require.Equal(t, []int64{100, total, total, 0},
			[]int64{again.Objects, again.Bytes, again.CachedBytes, again.FetchedBytes})

		c.sdk = c.at(again.Revision)
		c.failOrigin(origin.ErrUnavailable)
		c.stopNode(0)
		require.NoError(t, c.start(0))
		require.Len(t, c.list("train/"), 100)
		require.Equal(t, kvd.ChunkStats{Disk: 100}, c.epoch(c.sdk, keys...))

		// If its disk tier is lost, the node fetches the objects from the origin again.
		c.failOrigin(nil)
		c.stopNode(0)
		files, err := filepath.Glob(filepath.Join(c.cfgs[0].DataDir, "cache", "*"))
		require.NoError(t, err)
		for _, f := range files {
			require.NoError(t, os.WriteFile(f, randomValue(int(size)), 0o600))
		}
		require.NoError(t, c.start(0))
		require.Equal(t, kvd.ChunkStats{Origin: 100}, c.epoch(c.sdk, keys...))

		require.NoError(t, c.admin.DropNamespace(c.ctx, "data"))
		eventually(t, "the disk tier is freed", func() bool { return c.nodes[0].cache.Disk.Stats().Entries == 0 })
	})
}

func TestCacheFullTiers(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("big", 5<<20)
		require.Less(t, c.warm(kvd.WarmOptions{}).CachedBytes, int64(5<<20))
		c.epoch(c.sdk, key)
	}, func(cfg *Config) { cfg.ArenaBytes, cfg.DiskCacheBytes = 4<<20, 1 })
}

func TestCacheMembershipChanges(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(100)
		c.sdk = c.at(c.warm(kvd.WarmOptions{}).Revision)
		share := c.dataOnDisk
		require.Equal(t, 100, share(0)+share(1)+share(2), "one copy")

		added := c.grow(c.nodes[0].Address())
		c.cfgs[added].Stores = c.cfgs[0].Stores
		require.NoError(t, c.start(added))
		time.Sleep(2 * time.Second)
		c.failOrigin(origin.ErrUnavailable)
		first := c.epoch(c.sdk, keys...)
		require.Zero(t, first.Origin, "the previous owners serve the new node's share")
		fetched := first.Peer
		c.restoreOrigin() // and the writes finish
		require.EqualValues(t, share(added), fetched)
		require.InDelta(t, 30, fetched, 29)

		// Stop a node while it is fetching objects from the origin.
		lost := share(1)
		fresh := c.create("fresh")
		c.onOrigin(func(string) error { time.Sleep(2 * time.Second); return nil })
		var wg sync.WaitGroup
		wg.Go(func() { c.epoch(fresh, keys...) })
		time.Sleep(2500 * time.Millisecond)
		c.stopNode(1)
		wg.Wait()
		require.LessOrEqual(t, c.epoch(c.sdk, keys...).Origin, uint64(lost))
		require.Zero(t, c.epoch(c.sdk, keys...).Origin)
	})
}

// Recovery changes the cluster ID, which must not invalidate the revisions that it salvages.
func TestCacheAfterRecover(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(3)
		c.warm(kvd.WarmOptions{})
		_, err := c.sdk.Tag(c.ctx, "kept", "")
		require.NoError(t, err)
		c.stop()
		old := c.cfgs[0].DataDir
		c.cfgs[0].DataDir = t.TempDir()
		_, err = Recover(c.ctx, []string{old}, c.cfgs[0].DataDir)
		require.NoError(t, err)
		c.mustStart(0)
		c.cfg.Endpoints = []string{c.nodes[0].Address()}
		c.epoch(c.at("kept"), keys...)
	})
}
