package cache_test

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
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// currentView returns the ID of the revision that a client gets for a prefix if it names none.
func currentView(c *servertest.CacheFixture, cl *core.Client, prefix string) string {
	c.T.Helper()
	view, err := cl.At(c.Ctx, "", core.ForPrefix([]byte(prefix)))
	require.NoError(c.T, err)
	return view.Revision()
}

func removeFile(c *servertest.CacheFixture, key string) {
	require.NoError(c.T, os.RemoveAll(filepath.Join(c.Dir, key)))
}

func revisionIDs(c *servertest.CacheFixture) (ids []string) {
	revisions, err := c.Client.Revisions(c.Ctx)
	require.NoError(c.T, err)
	for _, r := range revisions {
		ids = append(ids, r.ID)
	}
	return ids
}

func indexKeys(c *servertest.CacheFixture) (keys [][]byte) {
	for _, n := range c.Nodes {
		ids, err := n.Store.KV.LedIndexes(n.Cluster.Namespaces.ByName("data").GetId())
		require.NoError(c.T, err)
		for _, id := range ids {
			keys = append(keys, layout.IndexKey(c.NamespaceID(), id))
		}
	}
	return keys
}

// evictKeys empties the nodes' caches, of indexes too.
func evictAll(c *servertest.CacheFixture) {
	_, err := c.Admin.Evict(c.Ctx, c.Client.Namespace(), admin.EvictOptions{})
	require.NoError(c.T, err)
}

func damageIndex(c *servertest.CacheFixture) {
	evictAll(c)
	_, err := kvdv1.NewKVClient(c.Conns[0]).Put(c.Ctx, &kvdv1.PutRequest{
		NamespaceId: c.Nodes[0].Cluster.Namespaces.ByName("data").GetId(), Key: indexKeys(c)[0], Value: []byte("garbage"),
	})
	require.NoError(c.T, err)
}

// pauseOrigin delays the next response of the origin, until resume is called.
func pauseOrigin(c *servertest.CacheFixture) (paused <-chan struct{}, resume func()) {
	reached := make(chan struct{})
	resumed := make(chan struct{})
	c.OnOrigin(func(string) error {
		failOrigin(c, nil)
		close(reached)
		<-resumed
		return nil
	})
	return reached, func() { close(resumed) }
}

