package checkpoint_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const roundTrip = 30 * time.Millisecond

// A waveFixture has a job that writes to a distant bucket. It checks that no file leaves the bucket before a
// file that began after it was acknowledged.
type waveFixture struct {
	*testing.T
	ctx    context.Context
	bucket *s3test.Memory
	config core.Config
	job    *core.Client
	route  atomic.Pointer[func(s3test.Request)] // if set, it is called before each request

	mu    sync.Mutex
	clock int
	began map[string]int
	acked map[string]int
}

// withWaves gives f a job that writes through a cluster.
func withWaves(t *testing.T, f func(*waveFixture)) {
	runWaves(t, f, func(t *testing.T, store origin.Store) core.Config {
		cluster := servertest.StartWritableWithConfig(t, 1, 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, store)
			cfg.IdleTime = servertest.IdleTime
		})
		return cluster.ClientConfig
	})
}

// withDirectWaves gives f a job without a cluster.
func withDirectWaves(t *testing.T, f func(*waveFixture)) {
	runWaves(t, f, func(_ *testing.T, store origin.Store) core.Config {
		return core.Config{Direct: &core.DirectConfig{Store: store, Changed: func(string) {}}}
	})
}

// withEitherWaves runs f with and without a cluster.
func withEitherWaves(t *testing.T, f func(*waveFixture)) {
	t.Run("cluster", func(t *testing.T) { withWaves(t, f) })
	t.Run("direct", func(t *testing.T) { withDirectWaves(t, f) })
}

func runWaves(t *testing.T, f func(*waveFixture), start func(*testing.T, origin.Store) core.Config) {
	servertest.Virtual(t, func(t *testing.T) {
		w := &waveFixture{T: t, ctx: t.Context(), bucket: &s3test.Memory{}}
		w.began = map[string]int{}
		w.acked = map[string]int{}
		store := w.bucket.Store("lab", func(_ context.Context, r s3test.Request, serve func() error) error {
			time.Sleep(roundTrip)
			if route := w.route.Load(); route != nil {
				(*route)(r)
			}
			return serve()
		})
		present := map[string]bool{}
		w.bucket.Watch(func(key string) {
			_, exists := w.bucket.Get(key)
			w.mu.Lock()
			defer w.mu.Unlock()
			present[key] = exists
			acked, tracked := w.acked[key]
			for other, began := range w.began {
				assert.False(t, tracked && !exists && present[other] && acked < began, "%s has outlasted %s", other, key)
			}
		})
		w.config = start(t, store)
		w.config.Namespace = servertest.BucketURL
		w.config.Writable = true
		w.dial()
		defer func() { _ = w.job.Close() }()
		f(w)
	})
}

func (w *waveFixture) dial() {
	var err error
	w.job, err = core.Dial(w.ctx, w.config)
	require.NoError(w, err)
}

func (w *waveFixture) note(events map[string]int, key string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.clock++
	events[key] = w.clock
}

func (w *waveFixture) put(key string) {
	w.note(w.began, key)
	_, err := w.job.Put(w.ctx, []byte(key), []byte(fmt.Sprint(key, time.Now())))
	assert.NoError(w, err)
	w.note(w.acked, key)
}

// open begins a large file, and returns the function that closes it.
func (w *waveFixture) open(key string) (closeFile func()) {
	w.note(w.began, key)
	writer, err := w.job.Create(w.ctx, []byte(key))
	require.NoError(w, err)
	_, err = writer.Write(make([]byte, 2*layout.ChunkSize))
	require.NoError(w, err)
	return func() {
		assert.NoError(w, writer.Close())
		w.note(w.acked, key)
	}
}

func (w *waveFixture) putConcurrently(dir string, files int) {
	var entries []kvd.Entry
	for rank := range files {
		key := fmt.Sprint(dir, rank)
		entries = append(entries, kvd.Entry{Key: []byte(key), Value: []byte("shard")})
		w.note(w.began, key)
	}
	for i, result := range w.job.PutMany(w.ctx, entries) {
		assert.NoError(w, result.Err)
		w.note(w.acked, string(entries[i].Key))
	}
}

// holdUploads queues a write that the bucket does not get, and that later changes wait for, until release is called.
func (w *waveFixture) holdUploads() (release func()) {
	released := make(chan struct{})
	w.route.Store(new(func(r s3test.Request) {
		if r.Key == "slow" && r.Size > 0 {
			<-released
		}
	}))
	_, err := w.job.Put(w.ctx, []byte("slow"), []byte("unrelated"))
	require.NoError(w, err)
	return func() { close(released) }
}

func (w *waveFixture) flush() { require.NoError(w, w.job.Flush(w.ctx, nil, nil)) }

func (w *waveFixture) list(prefix string) []kvd.Item {
	items, _, err := w.job.ListInWriteOrder(w.ctx, []byte(prefix))
	require.NoError(w, err)
	return items
}

