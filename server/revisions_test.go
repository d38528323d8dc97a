package server

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

// listing lists a prefix in the origin, and returns the revision.
func (c *cacheFixture) listing(prefix string) *core.Listing {
	c.t.Helper()
	listing, err := c.sdk.Listing(c.ctx, []byte(prefix))
	require.NoError(c.t, err)
	return listing
}

// snapshot returns a view of a new listing of a prefix.
func (c *cacheFixture) snapshot(prefix string) *core.Client {
	c.t.Helper()
	view, err := c.sdk.At(c.ctx, "", core.ForPrefix([]byte(prefix)))
	require.NoError(c.t, err)
	return view
}

// pinned returns the items of a new listing of a prefix, with their handles.
func (c *cacheFixture) pinned(prefix string) (items []kvd.Item) {
	c.t.Helper()
	for it, err := range c.snapshot(prefix).List(c.ctx, []byte(prefix), core.KeysOnly()) {
		require.NoError(c.t, err)
		items = append(items, it)
	}
	return items
}

func (c *cacheFixture) at(revision string, opts ...core.ReadOption) *core.Client {
	c.t.Helper()
	view, err := c.dial("data").At(c.ctx, revision, opts...)
	require.NoError(c.t, err)
	return view
}

// current returns the ID of the revision that a client gets for a prefix if it names none.
func (c *cacheFixture) current(cl *core.Client, prefix string) string {
	c.t.Helper()
	view, err := cl.At(c.ctx, "", core.ForPrefix([]byte(prefix)))
	require.NoError(c.t, err)
	return view.Revision()
}

func (c *cacheFixture) remove(key string) {
	require.NoError(c.t, os.RemoveAll(filepath.Join(c.dir, key)))
}

func (c *cacheFixture) revisionIDs() (ids []string) {
	revisions, err := c.sdk.Revisions(c.ctx)
	require.NoError(c.t, err)
	for _, r := range revisions {
		ids = append(ids, r.ID)
	}
	return ids
}

func (c *cacheFixture) indexKeys() (keys [][]byte) {
	for _, n := range c.nodes {
		ids, err := n.store.KV.LedIndexes(n.cluster.Namespaces.ByName("data").GetId())
		require.NoError(c.t, err)
		for _, id := range ids {
			keys = append(keys, layout.IndexKey(c.namespaceID(), id))
		}
	}
	return keys
}

// evict empties the nodes' caches, of indexes too.
func (c *cacheFixture) evict() {
	_, err := c.admin.Evict(c.ctx, c.sdk.Namespace(), admin.EvictOptions{})
	require.NoError(c.t, err)
}

func (c *cacheFixture) damageIndex() {
	c.evict()
	_, err := kvdv1.NewKVClient(c.conns[0]).Put(c.ctx, &kvdv1.PutRequest{
		NamespaceId: c.nodes[0].cluster.Namespaces.ByName("data").GetId(), Key: c.indexKeys()[0], Value: []byte("garbage"),
	})
	require.NoError(c.t, err)
}

// pauseOrigin delays the next response of the origin, until resume is called.
func (c *cacheFixture) pauseOrigin() (paused <-chan struct{}, resume func()) {
	reached := make(chan struct{})
	resumed := make(chan struct{})
	c.onOrigin(func(string) error {
		c.failOrigin(nil)
		close(reached)
		<-resumed
		return nil
	})
	return reached, func() { close(resumed) }
}

func namesIn(t *testing.T, c *core.Client, prefix string) (string, error) {
	var names []string
	for it, err := range c.List(t.Context(), []byte(prefix), core.KeysOnly()) {
		if err != nil {
			return "", err
		}
		names = append(names, string(it.Key))
	}
	return strings.Join(names, " "), nil
}

func requireNames(t *testing.T, c *core.Client, prefix, want string) {
	t.Helper()
	got, err := namesIn(t, c, prefix)
	require.NoError(t, err)
	require.Equal(t, want, got)
}