func TestRevisionsAndTags(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		keys := [][]byte{c.WriteFile("t/cached", 1), c.WriteFile("t/changed", 2), c.WriteFile("t/same", 3)}
		c.WriteFile("t/removed", 4)
		_, err := c.Client.At(c.Ctx, "", core.ForPrefix([]byte("empty/")))
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		first := c.Listing("t/").Revision()
		id, err := c.Client.Tag(c.Ctx, "run-1", first)
		require.NoError(t, err)
		require.Equal(t, first, id)
		c.Epoch(c.Client, keys[0], keys[2])

		c.WriteFile("t/added", 5)
		c.WriteFile("t/cached", 6)
		c.WriteFile("t/changed", 7)
		removeFile(c, "t/removed")
		results := c.At(first).GetMany(c.Ctx, core.Items(keys...), nil)
		require.Equal(t, servertest.RandomValue(1), results[0].Value.Data)
		require.ErrorIs(t, results[1].Err, kvd.ErrChanged, "a read never moves on to a newer version")
		require.Equal(t, []string{first}, revisionIDs(c))

		second := c.Snapshot("t/")
		require.Equal(t, kvd.ChunkStats{Memory: 1, Origin: 2}, c.Epoch(second, keys...), "unchanged objects stay cached")
		require.Equal(t, second.Revision(), c.Listing("t/").Revision())
		require.Len(t, indexKeys(c), 2, "an unchanged listing stores nothing")
		require.Equal(t, []string{second.Revision(), first}, revisionIDs(c))

		old := c.At("run-1")
		require.Equal(t, first, old.Revision())
		servertest.RequireNames(t, old, "t/", "t/cached t/changed t/removed t/same")
		results = old.GetMany(c.Ctx, core.Items(keys[0], keys[1], []byte("t/added"), []byte("other")), nil)
		require.Equal(t, servertest.RandomValue(1), results[0].Value.Data)
		require.ErrorIs(t, results[1].Err, kvd.ErrChanged)
		require.ErrorIs(t, results[2].Err, kvd.ErrNotFound)
		require.ErrorIs(t, results[3].Err, kvd.ErrNotListed)
		require.NotErrorIs(t, results[3].Err, kvd.ErrNotFound, "a program would skip it")
		_, err = old.Stat(c.Ctx, []byte("t"))
		require.ErrorIs(t, err, kvd.ErrNotFound, "the name of a listed directory")
		for _, prefix := range []string{"v/", "t", ""} {
			_, err = servertest.NamesIn(t, old, prefix)
			require.ErrorIs(t, err, kvd.ErrNotListed, prefix)
		}
		require.NoError(t, old.Close())

		listing, err := old.Listing(c.Ctx, []byte("t/"))
		require.NoError(t, err)
		require.Equal(t, []int64{4, 10}, []int64{listing.Len(), listing.Size()})
		items, err := listing.Items(c.Ctx, []int64{3, 0})
		require.NoError(t, err)
		results = c.Client.GetMany(c.Ctx, items, nil)
		require.Equal(t, [][]byte{servertest.RandomValue(3), servertest.RandomValue(1)},
			[][]byte{results[0].Value.Data, results[1].Value.Data})
		position, err := listing.Position(c.Ctx, []byte("t/d"))
		require.NoError(t, err)
		require.EqualValues(t, 2, position)
		_, err = listing.Items(c.Ctx, []int64{4})
		require.ErrorIs(t, err, kvd.ErrInvalid)

		var changes []string
		for change, err := range c.Client.Diff(c.Ctx, "run-1", "", nil) {
			require.NoError(t, err)
			changes = append(changes, fmt.Sprintf("%s %t %t", change.Key, change.Old != nil, change.New != nil))
		}
		require.Equal(t,
			[]string{"t/added false true", "t/cached true true", "t/changed true true", "t/removed true false"}, changes)

		_, err = c.Client.Tag(c.Ctx, "run-1", "")
		require.ErrorIs(t, err, kvd.ErrAlreadyExists)
		for _, name := range []string{"", "a b", "-a", "\xff", first, strings.Repeat("a", 65)} {
			_, err = c.Client.Tag(c.Ctx, name, "")
			require.ErrorIs(t, err, kvd.ErrInvalidTag, name)
		}
		require.NoError(t, c.Client.DeleteTag(c.Ctx, "run-1"))
		require.ErrorIs(t, c.Client.DeleteTag(c.Ctx, "run-1"), kvd.ErrUnknownRevision)
		_, err = c.Client.At(c.Ctx, "run-1")
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
	})
}

func TestRevisionIDDependsOnlyOnTheOrigin(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("t/a/1", 1)
		c.WriteFile("t/b/1", 2)
		before := c.Listing("t/").Revision()
		c.WriteFile("t/a/2", 3)
		c.Listing("t/a/")
		after := currentView(c, c.Client, "t/")
		require.NotEqual(t, before, after)
		servertest.RequireNames(t, c.Client, "t/", "t/a/1 t/a/2 t/b/1")

		evictAll(c)
		c.WriteFile("v/1", 4)
		c.Listing("")
		require.Equal(t, after, currentView(c, c.Client, "t/"))
		require.Equal(t, after, c.Listing("t/").Revision())
	})
}

