package server

import (
	"context"
	"fmt"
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

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/client/frontend"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

func (c *cacheFixture) refresh(prefix string) client.Job {
	c.t.Helper()
	j, err := c.sdk.Refresh(c.ctx, []byte(prefix), client.RefreshOptions{})
	require.NoError(c.t, err)
	return j
}

func (c *cacheFixture) at(revision string, opts ...client.ReadOption) *client.Client {
	c.t.Helper()
	view, err := c.dial("data").At(c.ctx, revision, opts...)
	require.NoError(c.t, err)
	return view
}

// current returns the ID of the revision that a client takes for the current one of a prefix.
func (c *cacheFixture) current(cl *client.Client, prefix string) string {
	c.t.Helper()
	view, err := cl.At(c.ctx, "", client.ForPrefix([]byte(prefix)))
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

func (c *cacheFixture) damageIndex() {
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

func namesIn(t *testing.T, c *client.Client, prefix string) (string, error) {
	var names []string
	for it, err := range c.List(t.Context(), []byte(prefix), client.KeysOnly()) {
		if err != nil {
			return "", err
		}
		names = append(names, string(it.Key))
	}
	return strings.Join(names, " "), nil
}

func requireNames(t *testing.T, c *client.Client, prefix, want string) {
	t.Helper()
	got, err := namesIn(t, c, prefix)
	require.NoError(t, err)
	require.Equal(t, want, got)
}

func TestRevisionsAndTags(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys := [][]byte{c.write("t/cached", 1), c.write("t/changed", 2), c.write("t/same", 3)}
		c.write("t/removed", 4)
		_, err := c.sdk.At(c.ctx, "", client.ForPrefix([]byte("empty/")))
		require.ErrorIs(t, err, client.ErrUnknownRevision)
		first := c.refresh("t/").Revision
		id, err := c.sdk.Tag(c.ctx, "run-1", first)
		require.NoError(t, err)
		require.Equal(t, first, id)
		c.epoch(c.sdk, keys[0], keys[2])

		c.write("t/added", 5)
		c.write("t/cached", 6)
		c.write("t/changed", 7)
		c.remove("t/removed")
		results := c.sdk.GetMany(c.ctx, client.Items(keys...), nil)
		require.Equal(t, randomValue(1), results[0].Value.Data)
		require.ErrorIs(t, results[1].Err, client.ErrChanged, "a read never moves on to a newer version")
		require.Equal(t, []string{first}, c.revisionIDs())

		second := c.refresh("t/")
		require.Equal(t, []int64{4, 1, 2, 1}, []int64{second.Objects, second.Added, second.Changed, second.Removed})
		require.Equal(t, client.ChunkStats{Memory: 1, Origin: 2}, c.epoch(c.sdk, keys...), "unchanged objects stay cached")
		require.Equal(t, second.Revision, c.refresh("t/").Revision)
		require.Len(t, c.indexKeys(), 2, "an unchanged listing stores nothing")
		require.Equal(t, []string{second.Revision, first}, c.revisionIDs())

		old := c.at("run-1")
		require.Equal(t, first, old.Revision())
		requireNames(t, old, "t/", "t/cached t/changed t/removed t/same")
		results = old.GetMany(c.ctx, client.Items(keys[0], keys[1], []byte("t/added"), []byte("other")), nil)
		require.Equal(t, randomValue(1), results[0].Value.Data)
		require.ErrorIs(t, results[1].Err, client.ErrChanged)
		require.ErrorIs(t, results[2].Err, client.ErrNotFound)
		require.ErrorIs(t, results[3].Err, client.ErrNotListed)
		require.NotErrorIs(t, results[3].Err, client.ErrNotFound, "a program would skip it")
		_, err = old.Stat(c.ctx, []byte("t"))
		require.ErrorIs(t, err, client.ErrNotFound, "the name of a listed directory")
		for _, prefix := range []string{"v/", "t", ""} {
			_, err = namesIn(t, old, prefix)
			require.ErrorIs(t, err, client.ErrNotListed, prefix)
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
		require.ErrorIs(t, err, client.ErrInvalid)

		var changes []string
		for change, err := range c.sdk.Diff(c.ctx, "run-1", "", nil) {
			require.NoError(t, err)
			changes = append(changes, fmt.Sprintf("%s %t %t", change.Key, change.Old != nil, change.New != nil))
		}
		require.Equal(t,
			[]string{"t/added false true", "t/cached true true", "t/changed true true", "t/removed true false"}, changes)

		_, err = c.sdk.Tag(c.ctx, "run-1", "")
		require.ErrorIs(t, err, client.ErrAlreadyExists)
		for _, name := range []string{"", "a b", "-a", "\xff", first, strings.Repeat("a", 65)} {
			_, err = c.sdk.Tag(c.ctx, name, "")
			require.ErrorIs(t, err, client.ErrInvalidTag, name)
		}
		require.NoError(t, c.sdk.DeleteTag(c.ctx, "run-1"))
		require.ErrorIs(t, c.sdk.DeleteTag(c.ctx, "run-1"), client.ErrUnknownRevision)
		_, err = c.sdk.At(c.ctx, "run-1")
		require.ErrorIs(t, err, client.ErrUnknownRevision)
	})
}

func TestRevisionIDDependsOnlyOnTheOrigin(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.write("t/a/1", 1)
		c.write("t/b/1", 2)
		before := c.refresh("t/").Revision
		c.write("t/a/2", 3)
		c.refresh("t/a/")
		layered := c.current(c.sdk, "t/")
		require.NotEqual(t, before, layered)
		requireNames(t, c.sdk, "t/", "t/a/1 t/a/2 t/b/1")

		_, err := c.sdk.Evict(c.ctx, nil)
		require.NoError(t, err)
		c.write("v/1", 4)
		c.refresh("")
		require.Equal(t, layered, c.current(c.sdk, "t/"))
		require.Equal(t, layered, c.refresh("t/").Revision)
	})
}