func TestRevisionsAndTags(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys := [][]byte{c.write("t/cached", 1), c.write("t/changed", 2), c.write("t/same", 3)}
		c.write("t/removed", 4)
		_, err := c.sdk.At(c.ctx, "", core.ForPrefix([]byte("empty/")))
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		first := c.listing("t/").Revision()
		id, err := c.sdk.Tag(c.ctx, "run-1", first)
		require.NoError(t, err)
		require.Equal(t, first, id)
		c.epoch(c.sdk, keys[0], keys[2])

		c.write("t/added", 5)
		c.write("t/cached", 6)
		c.write("t/changed", 7)
		c.remove("t/removed")
		results := c.at(first).GetMany(c.ctx, core.Items(keys...), nil)
		require.Equal(t, randomValue(1), results[0].Value.Data)
		require.ErrorIs(t, results[1].Err, kvd.ErrChanged, "a read never moves on to a newer version")
		require.Equal(t, []string{first}, c.revisionIDs())

		second := c.snapshot("t/")
		require.Equal(t, kvd.ChunkStats{Memory: 1, Origin: 2}, c.epoch(second, keys...), "unchanged objects stay cached")
		require.Equal(t, second.Revision(), c.listing("t/").Revision())
		require.Len(t, c.indexKeys(), 2, "an unchanged listing stores nothing")
		require.Equal(t, []string{second.Revision(), first}, c.revisionIDs())

		old := c.at("run-1")
		require.Equal(t, first, old.Revision())
		requireNames(t, old, "t/", "t/cached t/changed t/removed t/same")
		results = old.GetMany(c.ctx, core.Items(keys[0], keys[1], []byte("t/added"), []byte("other")), nil)
		require.Equal(t, randomValue(1), results[0].Value.Data)
		require.ErrorIs(t, results[1].Err, kvd.ErrChanged)
		require.ErrorIs(t, results[2].Err, kvd.ErrNotFound)
		require.ErrorIs(t, results[3].Err, kvd.ErrNotListed)
		require.NotErrorIs(t, results[3].Err, kvd.ErrNotFound, "a program would skip it")
		_, err = old.Stat(c.ctx, []byte("t"))
		require.ErrorIs(t, err, kvd.ErrNotFound, "the name of a listed directory")
		for _, prefix := range []string{"v/", "t", ""} {
			_, err = namesIn(t, old, prefix)
			require.ErrorIs(t, err, kvd.ErrNotListed, prefix)
		}
		require.NoError(t, old.Close())

		listing, err := old.Listing(c.ctx, []byte("t/"))
		require.NoError(t, err)
		require.Equal(t, []int64{4, 10}, []int64{listing.Len(), listing.Size()})
		items, err := listing.Items(c.ctx, []int64{3, 0})
		require.NoError(t, err)
		results = c.sdk.GetMany(c.ctx, items, nil)
		require.Equal(t, [][]byte{randomValue(3), randomValue(1)}, [][]byte{results[0].Value.Data, results[1].Value.Data})
		position, err := listing.Position(c.ctx, []byte("t/d"))
		require.NoError(t, err)
		require.EqualValues(t, 2, position)
		_, err = listing.Items(c.ctx, []int64{4})
		require.ErrorIs(t, err, kvd.ErrInvalid)

		var changes []string
		for change, err := range c.sdk.Diff(c.ctx, "run-1", "", nil) {
			require.NoError(t, err)
			changes = append(changes, fmt.Sprintf("%s %t %t", change.Key, change.Old != nil, change.New != nil))
		}
		require.Equal(t,
			[]string{"t/added false true", "t/cached true true", "t/changed true true", "t/removed true false"}, changes)

		_, err = c.sdk.Tag(c.ctx, "run-1", "")
		require.ErrorIs(t, err, kvd.ErrAlreadyExists)
		for _, name := range []string{"", "a b", "-a", "\xff", first, strings.Repeat("a", 65)} {
			_, err = c.sdk.Tag(c.ctx, name, "")
			require.ErrorIs(t, err, kvd.ErrInvalidTag, name)
		}
		require.NoError(t, c.sdk.DeleteTag(c.ctx, "run-1"))
		require.ErrorIs(t, c.sdk.DeleteTag(c.ctx, "run-1"), kvd.ErrUnknownRevision)
		_, err = c.sdk.At(c.ctx, "run-1")
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
	})
}