func TestRevisionSurvivesMissingMount(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(10)
		listed := c.Listing("").Revision()
		away := filepath.Join(t.TempDir(), "train")
		require.NoError(t, os.Rename(filepath.Join(c.Dir, "train"), away))
		for _, r := range c.At(listed).GetMany(c.Ctx, core.Items(keys...), nil) {
			require.ErrorIs(t, r.Err, kvd.ErrOriginUnavailable)
		}
		short, cancel := context.WithTimeout(c.Ctx, 10*time.Second)
		defer cancel()
		_, err := c.Client.Listing(short, nil)
		require.ErrorIs(t, err, kvd.ErrOriginUnavailable)
		time.Sleep(10 * time.Second)                                       // for the last attempt at the listing to fail
		require.NoError(t, os.Mkdir(filepath.Join(c.Dir, "train"), 0o700)) // a mount point inside the origin
		_, err = c.Client.At(c.Ctx, "", core.ForPrefix([]byte("train/")))
		require.ErrorContains(t, err, "has no objects")
		require.Equal(t, []string{listed}, revisionIDs(c))

		require.NoError(t, os.Remove(filepath.Join(c.Dir, "train")))
		require.NoError(t, os.Rename(away, filepath.Join(c.Dir, "train")))
		c.Epoch(c.At(listed), keys...)
	})
}

func TestRevisionSurvivesMissingMountOnOneNode(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(30)
		listed := c.Listing("train/").Revision()
		c.StopNode(2)
		c.Configs[2].Stores = []origin.Store{servertest.FilesStore(t.TempDir())}
		require.NoError(t, c.StartNode(2))
		time.Sleep(5 * time.Second)
		for i, r := range c.At(listed).GetMany(c.Ctx, core.Items(keys...), nil) {
			if r.Err != nil {
				require.ErrorIs(t, r.Err, kvd.ErrOrigin)
			} else {
				require.Equal(t, servertest.RandomValue(c.Sizes[string(keys[i])]), r.Value.Data)
			}
		}
		require.Equal(t, []string{listed}, revisionIDs(c))
		require.Len(t, c.List("train/"), len(keys))
	})
}

func TestJobOutlivesClientAndNode(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteSamples(2000)
		c.OnOrigin(func(string) error { time.Sleep(5 * time.Millisecond); return nil })
		ctx, cancel := context.WithTimeout(c.Ctx, 8*time.Second)
		defer cancel()
		_, err := c.Client.Listing(ctx, []byte("train/"))
		require.ErrorIs(t, err, context.DeadlineExceeded)
		running, err := c.Client.Jobs(c.Ctx)
		require.NoError(t, err)
		j := running[0]
		require.EqualValues(t, 1000, j.Objects, "progress")
		require.Empty(t, revisionIDs(c))
		c.StopNode(slices.IndexFunc(c.Nodes, func(n *servertest.Node) bool { return n.Cluster.Members.NodeID() == j.Node }))

		time.Sleep(40 * time.Second)
		jobs, err := c.Client.Jobs(c.Ctx)
		require.NoError(t, err)
		require.Len(t, jobs, 1)
		require.NotEqual(t, j.Node, jobs[0].Node)
		require.Equal(t, []string{jobs[0].Revision}, revisionIDs(c))
		require.Len(t, c.List("train/"), 2000)
	})
}