func TestRevisionSurvivesMissingMount(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(10)
		listed := c.refresh("").Revision
		away := filepath.Join(t.TempDir(), "train")
		require.NoError(t, os.Rename(filepath.Join(c.dir, "train"), away))
		for _, r := range c.sdk.GetMany(c.ctx, client.Items(keys...), nil) {
			require.ErrorIs(t, r.Err, client.ErrOriginUnavailable)
		}
		short, cancel := context.WithTimeout(c.ctx, 10*time.Second)
		defer cancel()
		_, err := c.sdk.Refresh(short, nil, client.RefreshOptions{Force: true})
		require.ErrorIs(t, err, client.ErrOriginUnavailable)
		time.Sleep(10 * time.Second)                                       // for the last attempt at the refresh to fail
		require.NoError(t, os.Mkdir(filepath.Join(c.dir, "train"), 0o700)) // a mount point inside the origin
		_, err = c.sdk.Refresh(c.ctx, nil, client.RefreshOptions{})
		require.ErrorIs(t, err, client.ErrMassRemoval)
		require.Equal(t, []string{listed}, c.revisionIDs())
		require.Len(t, c.list(""), 10)

		j, err := c.sdk.Refresh(c.ctx, nil, client.RefreshOptions{Force: true})
		require.NoError(t, err)
		require.EqualValues(t, 10, j.Removed)
		require.Empty(t, c.list(""))
		require.NoError(t, os.Remove(filepath.Join(c.dir, "train")))
		require.NoError(t, os.Rename(away, filepath.Join(c.dir, "train")))
		c.epoch(c.at(listed), keys...)
	})
}

func TestRevisionSurvivesMissingMountOnOneNode(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(30)
		listed := c.refresh("train/").Revision
		c.stopNode(2)
		c.cfgs[2].Stores = []origin.Store{filesStore(t.TempDir())}
		require.NoError(t, c.start(2))
		time.Sleep(5 * time.Second)
		for i, r := range c.dial("data").GetMany(c.ctx, client.Items(keys...), nil) {
			if r.Err != nil {
				require.ErrorIs(t, r.Err, client.ErrOrigin)
			} else {
				require.Equal(t, randomValue(c.sizes[string(keys[i])]), r.Value.Data)
			}
		}
		require.Equal(t, []string{listed}, c.revisionIDs())
		require.Len(t, c.list("train/"), len(keys))
	})
}