func TestRevisionIDDependsOnlyOnTheOrigin(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.write("t/a/1", 1)
		c.write("t/b/1", 2)
		before := c.listing("t/").Revision()
		c.write("t/a/2", 3)
		c.listing("t/a/")
		after := c.current(c.sdk, "t/")
		require.NotEqual(t, before, after)
		requireNames(t, c.sdk, "t/", "t/a/1 t/a/2 t/b/1")

		c.evict()
		c.write("v/1", 4)
		c.listing("")
		require.Equal(t, after, c.current(c.sdk, "t/"))
		require.Equal(t, after, c.listing("t/").Revision())
	})
}

func TestRevisionSurvivesMissingMount(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(10)
		listed := c.listing("").Revision()
		away := filepath.Join(t.TempDir(), "train")
		require.NoError(t, os.Rename(filepath.Join(c.dir, "train"), away))
		for _, r := range c.at(listed).GetMany(c.ctx, core.Items(keys...), nil) {
			require.ErrorIs(t, r.Err, kvd.ErrOriginUnavailable)
		}
		short, cancel := context.WithTimeout(c.ctx, 10*time.Second)
		defer cancel()
		_, err := c.sdk.Listing(short, nil)
		require.ErrorIs(t, err, kvd.ErrOriginUnavailable)
		time.Sleep(10 * time.Second)                                       // for the last attempt at the listing to fail
		require.NoError(t, os.Mkdir(filepath.Join(c.dir, "train"), 0o700)) // a mount point inside the origin
		_, err = c.sdk.At(c.ctx, "", core.ForPrefix([]byte("train/")))
		require.ErrorContains(t, err, "has no objects")
		require.Equal(t, []string{listed}, c.revisionIDs())

		require.NoError(t, os.Remove(filepath.Join(c.dir, "train")))
		require.NoError(t, os.Rename(away, filepath.Join(c.dir, "train")))
		c.epoch(c.at(listed), keys...)
	})
}

func TestRevisionSurvivesMissingMountOnOneNode(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(30)
		listed := c.listing("train/").Revision()
		c.stopNode(2)
		c.cfgs[2].Stores = []origin.Store{filesStore(t.TempDir())}
		require.NoError(t, c.start(2))
		time.Sleep(5 * time.Second)
		for i, r := range c.at(listed).GetMany(c.ctx, core.Items(keys...), nil) {
			if r.Err != nil {
				require.ErrorIs(t, r.Err, kvd.ErrOrigin)
			} else {
				require.Equal(t, randomValue(c.sizes[string(keys[i])]), r.Value.Data)
			}
		}
		require.Equal(t, []string{listed}, c.revisionIDs())
		require.Len(t, c.list("train/"), len(keys))
	})
}

func TestJobOutlivesClientAndNode(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		c.writeSamples(2000)
		c.onOrigin(func(string) error { time.Sleep(5 * time.Millisecond); return nil })
		ctx, cancel := context.WithTimeout(c.ctx, 8*time.Second)
		defer cancel()
		_, err := c.sdk.Listing(ctx, []byte("train/"))
		require.ErrorIs(t, err, context.DeadlineExceeded)
		running, err := c.sdk.Jobs(c.ctx)
		require.NoError(t, err)
		j := running[0]
		require.EqualValues(t, 1000, j.Objects, "progress")
		require.Empty(t, c.revisionIDs())
		c.stopNode(slices.IndexFunc(c.nodes, func(n *Node) bool { return n.cluster.Members.NodeID() == j.Node }))

		time.Sleep(40 * time.Second)
		jobs, err := c.sdk.Jobs(c.ctx)
		require.NoError(t, err)
		require.Len(t, jobs, 1)
		require.NotEqual(t, j.Node, jobs[0].Node)
		require.Equal(t, []string{jobs[0].Revision}, c.revisionIDs())
		require.Len(t, c.list("train/"), 2000)
	})
}