func TestJobsShareHeartbeats(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		const jobs, seconds = 50, 5
		resumed := make(chan struct{})
		c.OnOrigin(func(string) error { <-resumed; return nil })
		var waiters sync.WaitGroup
		defer waiters.Wait()
		defer close(resumed)
		for i := range jobs {
			key := c.WriteFile(fmt.Sprint(i, "/a"), 1)
			waiters.Go(func() { c.Listing(string(key)) })
		}
		catalogIndex := func() uint64 {
			req := &kvdv1.GetRequest{NamespaceId: c.NamespaceID(), Key: layout.CatalogKey(c.NamespaceID())}
			resp, err := c.Nodes[0].Store.KV.ReadRecord(c.Ctx, req)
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
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("a", 1)
		paused, resume := pauseOrigin(c)
		var waiter sync.WaitGroup
		waiter.Go(func() {
			_, err := c.Client.Listing(c.Ctx, nil)
			assert.ErrorIs(t, err, context.Canceled)
		})
		<-paused
		jobs, err := c.Client.Jobs(c.Ctx)
		require.NoError(t, err)
		require.NoError(t, c.Client.CancelJob(c.Ctx, jobs[0].ID))
		resume()
		waiter.Wait()
		time.Sleep(time.Second)
		require.Empty(t, revisionIDs(c))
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
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		c.Driver.Driver = generatedDriver{c.Driver.Driver}
		c.OnOrigin(func(string) error { time.Sleep(time.Millisecond); return nil })
		start := time.Now()
		first := c.Listing("")
		require.Less(t, time.Since(start), 3*time.Second, "in sequence it takes 6 s of virtual time")
		require.EqualValues(t, 6000, first.Len())
		second := c.Listing("")
		require.Equal(t, first.Revision(), second.Revision())
		c.Client = c.At(first.Revision())
		require.Equal(t, "0/ 1/ 2/ 3/", c.Names("", core.Delimiter([]byte("/"))))
	})
}

// A reader can name versions that no listing has issued. They must cost the origin no data and
// displace nothing.
func TestForgedVersionsAreNotCached(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("a", 100<<10)
		other := c.CreateCache("other")
		c.Epoch(other, key)
		genuine, err := layout.DecodeManifest(c.Pinned("")[0].Handle)
		require.NoError(t, err)
		time.Sleep(time.Second)
		before := c.Nodes[0].Cache.Disk.Stats()
		for i := range 100 {
			forged := genuine
			forged.OriginVersion += fmt.Sprint(i)
			forged.ID[0] = byte(i)
			r := c.Client.GetMany(c.Ctx, []kvd.Item{{Key: key, Handle: forged.Encode()}}, nil)[0]
			require.ErrorIs(t, r.Err, kvd.ErrChanged)
		}
		time.Sleep(time.Second)
		require.Equal(t, before.Entries, c.Nodes[0].Cache.Disk.Stats().Entries)
		require.Zero(t, servertest.Metric(t, c.Nodes[0], "kvd_origin_read_bytes_total", "data"))
		require.Zero(t, c.Epoch(other, key).Origin)
	})
}

func TestDirectoriesAreCheap(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		for _, key := range []string{"d/a/1", "d/a/2", "d/b/1", "d/c-1", "d/c-2"} {
			c.WriteFile(key, 1)
		}
		check := func() {
			slash := core.Delimiter([]byte("/"))
			require.Equal(t, "d/a/ d/b/ d/c-1 d/c-2", c.Names("d/", slash))
			require.Equal(t, "d/b/ d/c-1", c.Names("d/", slash, core.StartAfter([]byte("d/a/")), core.Limit(2)))
			require.Equal(t, "d/b/1 d/c-", c.Names("d/", core.Delimiter([]byte("-")), core.StartAfter([]byte("d/a/2"))))
		}
		check()
		require.EqualValues(t, 3, c.Driver.Requests.Load())
		require.Empty(t, revisionIDs(c))
		c.Client = c.Snapshot("d/")
		failOrigin(c, origin.ErrUnavailable)
		check()
	})
}