// waves returns the names under prefix, with a bar between waves.
func (w *waveFixture) waves(prefix string) string {
	var text strings.Builder
	items := w.list(prefix)
	for i, item := range items {
		if i > 0 && item.WriteOrder != items[i-1].WriteOrder {
			text.WriteString("|")
		}
		text.Write(item.Key[len(prefix):])
	}
	return text.String()
}

// deleteAll returns how many round trips it takes to delete some files from the bucket.
func (w *waveFixture) deleteAll(prefix string, files int) float64 {
	start := time.Now()
	deleted, err := w.job.DeletePrefix(w.ctx, []byte(prefix))
	require.NoError(w, err)
	require.EqualValues(w, files, deleted)
	w.flush()
	elapsed := time.Since(start)
	require.Empty(w, w.list(prefix))
	return float64(elapsed) / float64(roundTrip)
}

func TestDeleteReversesTheOrderOfWrites(t *testing.T) {
	for _, c := range []struct {
		name   string
		settle func(*waveFixture)
	}{
		{name: "dirty", settle: func(*waveFixture) {}},
		{name: "clean", settle: (*waveFixture).flush},
		{name: "without records", settle: func(w *waveFixture) {
			w.flush()
			require.NoError(w, w.job.Close())
			time.Sleep(3 * servertest.IdleTime)
			w.dial()
			for item, err := range w.job.List(w.ctx, nil, core.KeysOnly()) {
				require.NoError(w, err)
				require.Zero(w, item.WriteOrder)
			}
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			withEitherWaves(t, func(w *waveFixture) {
				random := rand.New(rand.NewPCG(testutil.Seed(t), 0))
				// Each job saves checkpoints, and the jobs overlap at random.
				var jobs sync.WaitGroup
				const jobCount, steps = 3, 3
				files := 0
				for job := range jobCount {
					ranks := 2 + random.IntN(8)
					pause := time.Duration(random.IntN(3)) * time.Millisecond
					files += steps * (ranks + 1)
					jobs.Go(func() {
						for step := range steps {
							dir := fmt.Sprintf("runs/%d/%d/", job, step)
							w.putConcurrently(dir, ranks)
							time.Sleep(pause)
							w.put(dir + "done")
						}
					})
				}
				jobs.Wait()
				c.settle(w)
				assert.Less(w, strings.Count(w.waves("runs/"), "|"), files-1, "no files share a wave")
				w.deleteAll("runs/", files)
			})
		})
	}
}

func TestRoundTripsOfDeletes(t *testing.T) {
	withEitherWaves(t, func(w *waveFixture) {
		const files = 40
		for i := range files {
			w.put(fmt.Sprint("series/", i))
		}
		w.flush()
		assert.Equal(w, files-1, strings.Count(w.waves("series/"), "|"))
		assert.Less(w, w.deleteAll("series/", files), 1.5*files)

		start := time.Now()
		w.putConcurrently("ranks/", files)
		w.put("ranks/done")
		w.flush()
		assert.Less(w, time.Since(start), files/2*roundTrip, "the uploads must be concurrent too")
		assert.Less(w, w.deleteAll("ranks/", files+1), 0.5*files)
	})
}

func TestCopiesFormTheSameWaves(t *testing.T) {
	withEitherWaves(t, func(w *waveFixture) {
		const ranks = 200 // more than are copied at once
		w.put("temp/config")
		w.putConcurrently("temp/", ranks)
		w.put("temp/done")
		w.flush()
		start := time.Now()
		_, err := w.job.CopyTree(w.ctx, w.job, core.Tree{Source: "temp/", Target: "step/"}, core.TreeOptions{})
		require.NoError(w, err)
		w.flush()
		assert.Less(w, time.Since(start), ranks/2*roundTrip)
		assert.Regexp(w, `^config\|\d+\|done$`, w.waves("step/"))
		assert.Len(w, w.bucket.Keys("step/"), ranks+2)
	})
}

// Nothing tells whether one client has waited for the other.
func TestDirectWritesOfTwoClientsShareNoWave(t *testing.T) {
	withDirectWaves(t, func(w *waveFixture) {
		first := w.job
		defer func() { _ = first.Close() }()
		w.put("step/data")
		w.dial()
		w.put("step/done")
		assert.Equal(w, "data|done", w.waves("step/"))
	})
}

func TestDirectWriteThatMayFollowOthersJoinsNoWave(t *testing.T) {
	for name, c := range map[string]struct {
		option core.WriteOption
		want   string
	}{
		"ordinary":          {want: "dm"},
		"log":               {option: core.AsLog(true), want: "d|m"},
		"ordered by commit": {option: core.OrderedByCommit(), want: "d|m"},
	} {
		t.Run(name, func(t *testing.T) {
			withDirectWaves(t, func(w *waveFixture) {
				marker, err := w.job.Create(w.ctx, []byte("step/m"), c.option)
				require.NoError(w, err)
				_, err = marker.Write(make([]byte, 3*origin.PartSize(0)))
				require.NoError(w, err)
				w.put("step/d")
				time.Sleep(time.Second)
				require.NoError(w, marker.Close())
				assert.Equal(w, c.want, w.waves("step/"))
			})
		})
	}
}