func TestJobsShareHeartbeats(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		const jobs, seconds = 50, 5
		resumed := make(chan struct{})
		c.onOrigin(func(string) error { <-resumed; return nil })
		var waiters sync.WaitGroup
		defer waiters.Wait()
		defer close(resumed)
		for i := range jobs {
			key := c.write(fmt.Sprint(i, "/a"), 1)
			waiters.Go(func() { c.listing(string(key)) })
		}
		catalogIndex := func() uint64 {
			req := &kvdv1.GetRequest{NamespaceId: c.namespaceID(), Key: layout.CatalogKey(c.namespaceID())}
			resp, err := c.nodes[0].store.KV.ReadRecord(c.ctx, req)
			require.NoError(t, err)
			return resp.GetVersion()
		}
		time.Sleep(2 * time.Second)
		before := catalogIndex()
		time.Sleep(seconds * time.Second)
		require.InDelta(t, seconds, catalogIndex()-before, 1, "log entries")
	})
}

func TestCanceledJobPublishesNothing(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.write("a", 1)
		paused, resume := c.pauseOrigin()
		var waiter sync.WaitGroup
		waiter.Go(func() {
			_, err := c.sdk.Listing(c.ctx, nil)
			assert.ErrorIs(t, err, context.Canceled)
		})
		<-paused
		jobs, err := c.sdk.Jobs(c.ctx)
		require.NoError(t, err)
		require.NoError(t, c.sdk.CancelJob(c.ctx, jobs[0].ID))
		resume()
		waiter.Wait()
		time.Sleep(time.Second)
		require.Empty(t, c.revisionIDs())
	})
}

// generatedDriver lists 4 directories of 1500 empty objects, in a different order each time.
type generatedDriver struct{ origin.Driver }

func (generatedDriver) List(_ context.Context, q origin.Query) (origin.Page, error) {
	if q.Shallow {
		var page origin.Page
		for i := 3; i >= 0; i-- {
			page.Objects = append(page.Objects, origin.Object{Key: fmt.Sprintf("%d/", i), IsDir: true})
		}
		return page, nil
	}
	var objects []origin.Object
	for _, i := range rand.Perm(6000) {
		if key := fmt.Sprintf("%d/%04d", i%4, i); strings.HasPrefix(key, q.Prefix) {
			objects = append(objects, origin.Object{Key: key, Version: "1"})
		}
	}
	return paginate(objects), nil
}

func paginate(objects []origin.Object) origin.Page {
	if len(objects) <= 1000 {
		return origin.Page{Objects: objects}
	}
	next := func(context.Context) (origin.Page, error) { return paginate(objects[1000:]), nil }
	return origin.Page{Objects: objects[:1000], Next: next}
}

func TestListingIsParallelAndToleratesDisorder(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.driver.Driver = generatedDriver{c.driver.Driver}
		c.onOrigin(func(string) error { time.Sleep(time.Millisecond); return nil })
		start := time.Now()
		first := c.listing("")
		require.Less(t, time.Since(start), 3*time.Second, "in sequence it takes 6 s of virtual time")
		require.EqualValues(t, 6000, first.Len())
		second := c.listing("")
		require.Equal(t, first.Revision(), second.Revision())
		c.sdk = c.at(first.Revision())
		require.Equal(t, "0/ 1/ 2/ 3/", c.names("", core.Delimiter([]byte("/"))))
	})
}