func TestInvalidNamesAreSkippedAndCounted(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		for _, key := range []string{"d/good", "d/Icon\r", "e/good", "only/\xff"} {
			c.WriteFile(key, 1)
		}
		requireSkipped := func(sdk *core.Client, prefix string, count int64, options ...core.ListOption) {
			t.Helper()
			var skipped kvd.Skipped
			for _, err := range sdk.List(c.Ctx, []byte(prefix), append(options, core.CountSkipped(&skipped))...) {
				require.NoError(t, err)
			}
			require.Equal(t, count, skipped.Count)
			require.Equal(t, count > 0, skipped.Example != "")
		}
		slash := core.Delimiter([]byte("/"))
		cached := c.Client.CacheListings(time.Hour)
		requireSkipped(cached, "d/", 1, slash)
		requireSkipped(cached, "d/", 1, slash)
		requireSkipped(c.Client, "d/", 1, core.Limit(10))
		requireSkipped(c.Client, "only/", 1)
		j := c.Warm(kvd.WarmOptions{})
		require.EqualValues(t, 2, j.Skipped)
		require.Contains(t, j.SkippedExample, "Icon")

		// Each prefix of each revision knows its own names.
		require.NoError(t, os.Remove(filepath.Join(c.Dir, "d/Icon\r")))
		require.NotEqual(t, j.Revision, c.Listing("").Revision())
		requireSkipped(c.Client, "d/", 0)
		old := c.At(j.Revision)
		requireSkipped(old, "", 0, slash)
		requireSkipped(old, "d/", 1, slash)
		for prefix, count := range map[string]int64{"": 2, "d/": 1, "d/I": 1, "d/g": 0, "e/": 0, "only/": 1} {
			requireSkipped(old, prefix, count)
			listing, err := old.Listing(c.Ctx, []byte(prefix))
			require.NoError(t, err)
			skipped, err := listing.Skipped(c.Ctx)
			require.NoError(t, err)
			require.Equal(t, count, skipped.Count, prefix)
		}
	})
}

func TestWarmUpsDoNotPreventListings(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("v/a", 1)
		c.WriteFile("v/b", 1000)
		view := c.Snapshot("v/")
		resumed := make(chan struct{})
		defer close(resumed)
		c.OnOrigin(func(string) error { <-resumed; return nil })
		for i := range int64(70) {
			ctx, cancel := context.WithTimeout(c.Ctx, 100*time.Millisecond)
			_, err := view.Warm(ctx, []byte("v/"), kvd.WarmOptions{BytesPerSecond: i + 1})
			cancel()
			require.Error(t, err)
		}
		ctx, cancel := context.WithTimeout(c.Ctx, 5*time.Second)
		defer cancel()
		failOrigin(c, nil)
		c.WriteFile("other/a", 1)
		_, err := c.Client.Listing(ctx, []byte("other/"))
		require.NoError(t, err)
		_, err = c.Client.Listing(ctx, []byte("v/"))
		require.NoError(t, err)
	})
}

func TestSecondNodeIsAskedBeforeErrChanged(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("key", 1)
		items := c.Pinned("")
		c.OnOrigin(func(string) error { failOrigin(c, nil); return origin.ErrChanged })
		require.NoError(t, c.Client.GetMany(c.Ctx, items, nil)[0].Err)
	})
}

func TestWarmContinuesPastFailures(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		const size = 2*layout.ChunkSize + 1
		keys := [][]byte{c.WriteFile("a", size), c.WriteFile("b", size), c.WriteFile("c", size)}
		require.Zero(t, c.Warm(kvd.WarmOptions{MeasureOnly: true}).CachedBytes)
		c.Client = c.Snapshot("")
		removeFile(c, "a")
		j, err := c.Client.Warm(c.Ctx, nil, kvd.WarmOptions{})
		require.ErrorIs(t, err, kvd.ErrChanged)
		require.Equal(t, []int64{2, 1, 2 * size, 3 * size}, []int64{j.Objects, j.Failed, j.CachedBytes, j.TotalBytes})
		require.Zero(t, c.Epoch(c.Client, keys[1:]...).Origin)
	})
}

func TestDamagedIndexIsRepairedByAListing(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("t/a", 1)
		id := c.Listing("t/").Revision()
		damageIndex(c)
		view := c.At(id)
		_, err := view.Get(c.Ctx, key)
		require.ErrorIs(t, err, kvd.ErrDamagedIndex)
		_, err = servertest.NamesIn(t, view, "t/")
		require.ErrorIs(t, err, kvd.ErrDamagedIndex)

		require.Equal(t, id, c.Listing("t/").Revision())
		c.Epoch(view, key)
		time.Sleep(65 * time.Second)
		require.Len(t, indexKeys(c), 1, "the replaced index is deleted")
		c.Epoch(c.At(id), key)
	})
}