func TestLaterListingWins(t *testing.T) {
	for _, order := range [][2]string{{"t/", "t/a/"}, {"t/a/", "t/"}} {
		withCache(t, 1, func(t *testing.T, c *cacheFixture) {
			key := c.write("t/a/1", 1)
			paused, resume := c.pauseOrigin()
			var slow sync.WaitGroup
			slow.Go(func() { c.refresh(order[0]) })
			<-paused
			c.write("t/a/1", 2)
			c.refresh(order[1])
			resume()
			slow.Wait()
			require.EqualValues(t, 2, c.driver.requests.Load(), "neither job is restarted")
			c.epoch(c.sdk, key)
		})
	}
}

func TestJobOutlivesClientAndNode(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		c.writeSamples(2000)
		c.onOrigin(func(string) error { time.Sleep(5 * time.Millisecond); return nil })
		ctx, cancel := context.WithTimeout(c.ctx, 8*time.Second)
		defer cancel()
		j, err := c.sdk.Refresh(ctx, []byte("train/"), client.RefreshOptions{})
		require.ErrorIs(t, err, context.DeadlineExceeded)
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
		c.write("a", 1)
		resumed := make(chan struct{})
		c.onOrigin(func(string) error { <-resumed; return nil })
		var waiters sync.WaitGroup
		defer waiters.Wait()
		defer close(resumed)
		for range jobs {
			waiters.Go(func() { c.refresh("") })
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
			_, err := c.sdk.Refresh(c.ctx, nil, client.RefreshOptions{})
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
		first := c.refresh("")
		require.Less(t, time.Since(start), 3*time.Second, "in sequence it takes 6 s of virtual time")
		require.EqualValues(t, 6000, first.Objects)
		second := c.refresh("")
		require.Equal(t, first.Revision, second.Revision)
		require.Zero(t, second.Added+second.Changed+second.Removed)
		require.Equal(t, "0/ 1/ 2/ 3/", c.names("", client.Delimiter([]byte("/"))))
	})
}

// A reader can name versions that no listing has issued. They must cost the origin no data and
// displace nothing.
func TestForgedVersionsAreNotCached(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("a", 100<<10)
		other := c.create("other")
		c.epoch(other, key)
		genuine, err := layout.DecodeManifest(c.list("")[0].Handle)
		require.NoError(t, err)
		time.Sleep(time.Second)
		before := c.nodes[0].cache.Disk.Stats()
		for i := range 100 {
			forged := genuine
			forged.OriginVersion += fmt.Sprint(i)
			forged.ID[0] = byte(i)
			r := c.sdk.GetMany(c.ctx, []client.Item{{Key: key, Handle: forged.Encode()}}, nil)[0]
			require.ErrorIs(t, r.Err, client.ErrChanged)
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
			slash := client.Delimiter([]byte("/"))
			require.Equal(t, "d/a/ d/b/ d/c-1 d/c-2", c.names("d/", slash))
			require.Equal(t, "d/b/ d/c-1", c.names("d/", slash, client.StartAfter([]byte("d/a/")), client.Limit(2)))
			require.Equal(t, "d/b/1 d/c-", c.names("d/", client.Delimiter([]byte("-")), client.StartAfter([]byte("d/a/2"))))
		}
		check()
		require.EqualValues(t, 3, c.driver.requests.Load())
		require.Empty(t, c.revisionIDs())
		c.refresh("d/")
		c.failOrigin(origin.ErrUnavailable)
		check()
	})
}