// A reader can name versions that no listing has issued. They must cost the origin no data and
// displace nothing.
func TestForgedVersionsAreNotCached(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("a", 100<<10)
		other := c.create("other")
		c.epoch(other, key)
		genuine, err := layout.DecodeManifest(c.pinned("")[0].Handle)
		require.NoError(t, err)
		time.Sleep(time.Second)
		before := c.nodes[0].cache.Disk.Stats()
		for i := range 100 {
			forged := genuine
			forged.OriginVersion += fmt.Sprint(i)
			forged.ID[0] = byte(i)
			r := c.sdk.GetMany(c.ctx, []kvd.Item{{Key: key, Handle: forged.Encode()}}, nil)[0]
			require.ErrorIs(t, r.Err, kvd.ErrChanged)
		}
		time.Sleep(time.Second)
		require.Equal(t, before.Entries, c.nodes[0].cache.Disk.Stats().Entries)
		require.Zero(t, counted(t, c.nodes[0], "kvd_origin_read_bytes_total", "data"))
		require.Zero(t, c.epoch(other, key).Origin)
	})
}

func TestDirectoriesAreCheap(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		for _, key := range []string{"d/a/1", "d/a/2", "d/b/1", "d/c-1", "d/c-2"} {
			c.write(key, 1)
		}
		check := func() {
			slash := core.Delimiter([]byte("/"))
			require.Equal(t, "d/a/ d/b/ d/c-1 d/c-2", c.names("d/", slash))
			require.Equal(t, "d/b/ d/c-1", c.names("d/", slash, core.StartAfter([]byte("d/a/")), core.Limit(2)))
			require.Equal(t, "d/b/1 d/c-", c.names("d/", core.Delimiter([]byte("-")), core.StartAfter([]byte("d/a/2"))))
		}
		check()
		require.EqualValues(t, 3, c.driver.requests.Load())
		require.Empty(t, c.revisionIDs())
		c.sdk = c.snapshot("d/")
		c.failOrigin(origin.ErrUnavailable)
		check()
	})
}

func TestInvalidNamesAreSkippedAndCounted(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		for _, key := range []string{"d/good", "d/Icon\r", "e/good", "only/\xff"} {
			c.write(key, 1)
		}
		requireSkipped := func(sdk *core.Client, prefix string, count int64, options ...core.ListOption) {
			t.Helper()
			var skipped kvd.Skipped
			for _, err := range sdk.List(c.ctx, []byte(prefix), append(options, core.CountSkipped(&skipped))...) {
				require.NoError(t, err)
			}
			require.Equal(t, count, skipped.Count)
			require.Equal(t, count > 0, skipped.Example != "")
		}
		slash := core.Delimiter([]byte("/"))
		cached := c.sdk.CacheListings(time.Hour)
		requireSkipped(cached, "d/", 1, slash)
		requireSkipped(cached, "d/", 1, slash)
		requireSkipped(c.sdk, "d/", 1, core.Limit(10))
		requireSkipped(c.sdk, "only/", 1)
		j := c.warm(kvd.WarmOptions{})
		require.EqualValues(t, 2, j.Skipped)
		require.Contains(t, j.SkippedExample, "Icon")

		// Each prefix of each revision knows its own names.
		require.NoError(t, os.Remove(filepath.Join(c.dir, "d/Icon\r")))
		require.NotEqual(t, j.Revision, c.listing("").Revision())
		requireSkipped(c.sdk, "d/", 0)
		old := c.at(j.Revision)
		requireSkipped(old, "", 0, slash)
		requireSkipped(old, "d/", 1, slash)
		for prefix, count := range map[string]int64{"": 2, "d/": 1, "d/I": 1, "d/g": 0, "e/": 0, "only/": 1} {
			requireSkipped(old, prefix, count)
			listing, err := old.Listing(c.ctx, []byte(prefix))
			require.NoError(t, err)
			skipped, err := listing.Skipped(c.ctx)
			require.NoError(t, err)
			require.Equal(t, count, skipped.Count, prefix)
		}
	})
}