func TestDamagedIndexCanBeEvicted(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("t/a/1", 1)
		c.Listing("t/")
		damageIndex(c)
		c.Epoch(c.Client, key)
		evictAll(c)
		require.Equal(t, kvd.ChunkStats{Origin: 1}, c.Epoch(c.Client, key))
	})
}

func TestUnusedRevisionIsCollected(t *testing.T) {
	calendar := &servertest.SkewedClock{Clock: clock.System}
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("t/kept", 1)
		var ids []string
		for i := range 4 {
			c.WriteFile("t/changing", i+1)
			ids = append(ids, c.Listing("t/").Revision())
		}
		unused, tagged, leased, unchanged := ids[0], ids[1], ids[2], ids[3]
		_, err := c.Client.Tag(c.Ctx, "run-1", tagged)
		require.NoError(t, err)
		idle := c.At(unused)
		idleUnchanged := c.At(unchanged)
		evictAll(c)
		time.Sleep(time.Second)

		calendar.Offset.Store(int64(catalog.LeaseDuration + catalog.Retention - time.Hour))
		c.At(leased)
		time.Sleep(2 * time.Second)
		require.Len(t, revisionIDs(c), 4)
		calendar.Offset.Add(int64(2 * time.Hour))
		time.Sleep(65 * time.Second)
		require.Equal(t, []string{leased, tagged}, revisionIDs(c))
		require.Len(t, indexKeys(c), 2)

		_, err = c.Dial("data").At(c.Ctx, unused)
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		_, err = idle.Get(c.Ctx, key)
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		_, err = c.Client.Tag(c.Ctx, "late", unused)
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		c.Epoch(c.At("run-1"), key)
		c.Epoch(c.At(leased), key)
		c.Epoch(idleUnchanged, key) // which lists the origin again
	}, func(cfg *server.Config) { cfg.Clock = calendar })
}

func TestRanksShareARevisionOfAChangingDataset(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(10)
		first, err := c.Client.Listing(c.Ctx, []byte("train/"))
		require.NoError(t, err)
		c.WriteFile("train/0000-added", 1) // shifts every later position
		c.Listing("train/")
		second, err := c.At(first.Revision()).Listing(c.Ctx, []byte("train/"))
		require.NoError(t, err)
		require.Equal(t, first.Digest(), second.Digest())
		ranks := []*core.Listing{first, second}
		for position, key := range keys {
			items, err := ranks[position%2].Items(c.Ctx, []int64{int64(position)})
			require.NoError(t, err)
			require.Equal(t, key, items[0].Key)
		}
		alone, err := c.Client.Listing(c.Ctx, []byte("train/"))
		require.NoError(t, err)
		require.NotEqual(t, first.Digest(), alone.Digest())
	})
}

func TestListingsOfAChildDoNotDelayAListing(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteSamples(100)
		c.OnOrigin(func(string) error { time.Sleep(100 * time.Millisecond); return nil })
		var parent sync.WaitGroup
		parent.Go(func() { c.Listing("train/") })
		const children = 3
		for i := range children {
			time.Sleep(2500 * time.Millisecond)
			c.WriteFile("train/child/1", i+1)
			c.Listing("train/child/")
		}
		parent.Wait()
		require.EqualValues(t, 1+children, c.Driver.Requests.Load())
		require.Len(t, c.List("train/"), 101)
		c.Epoch(c.Client, []byte("train/child/1"))
	})
}