func TestInvalidNamesAreSkippedAndCounted(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		for _, key := range []string{"d/good", "d/Icon\r", "e/good", "only/\xff"} {
			c.write(key, 1)
		}
		requireSkipped := func(sdk *client.Client, prefix string, count int64, options ...client.ListOption) {
			t.Helper()
			var skipped client.Skipped
			for _, err := range sdk.List(c.ctx, []byte(prefix), append(options, client.CountSkipped(&skipped))...) {
				require.NoError(t, err)
			}
			require.Equal(t, count, skipped.Count)
			require.Equal(t, count > 0, skipped.Example != "")
		}
		slash := client.Delimiter([]byte("/"))
		cached := frontend.CacheListings(c.sdk, time.Hour)
		requireSkipped(cached, "d/", 1, slash)
		requireSkipped(cached, "d/", 1, slash)
		requireSkipped(c.sdk, "d/", 1, client.Limit(10))
		requireSkipped(c.sdk, "only/", 1)
		j := c.refresh("")
		require.EqualValues(t, 2, j.Skipped)
		require.Contains(t, c.warm(client.WarmOptions{}).SkippedExample, "Icon")

		// Each prefix of each revision knows its own names.
		require.NoError(t, os.Remove(filepath.Join(c.dir, "d/Icon\r")))
		require.NotEqual(t, j.Revision, c.refresh("").Revision)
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

func TestReadersJobsDoNotPreventRefresh(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.write("v/a", 1)
		c.write("v/b", 1000)
		c.refresh("v/")
		resumed := make(chan struct{})
		defer close(resumed)
		c.onOrigin(func(string) error { <-resumed; return nil })
		for i := range int64(70) {
			ctx, cancel := context.WithTimeout(c.ctx, 100*time.Millisecond)
			_, err := c.sdk.Warm(ctx, []byte("v/"), client.WarmOptions{BytesPerSecond: i + 1})
			cancel()
			require.Error(t, err)
		}
		ctx, cancel := context.WithTimeout(c.ctx, 5*time.Second)
		defer cancel()
		c.failOrigin(nil)
		c.write("other/a", 1)
		_, err := c.sdk.Listing(ctx, []byte("other/"))
		require.NoError(t, err)
		_, err = c.sdk.Refresh(ctx, []byte("v/"), client.RefreshOptions{})
		require.NoError(t, err)
	})
}

func TestSecondNodeIsAskedBeforeErrChanged(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		c.write("key", 1)
		items := c.list("")
		c.onOrigin(func(string) error { c.failOrigin(nil); return origin.ErrChanged })
		require.NoError(t, c.sdk.GetMany(c.ctx, items, nil)[0].Err)
	})
}

func TestWarmContinuesPastFailures(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		const size = 2*layout.ChunkSize + 1
		keys := [][]byte{c.write("a", size), c.write("b", size), c.write("c", size)}
		require.Zero(t, c.warm(client.WarmOptions{MeasureOnly: true}).CachedBytes)
		c.remove("a")
		j, err := c.sdk.Warm(c.ctx, nil, client.WarmOptions{})
		require.ErrorIs(t, err, client.ErrChanged)
		require.Equal(t, []int64{2, 1, 2 * size, 3 * size}, []int64{j.Objects, j.Failed, j.CachedBytes, j.TotalBytes})
		require.Zero(t, c.epoch(c.sdk, keys[1:]...).Origin)
	})
}

func TestRefreshEvery(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.write("t/a", 1)
		require.Equal(t, "t/a", c.names("t/"))
		_, err := c.admin.UpdateNamespace(c.ctx, "data", admin.NamespaceUpdate{RefreshEvery: new(10 * time.Second)})
		require.NoError(t, err)
		time.Sleep(5 * time.Second)
		c.write("t/b", 1)
		require.Equal(t, "t/a", c.names("t/"))
		time.Sleep(10 * time.Second)
		require.Equal(t, "t/a t/b", c.names("t/"))
	})
}

func TestDamagedIndexIsRepairedByRefresh(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("t/a", 1)
		id := c.refresh("t/").Revision
		c.damageIndex()
		view := c.at(id)
		_, err := view.Get(c.ctx, key)
		require.ErrorIs(t, err, client.ErrDamagedIndex)
		_, err = namesIn(t, view, "t/")
		require.ErrorIs(t, err, client.ErrDamagedIndex)

		require.Equal(t, id, c.refresh("t/").Revision)
		c.epoch(view, key)
		time.Sleep(65 * time.Second)
		require.Len(t, c.indexKeys(), 1, "the replaced index is deleted")
		c.epoch(c.at(id), key)
	})
}