func TestWarmUpsDoNotPreventListings(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.write("v/a", 1)
		c.write("v/b", 1000)
		view := c.snapshot("v/")
		resumed := make(chan struct{})
		defer close(resumed)
		c.onOrigin(func(string) error { <-resumed; return nil })
		for i := range int64(70) {
			ctx, cancel := context.WithTimeout(c.ctx, 100*time.Millisecond)
			_, err := view.Warm(ctx, []byte("v/"), kvd.WarmOptions{BytesPerSecond: i + 1})
			cancel()
			require.Error(t, err)
		}
		ctx, cancel := context.WithTimeout(c.ctx, 5*time.Second)
		defer cancel()
		c.failOrigin(nil)
		c.write("other/a", 1)
		_, err := c.sdk.Listing(ctx, []byte("other/"))
		require.NoError(t, err)
		_, err = c.sdk.Listing(ctx, []byte("v/"))
		require.NoError(t, err)
	})
}

func TestSecondNodeIsAskedBeforeErrChanged(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		c.write("key", 1)
		items := c.pinned("")
		c.onOrigin(func(string) error { c.failOrigin(nil); return origin.ErrChanged })
		require.NoError(t, c.sdk.GetMany(c.ctx, items, nil)[0].Err)
	})
}

func TestWarmContinuesPastFailures(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		const size = 2*layout.ChunkSize + 1
		keys := [][]byte{c.write("a", size), c.write("b", size), c.write("c", size)}
		require.Zero(t, c.warm(kvd.WarmOptions{MeasureOnly: true}).CachedBytes)
		c.sdk = c.snapshot("")
		c.remove("a")
		j, err := c.sdk.Warm(c.ctx, nil, kvd.WarmOptions{})
		require.ErrorIs(t, err, kvd.ErrChanged)
		require.Equal(t, []int64{2, 1, 2 * size, 3 * size}, []int64{j.Objects, j.Failed, j.CachedBytes, j.TotalBytes})
		require.Zero(t, c.epoch(c.sdk, keys[1:]...).Origin)
	})
}

func TestDamagedIndexIsRepairedByAListing(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("t/a", 1)
		id := c.listing("t/").Revision()
		c.damageIndex()
		view := c.at(id)
		_, err := view.Get(c.ctx, key)
		require.ErrorIs(t, err, kvd.ErrDamagedIndex)
		_, err = namesIn(t, view, "t/")
		require.ErrorIs(t, err, kvd.ErrDamagedIndex)

		require.Equal(t, id, c.listing("t/").Revision())
		c.epoch(view, key)
		time.Sleep(65 * time.Second)
		require.Len(t, c.indexKeys(), 1, "the replaced index is deleted")
		c.epoch(c.at(id), key)
	})
}

func TestDamagedIndexCanBeEvicted(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("t/a/1", 1)
		c.listing("t/")
		c.damageIndex()
		c.epoch(c.sdk, key)
		c.evict()
		require.Equal(t, kvd.ChunkStats{Origin: 1}, c.epoch(c.sdk, key))
	})
}

// aheadClock is the system's clock plus an offset.
type aheadClock struct {
	clock.Clock
	offset atomic.Int64
}

func (c *aheadClock) Now() time.Time { return c.Clock.Now().Add(time.Duration(c.offset.Load())) }