func TestLargeFileBeginsWhenOpenedOnlyIfNew(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.put("step/m")
		w.flush()
		closers := []func(){w.open("step/a"), w.open("step/b"), w.open("step/m")}
		for _, closeFile := range closers {
			closeFile()
		}
		w.flush()
		assert.Equal(w, "ab|m", w.waves("step/"))
		w.deleteAll("step/", len(closers))
	})
}

// The marker's second write is merged into a change that was queued before the data was written.
func TestMergedWriteJoinsNoWave(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		closeData := w.open("step/d")
		release := w.holdUploads()
		w.put("step/m")
		closeData()
		time.Sleep(time.Second)
		w.put("step/m")
		assert.Equal(w, "d|m", w.waves("step/"))
		release()
		w.flush()
		assert.Equal(w, "d|m", w.waves("step/"))
	})
}

func TestRewrittenKeyStopsLaterWaves(t *testing.T) {
	withEitherWaves(t, func(w *waveFixture) {
		const ranks = 8
		w.putConcurrently("step/", ranks)
		w.put("step/done")
		items := w.list("step/")
		w.put("step/done")
		err := w.job.DeleteNewestFirst(w.ctx, items, func(it kvd.Item) { assert.Fail(w, "deleted", "%s", it.Key) })
		require.ErrorIs(w, err, kvd.ErrConflict)
		assert.Len(w, w.list("step/"), ranks+1)
	})
}

// The call has returned by the time that the cluster finds another program's marker.
func TestMarkerReplacedInTheBucketStopsQueuedWaves(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		const ranks = 8
		w.putConcurrently("step/", ranks)
		w.put("step/done")
		w.flush()
		release := w.holdUploads()
		_, err := w.job.DeletePrefix(w.ctx, []byte("step/"))
		require.NoError(w, err)
		w.bucket.Put("step/done", []byte("theirs"))
		release()

		err = w.job.Flush(w.ctx, nil, nil)
		require.ErrorIs(w, err, kvd.ErrOriginConflict)
		assert.ErrorContains(w, err, "step/done")
		assert.Len(w, w.bucket.Keys("step/"), ranks+1)

		require.NoError(w, w.job.Resolve(w.ctx, []byte("step/done"), core.Overwrite))
		w.flush()
		assert.Empty(w, w.bucket.Keys("step/"))
	})
}

func TestReplacedFileOfTheOldestWaveStopsNoUpload(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.putConcurrently("step/", 8)
		w.put("step/done")
		w.flush()
		release := w.holdUploads()
		_, err := w.job.DeletePrefix(w.ctx, []byte("step/"))
		require.NoError(w, err)
		w.bucket.Put("step/3", []byte("theirs"))
		release()
		w.flush()
		assert.Equal(w, []string{"step/3"}, w.bucket.Keys("step/"))
	})
}

func TestOldListingIsCheckedBeforeADeleteIsQueued(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.put("step/data")
		w.put("step/done")
		w.flush()
		items := w.list("step/")
		w.bucket.Put("step/done", []byte("theirs"))
		time.Sleep(11 * time.Second)
		require.ErrorIs(w, w.job.DeleteNewestFirst(w.ctx, items, func(kvd.Item) {}), kvd.ErrConflict)
		w.flush()
		assert.Len(w, w.bucket.Keys("step/"), 2)
	})
}

// The data must wait for the delete of its marker, even if another call has queued that delete.
func TestWaveFollowsAnotherDeleteOfItsMarker(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.putConcurrently("step/", 8)
		w.put("step/done")
		w.put("step/newest")
		w.flush()
		w.route.Store(new(func(r s3test.Request) {
			if r.Key == "step/done" && r.Op == s3test.OpDelete {
				time.Sleep(time.Second)
			}
		}))
		err := w.job.DeleteNewestFirst(w.ctx, w.list("step/"), func(it kvd.Item) {
			if string(it.Key) == "step/newest" {
				_, err := w.job.Delete(w.ctx, []byte("step/done"))
				assert.NoError(w, err)
			}
		})
		require.NoError(w, err)
		w.flush()
	})
}

// An inspection that was made while the previous delete was stalled says nothing about the key afterwards.
func TestOldInspectionIsRepeated(t *testing.T) {
	withEitherWaves(t, func(w *waveFixture) {
		w.put("step/first")
		w.put("step/second")
		w.flush()
		var inspected atomic.Pointer[time.Time]
		w.route.Store(new(func(r s3test.Request) {
			switch {
			case r.Key == "step/second" && r.Op == s3test.OpDelete:
				time.Sleep(time.Second)
			case r.Key == "step/first" && r.Op == s3test.OpDelete:
				assert.LessOrEqual(w, time.Since(*inspected.Load()), 2*roundTrip)
			case r.Key == "step/first":
				inspected.Store(new(time.Now()))
			}
		}))
		w.deleteAll("step/", 2)
	})
}