func TestDamagedIndexCanBeEvicted(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("t/a/1", 1)
		c.refresh("t/")
		c.damageIndex()
		_, err := c.sdk.Evict(c.ctx, []byte("t/a/"))
		require.ErrorIs(t, err, client.ErrDamagedIndex)
		_, err = c.sdk.Evict(c.ctx, []byte("t/"))
		require.NoError(t, err)
		c.epoch(c.sdk, key)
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
			ids = append(ids, c.refresh("t/").Revision)
		}
		unused, tagged, leased, current := ids[0], ids[1], ids[2], ids[3]
		_, err := c.sdk.Tag(c.ctx, "run-1", tagged)
		require.NoError(t, err)
		idle := c.at(unused)
		time.Sleep(time.Second)

		calendar.offset.Store(int64(catalog.Retention - time.Hour))
		c.at(leased)
		time.Sleep(2 * time.Second)
		require.Len(t, c.revisionIDs(), 4)
		calendar.offset.Add(int64(2 * time.Hour))
		time.Sleep(65 * time.Second)
		require.Equal(t, []string{current, leased, tagged}, c.revisionIDs())
		require.Len(t, c.indexKeys(), 3)

		_, err = c.dial("data").At(c.ctx, unused)
		require.ErrorIs(t, err, client.ErrUnknownRevision)
		_, err = idle.Get(c.ctx, key)
		require.ErrorIs(t, err, client.ErrUnknownRevision)
		_, err = c.sdk.Tag(c.ctx, "late", unused)
		require.ErrorIs(t, err, client.ErrUnknownRevision)
		c.epoch(c.at("run-1"), key)
		c.epoch(c.at(leased), key)
	}, func(cfg *Config) { cfg.Clock = calendar })
}

func TestRanksShareARevisionAcrossARefresh(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(10)
		first, err := c.sdk.Listing(c.ctx, []byte("train/"))
		require.NoError(t, err)
		c.write("train/0000-added", 1) // shifts every later position
		c.refresh("train/")
		second, err := c.at(first.Revision()).Listing(c.ctx, []byte("train/"))
		require.NoError(t, err)
		require.Equal(t, first.Digest(), second.Digest())
		ranks := []*client.Listing{first, second}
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

func TestRefreshesOfAChildDoNotDelayAListing(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.writeSamples(100)
		c.onOrigin(func(string) error { time.Sleep(100 * time.Millisecond); return nil })
		var parent sync.WaitGroup
		parent.Go(func() { c.refresh("train/") })
		const refreshes = 3
		for i := range refreshes {
			time.Sleep(2500 * time.Millisecond)
			c.write("train/child/1", i+1)
			c.refresh("train/child/")
		}
		parent.Wait()
		require.EqualValues(t, 1+refreshes, c.driver.requests.Load())
		require.Len(t, c.list("train/"), 101)
		c.epoch(c.sdk, []byte("train/child/1"))
	})
}

func TestDatasetsWorkWhenTheHeadIsFull(t *testing.T) {
	testutil.Slow(t)
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		for i := range catalog.MaxRoots + 1 {
			key := c.write(fmt.Sprintf("t/%d/a", i), 1)
			require.Equal(t, string(key), c.names(fmt.Sprintf("t/%d/", i)))
		}
		key := c.write("v/a", 1)
		first := c.current(c.sdk, "v/")
		require.Equal(t, first, c.refresh("v/").Revision)
		warmed, err := c.sdk.Warm(c.ctx, []byte("v/"), client.WarmOptions{})
		require.NoError(t, err)
		require.EqualValues(t, 1, warmed.CachedBytes)
		c.epoch(c.sdk, key)

		c.write("v/a", 2)
		c.write("v/b", 1)
		require.NotEqual(t, first, c.refresh("v/").Revision)
		c.epoch(c.sdk, key)
		requireNames(t, c.sdk, "v/", "v/a v/b")
		requireNames(t, c.at(first), "v/", "v/a")
	})
}

func TestFailedRefreshIsReportedUntilOneSucceeds(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		status := func() *kvdv1.ListingStatus {
			report, err := c.admin.Report(c.ctx)
			require.NoError(t, err)
			var all []*kvdv1.ListingStatus
			for _, n := range report.Nodes {
				all = append(all, n.Listings...)
			}
			require.Len(t, all, 1)
			return all[0]
		}
		c.write("t/a", 1)
		c.write("v/a", 1)
		c.refresh("t/")
		time.Sleep(3 * time.Second)
		c.failOrigin(origin.ErrDenied)
		_, err := c.sdk.Refresh(c.ctx, []byte("t/"), client.RefreshOptions{})
		require.ErrorIs(t, err, client.ErrOriginDenied)
		c.failOrigin(nil)
		c.refresh("v/")
		failed := status()
		require.Contains(t, failed.RefreshError, "access denied")
		require.Equal(t, "t/", string(failed.FailedPrefix))
		require.GreaterOrEqual(t, failed.AgeMs, int64(3000))

		c.refresh("t/")
		require.Empty(t, status().RefreshError)
		require.Less(t, status().AgeMs, int64(3000))
	})
}