func TestUnusedRevisionIsCollected(t *testing.T) {
	calendar := &aheadClock{Clock: clock.System}
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("t/kept", 1)
		var ids []string
		for i := range 4 {
			c.write("t/changing", i+1)
			ids = append(ids, c.listing("t/").Revision())
		}
		unused, tagged, leased, unchanged := ids[0], ids[1], ids[2], ids[3]
		_, err := c.sdk.Tag(c.ctx, "run-1", tagged)
		require.NoError(t, err)
		idle := c.at(unused)
		idleUnchanged := c.at(unchanged)
		c.evict()
		time.Sleep(time.Second)

		calendar.offset.Store(int64(catalog.LeaseDuration + catalog.Retention - time.Hour))
		c.at(leased)
		time.Sleep(2 * time.Second)
		require.Len(t, c.revisionIDs(), 4)
		calendar.offset.Add(int64(2 * time.Hour))
		time.Sleep(65 * time.Second)
		require.Equal(t, []string{leased, tagged}, c.revisionIDs())
		require.Len(t, c.indexKeys(), 2)

		_, err = c.dial("data").At(c.ctx, unused)
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		_, err = idle.Get(c.ctx, key)
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		_, err = c.sdk.Tag(c.ctx, "late", unused)
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		c.epoch(c.at("run-1"), key)
		c.epoch(c.at(leased), key)
		c.epoch(idleUnchanged, key) // which lists the origin again
	}, func(cfg *Config) { cfg.Clock = calendar })
}

func TestRanksShareARevisionOfAChangingDataset(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(10)
		first, err := c.sdk.Listing(c.ctx, []byte("train/"))
		require.NoError(t, err)
		c.write("train/0000-added", 1) // shifts every later position
		c.listing("train/")
		second, err := c.at(first.Revision()).Listing(c.ctx, []byte("train/"))
		require.NoError(t, err)
		require.Equal(t, first.Digest(), second.Digest())
		ranks := []*core.Listing{first, second}
		for position, key := range keys {
			items, err := ranks[position%2].Items(c.ctx, []int64{int64(position)})
			require.NoError(t, err)
			require.Equal(t, key, items[0].Key)
		}
		alone, err := c.sdk.Listing(c.ctx, []byte("train/"))
		require.NoError(t, err)
		require.NotEqual(t, first.Digest(), alone.Digest())
	})
}

func TestListingsOfAChildDoNotDelayAListing(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.writeSamples(100)
		c.onOrigin(func(string) error { time.Sleep(100 * time.Millisecond); return nil })
		var parent sync.WaitGroup
		parent.Go(func() { c.listing("train/") })
		const children = 3
		for i := range children {
			time.Sleep(2500 * time.Millisecond)
			c.write("train/child/1", i+1)
			c.listing("train/child/")
		}
		parent.Wait()
		require.EqualValues(t, 1+children, c.driver.requests.Load())
		require.Len(t, c.list("train/"), 101)
		c.epoch(c.sdk, []byte("train/child/1"))
	})
}

func TestNewJobSeesWhatTheBucketHas(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		u.names(u.mustOpen(""))
		mustAt(t, u.mustOpen(""), "")
		for added := range 3 {
			job, err := u.job("data/train", false, admin.Grant{Namespace: u.url("data"), Read: true})
			require.NoError(t, err)
			listing, err := job.Listing(u.ctx, nil)
			require.NoError(t, err)
			require.EqualValues(t, 1+added, listing.Len())
			require.Equal(t, 1+added, u.count("data/train"))

			require.NoError(t, os.WriteFile(fmt.Sprint(u.root, "/data/train/", added), []byte("sample"), 0o600))
			warmed, err := job.Warm(u.ctx, nil, kvd.WarmOptions{})
			require.NoError(t, err)
			require.EqualValues(t, 2+added, warmed.Objects)
		}
	})
}

// flatDriver has objects of one byte in one directory.
type flatDriver struct {
	origin.Driver
	objects []origin.Object
}

func (d flatDriver) List(context.Context, origin.Query) (origin.Page, error) {
	time.Sleep(2 * time.Second)
	return paginate(slices.Clone(d.objects)), nil
}

func (flatDriver) Read(_ context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	return origin.Object{Key: r.Key, Size: 1, Version: "1"}, io.NopCloser(strings.NewReader("x")), nil
}