func TestNewJobSeesWhatTheBucketHas(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		u.Names(u.MustOpen(""))
		servertest.MustAt(t, u.MustOpen(""), "")
		for added := range 3 {
			job, err := u.OpenAs("data/train", false, admin.Grant{Namespace: u.URL("data"), Read: true})
			require.NoError(t, err)
			listing, err := job.Listing(u.Ctx, nil)
			require.NoError(t, err)
			require.EqualValues(t, 1+added, listing.Len())
			require.Equal(t, 1+added, u.Count("data/train"))

			require.NoError(t, os.WriteFile(fmt.Sprint(u.Root, "/data/train/", added), []byte("sample"), 0o600))
			warmed, err := job.Warm(u.Ctx, nil, kvd.WarmOptions{})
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
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		d := flatDriver{Driver: c.Driver.Driver}
		shares := make([][][]byte, ranks)
		for i := range files {
			key := fmt.Sprintf("%06d", i)
			d.objects = append(d.objects, origin.Object{Key: key, Size: 1, Version: "1"})
			shares[i%ranks] = append(shares[i%ranks], []byte(key))
		}
		c.Driver.Driver = d
		warmed := c.Warm(kvd.WarmOptions{})
		require.EqualValues(t, files, warmed.CachedBytes)
		requestsOfAJob := func(revision string) int64 {
			c.Driver.Requests.Store(0)
			var job sync.WaitGroup
			for _, keys := range shares {
				rank := c.Dial("data")
				job.Go(func() {
					time.Sleep(rand.N(time.Second))
					view, err := rank.At(c.Ctx, revision)
					if !assert.NoError(t, err) {
						return
					}
					assert.Equal(t, warmed.Revision, view.Revision())
					for _, r := range view.GetMany(c.Ctx, core.Items(keys...), nil) {
						assert.NoError(t, r.Err)
					}
				})
			}
			job.Wait()
			return c.Driver.Requests.Load()
		}
		c.OnOrigin(func(op string) error {
			assert.Equal(t, "list", op)
			return nil
		})
		require.EqualValues(t, 2, requestsOfAJob(""), "the first rank's listing, and one for all others")
		require.Zero(t, requestsOfAJob(warmed.Revision))
		require.Len(t, indexKeys(c), 1)
	}, func(cfg *server.Config) { cfg.DiskCacheBytes = 1 << 30 })
}

func TestListingSaysWhatItWaitsFor(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		c.Driver.Driver = generatedDriver{c.Driver.Driver}
		log := captureLog(c)
		c.Client = c.Dial("data")
		c.OnOrigin(func(string) error { time.Sleep(30 * time.Millisecond); return nil })
		stored := c.Listing("").Revision()
		require.NotZero(t, log.Count("kvctl tag"))

		failOrigin(c, origin.ErrUnavailable)
		_, err := c.Client.At(c.Ctx, "")
		require.ErrorIs(t, err, kvd.ErrOriginUnavailable)
		require.ErrorContains(t, err, stored)
		require.NotZero(t, log.Count(stored))

		ctx, cancel := context.WithTimeout(c.Ctx, time.Hour)
		defer cancel()
		time.AfterFunc(time.Minute, func() { failOrigin(c, nil) })
		_, err = c.Client.At(ctx, "")
		require.NoError(t, err)
	})
}

func TestCommitIsListedOnce(t *testing.T) {
	url := "hf://org/name@" + strings.Repeat("a", 40) + "/"
	var driver origin.Driver
	hub := origin.Store{URL: url, Open: func(string) (origin.Driver, error) { return driver, nil }}
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		driver = unstampedDriver{c.Driver}
		keys, _ := c.WriteSamples(3)
		c.Epoch(c.Dial(url), keys...)
		time.Sleep(5 * time.Second) // for the listing and the disk tier

		failOrigin(c, origin.ErrUnavailable)
		c.StopNode(0)
		c.MustStart(0)
		c.Driver.Requests.Store(0)
		job := c.Dial(url)
		c.Epoch(job, keys...)
		servertest.RequireNames(t, job, "", "train/0000 train/0001 train/0002")
		c.Epoch(servertest.MustAt(t, job, "", core.ForPrefix([]byte("train/"))), keys...)
		require.Zero(t, c.Driver.Requests.Load())
	}, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, hub) })
}