func TestRanksShareListings(t *testing.T) { testRanksShareListings(t, 8, 500) }

func TestManyRanksShareListings(t *testing.T) {
	testutil.Slow(t)
	testRanksShareListings(t, 64, 100_000)
}

// testRanksShareListings counts the requests to the origin while ranks open and read a cached dataset.
func testRanksShareListings(t *testing.T, ranks, files int) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		d := flatDriver{Driver: c.driver.Driver}
		shares := make([][][]byte, ranks)
		for i := range files {
			key := fmt.Sprintf("%06d", i)
			d.objects = append(d.objects, origin.Object{Key: key, Size: 1, Version: "1"})
			shares[i%ranks] = append(shares[i%ranks], []byte(key))
		}
		c.driver.Driver = d
		warmed := c.warm(kvd.WarmOptions{})
		require.EqualValues(t, files, warmed.CachedBytes)
		requestsOfAJob := func(revision string) int64 {
			c.driver.requests.Store(0)
			var job sync.WaitGroup
			for _, keys := range shares {
				rank := c.dial("data")
				job.Go(func() {
					time.Sleep(rand.N(time.Second))
					view, err := rank.At(c.ctx, revision)
					if !assert.NoError(t, err) {
						return
					}
					assert.Equal(t, warmed.Revision, view.Revision())
					for _, r := range view.GetMany(c.ctx, core.Items(keys...), nil) {
						assert.NoError(t, r.Err)
					}
				})
			}
			job.Wait()
			return c.driver.requests.Load()
		}
		c.onOrigin(func(op string) error {
			assert.Equal(t, "list", op)
			return nil
		})
		require.EqualValues(t, 2, requestsOfAJob(""), "the first rank's listing, and one for all others")
		require.Zero(t, requestsOfAJob(warmed.Revision))
		require.Len(t, c.indexKeys(), 1)
	}, func(cfg *Config) { cfg.DiskCacheBytes = 1 << 30 })
}

func TestListingSaysWhatItWaitsFor(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.driver.Driver = generatedDriver{c.driver.Driver}
		log := c.captureLog()
		c.sdk = c.dial("data")
		c.onOrigin(func(string) error { time.Sleep(30 * time.Millisecond); return nil })
		stored := c.listing("").Revision()
		require.NotZero(t, log.count("kvctl tag"))

		c.failOrigin(origin.ErrUnavailable)
		_, err := c.sdk.At(c.ctx, "")
		require.ErrorIs(t, err, kvd.ErrOriginUnavailable)
		require.ErrorContains(t, err, stored)
		require.NotZero(t, log.count(stored))

		ctx, cancel := context.WithTimeout(c.ctx, time.Hour)
		defer cancel()
		time.AfterFunc(time.Minute, func() { c.failOrigin(nil) })
		_, err = c.sdk.At(ctx, "")
		require.NoError(t, err)
	})
}

func TestCommitIsListedOnce(t *testing.T) {
	url := "hf://org/name@" + strings.Repeat("a", 40) + "/"
	var driver origin.Driver
	hub := origin.Store{URL: url, Open: func(string) (origin.Driver, error) { return driver, nil }}
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		driver = c.driver
		keys, _ := c.writeSamples(3)
		c.epoch(c.dial(url), keys...)
		time.Sleep(5 * time.Second) // for the listing and the disk tier

		c.failOrigin(origin.ErrUnavailable)
		c.stopNode(0)
		c.mustStart(0)
		c.driver.requests.Store(0)
		job := c.dial(url)
		c.epoch(job, keys...)
		requireNames(t, job, "", "train/0000 train/0001 train/0002")
		c.epoch(mustAt(t, job, "", core.ForPrefix([]byte("train/"))), keys...)
		require.Zero(t, c.driver.requests.Load())
	}, func(cfg *Config) { cfg.Stores = append(cfg.Stores, hub) })
}
