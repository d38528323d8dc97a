package server

import (
	"bytes"
	"context"
	"fmt"
	"io"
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
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

// liveRanks is the number of clients that must share their requests to the origin.
const liveRanks = 64

// delayReads makes each lookup and read of the fixture's origin take some time after its effect.
func (c *cacheFixture) delayReads(latency time.Duration) {
	c.onOrigin(func(op string) error {
		if op != "list" {
			time.Sleep(latency)
		}
		return nil
	})
}

// requestsOf returns the number of requests that the origin gets during f, none of which may read data.
func (c *cacheFixture) requestsOf(f func()) int64 {
	c.driver.requests.Store(0)
	c.driver.bytesRead.Store(0)
	f()
	require.Zero(c.t, c.driver.bytesRead.Load())
	return c.driver.requests.Load()
}

func TestLiveReadsFollowTheOrigin(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(20)
		require.Equal(t, kvd.ChunkStats{Origin: 20}, c.epoch(c.sdk, keys...))
		require.EqualValues(t, 20, c.driver.requests.Load(), "a first read takes one request")
		require.Zero(t, c.requestsOf(func() { c.epoch(c.sdk, keys...) }))

		require.ErrorIs(t, c.getErr("late"), kvd.ErrNotFound)
		c.epoch(c.sdk, c.write("late", 1))

		c.epoch(c.dial("data"), c.write("late", 2))
		c.write("late", 3)
		c.sdk.Reopen()
		c.epoch(c.sdk, []byte("late"))

		c.write("late", 4)
		time.Sleep(time.Minute + time.Millisecond)
		c.epoch(c.sdk, []byte("late"))
		require.EqualValues(t, 20, c.requestsOf(func() { c.epoch(c.sdk, keys...) }))
	})
}

func TestNewClientPassesOverSlowLookup(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("model", 1)
		c.delayReads(2 * time.Second)
		var early sync.WaitGroup
		early.Go(func() { _ = c.getErr("model") })
		time.Sleep(time.Second)
		c.write("model", 2)
		c.epoch(c.dial("data"), key)
		early.Wait()
	})
}

func TestLiveBatchIsConcurrent(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(700)
		c.delayReads(50 * time.Millisecond)
		start := time.Now() // on the virtual clock
		c.epoch(c.sdk, keys...)
		require.Less(t, time.Since(start), 2*time.Second)
	})
}

func TestLiveRanksShareRequests(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		c.write("model/weights", 1000)
		c.warm(kvd.WarmOptions{})
		c.delayReads(20 * time.Millisecond)
		var ranks []*core.Client
		opening := c.requestsOf(func() {
			for range liveRanks {
				ranks = append(ranks, c.dial("s3://files/model"))
				time.Sleep(10 * time.Millisecond)
			}
		})
		require.LessOrEqual(t, opening, int64(1))

		reading := c.requestsOf(func() {
			for _, rank := range ranks {
				_, err := rank.Get(c.ctx, []byte("weights"))
				require.NoError(t, err)
			}
		})
		require.EqualValues(t, 1, reading)

		c.onOrigin(func(string) error {
			time.Sleep(time.Second)
			return nil
		})
		listing := c.requestsOf(func() {
			var all sync.WaitGroup
			for _, rank := range ranks {
				all.Go(func() {
					for _, err := range rank.List(c.ctx, nil, core.KeysOnly()) {
						assert.NoError(t, err)
					}
				})
			}
			all.Wait()
		})
		require.LessOrEqual(t, listing, int64(2))
	})
}

func TestListingConfirmsVersions(t *testing.T) {
	testutil.Slow(t)
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys := make([][]byte, 10_000)
		for i := range keys {
			keys[i] = c.write(fmt.Sprintf("train/%05d", i), 10)
		}
		c.warm(kvd.WarmOptions{})
		c.sdk = c.dial("data")
		items := c.list("train/")
		require.Len(t, items, len(keys))
		for i, it := range items {
			require.Equal(t, keys[i], it.Key)
		}
		require.Zero(t, c.requestsOf(func() { c.epoch(c.sdk, keys...) }))
	})
}

// An outageDriver delays or fails the requests that read an origin.
type outageDriver struct {
	origin.Driver
	down  *atomic.Bool
	delay *atomic.Int64 // in nanoseconds
}

func (d outageDriver) await(ctx context.Context) error {
	syncutil.Sleep(ctx, time.Duration(d.delay.Load()))
	if d.down.Load() {
		return origin.ErrUnavailable
	}
	return ctx.Err()
}

func (d outageDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	if err := d.await(ctx); err != nil {
		return origin.Object{}, err
	}
	return d.Driver.Stat(ctx, key)
}

func (d outageDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	if err := d.await(ctx); err != nil {
		return origin.Object{}, nil, err
	}
	return d.Driver.Read(ctx, r)
}

func (d outageDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	if err := d.await(ctx); err != nil {
		return origin.Page{}, err
	}
	return d.Driver.List(ctx, q)
}

// A recordsFixture has the clean record "run/latest", with the value "100".
type recordsFixture struct {
	*writableFixture
	down  atomic.Bool
	delay atomic.Int64
}

func withCleanRecord(t *testing.T, f func(*testing.T, *recordsFixture)) {
	virtual(t, func(t *testing.T) {
		w := &recordsFixture{}
		w.writableFixture = newWritableFixture(t, 3, 0, func(s *origin.Store) {
			open := s.Open
			s.Open = func(path string) (origin.Driver, error) {
				d, err := open(path)
				return outageDriver{d, &w.down, &w.delay}, err
			}
		})
		w.sdk = w.runs
		w.store("run/latest", []byte("100"))
		w.flush()
		f(t, w)
	})
}

func TestCleanRecordsNeverHideTheOrigin(t *testing.T) {
	withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
		// A deferred log holds the directory's watermark back.
		_, err := w.runs.Append(w.ctx, []byte("run/log"), []byte("line"))
		require.NoError(t, err)
		versions := map[string]uint64{}
		for _, name := range []string{"appended", "conditional", "deleted", "gone", "listed", "renamed", "step/a"} {
			versions[name] = w.store("run/"+name, []byte("old"))
		}
		eventually(t, "the last file is uploaded", func() bool { return !w.list("run/step/")[0].Dirty })
		for _, name := range []string{"appended", "conditional", "latest", "listed", "renamed"} {
			w.write("run/"+name, 9)
		}
		require.NoError(t, os.RemoveAll(filepath.Join(w.dir, "run/step")))
		require.NoError(t, os.Remove(filepath.Join(w.dir, "run/gone")))

		w.requireValue("run/latest", randomValue(9))
		_, err = w.runs.Append(w.ctx, []byte("run/appended"), []byte("+"))
		require.NoError(t, err)
		w.requireValue("run/appended", append(randomValue(9), '+'))
		_, err = w.runs.Put(w.ctx, []byte("run/conditional"), nil, core.IfVersion(versions["conditional"]))
		require.ErrorIs(t, err, kvd.ErrConflict)
		w.store("run/gone", nil, core.IfAbsent())
		_, err = w.runs.Rename(w.ctx, []byte("run/renamed"), []byte("run/target"))
		require.NoError(t, err)
		w.requireValue("run/target", randomValue(9))
		w.remove("run/deleted")
		w.flush()

		w.write("run/deleted", 9)
		require.Equal(t, "run/appended run/conditional run/deleted run/gone run/latest run/listed run/log run/target",
			w.cacheFixture.names("run/", core.Delimiter([]byte("/"))))
		require.EqualValues(t, 9, w.list("run/listed")[0].Size)
	})
}

func TestLostRequestIsRepeated(t *testing.T) {
	withCleanRecord(t, func(_ *testing.T, w *recordsFixture) {
		for i := range 3 { // each node leads once, so one of them is also the key's owner
			w.rotateLeaders(cacheShards, i)
			w.write("run/latest", 9+i)
			w.delay.Store(int64(time.Hour))
			time.AfterFunc(5*time.Second, func() { w.delay.Store(0) })
			w.requireValue("run/latest", randomValue(9+i))
			time.Sleep(2 * time.Second) // for the owner to probe the origin
		}
	})
}

// originFaults are the ways in which the origin of a recordsFixture can fail to answer in time.
var originFaults = map[string]func(*recordsFixture){
	"down": func(w *recordsFixture) { w.down.Store(true) },
	"slow": func(w *recordsFixture) { w.delay.Store(int64(1500 * time.Millisecond)) },
	"hung": func(w *recordsFixture) { w.delay.Store(int64(time.Hour)) },
}

// failFor applies a fault, and ends it after d.
func (w *recordsFixture) failFor(d time.Duration, fault func(*recordsFixture)) {
	fault(w)
	time.AfterFunc(d, func() {
		w.down.Store(false)
		w.delay.Store(0)
	})
}

func TestLiveCallsWaitForTheOrigin(t *testing.T) {
	calls := map[string]func(*recordsFixture){
		"list":          func(w *recordsFixture) { require.Equal(w.t, []string{"run/900", "run/latest"}, w.names("run/")) },
		"stat":          func(w *recordsFixture) { require.EqualValues(w.t, 9, w.info("run/900").Size) },
		"read a record": func(w *recordsFixture) { w.requireValue("run/latest", randomValue(9)) },
		"create": func(w *recordsFixture) {
			_, err := w.runs.Put(w.ctx, []byte("run/900"), nil, core.IfAbsent())
			require.ErrorIs(w.t, err, kvd.ErrConflict)
		},
	}
	for faultName, fault := range originFaults {
		for callName, call := range calls {
			t.Run(faultName+"/"+callName, func(t *testing.T) {
				withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
					w.runs = w.runs.CacheListings(time.Second) // as a mount does
					w.sdk = w.runs
					require.Equal(t, []string{"run/latest"}, w.names("run/"))
					w.write("run/900", 9)
					w.write("run/latest", 9)
					time.Sleep(2 * time.Second)
					w.failFor(17*time.Second, fault)
					ctx, cancel := context.WithTimeout(w.ctx, time.Minute)
					defer cancel()
					w.ctx = ctx
					call(w)
				})
			})
		}
	}
}

func TestOutageThatOutlastsACallIsAnError(t *testing.T) {
	withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
		w.down.Store(true)
		ctx, cancel := context.WithTimeout(w.ctx, 10*time.Second)
		defer cancel()
		_, err := w.runs.Get(ctx, []byte("run/latest"))
		require.ErrorIs(t, err, kvd.ErrOriginUnavailable)
	})
}

func TestSaveAndReadBackNeedNoOrigin(t *testing.T) {
	for name, fault := range originFaults {
		t.Run(name, func(t *testing.T) {
			withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
				release := w.holdUploads()
				defer release()
				fault(w)
				w.runs = w.dial("runs")
				began := time.Now()
				for _, size := range []int{9, 3 << 20} {
					w.store("run/latest", randomValue(size))
					w.requireValue("run/latest", randomValue(size))
					require.Equal(t, randomValue(size), readAll(t, w.dial("runs"), "run/latest"))
				}
				require.Less(t, time.Since(began), time.Second, "in virtual time")
				w.failFor(0, fault)
			})
		})
	}
}

// readAll reads a key through a Reader.
func readAll(t *testing.T, c *core.Client, key string) []byte {
	r, err := c.Open(t.Context(), []byte(key))
	require.NoError(t, err)
	defer r.Close()
	value, err := io.ReadAll(r)
	require.NoError(t, err)
	return value
}

func TestFirstOpenFindsAVersionThatCanBeRead(t *testing.T) {
	looks := map[string]func(*cacheFixture){
		"list": func(c *cacheFixture) { c.list("") },
		"stat": func(c *cacheFixture) {
			_, err := c.sdk.Stat(c.ctx, []byte("file"))
			require.NoError(c.t, err)
		},
		"another client reads the start": func(c *cacheFixture) {
			r, err := c.dial("data").Open(c.ctx, []byte("file"))
			require.NoError(c.t, err)
			defer r.Close()
			if r.Size() > layout.ChunkSize {
				_, err = r.ReadAt(make([]byte, 1), 0)
				require.NoError(c.t, err)
			}
		},
	}
	for name, look := range looks {
		for _, size := range []int{0, 100, 20 * layout.ChunkSize} {
			t.Run(fmt.Sprint(name, "/", size), func(t *testing.T) {
				withCache(t, 1, func(t *testing.T, c *cacheFixture) {
					c.write("file", size)
					look(c)
					time.Sleep(time.Millisecond)
					c.write("file", size+1)
					allowed := [][]byte{randomValue(size + 1)}
					if size <= layout.ChunkSize && strings.HasPrefix(name, "another") { // it is cached
						allowed = append(allowed, randomValue(size))
					}
					got := readAll(t, c.sdk, "file")
					require.True(t, slices.ContainsFunc(allowed, func(want []byte) bool { return bytes.Equal(want, got) }))
				})
			})
		}
	}
}

func TestRequestsOfOpens(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.write("small", 100)
		c.write("large", 2*layout.ChunkSize)
		c.warm(kvd.WarmOptions{})
		c.list("")
		require.Zero(t, c.requestsOf(func() { readAll(t, c.sdk, "small") }))
		require.EqualValues(t, 1, c.requestsOf(func() { readAll(t, c.sdk, "large") }))
		require.Zero(t, c.requestsOf(func() { readAll(t, c.sdk, "large") }))
	})
}

func TestOldAnswerCannotContradictRecord(t *testing.T) {
	withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
		reader := w.dial("runs").CacheListings(time.Minute)
		time.Sleep(time.Second)
		key := []byte("run/model")
		_, err := reader.Stat(w.ctx, key)
		require.ErrorIs(t, err, kvd.ErrNotFound, "the key's owner remembers this")
		version := w.store(string(key), []byte("new"))
		w.flush()

		// The next leader does not know when the upload ended.
		w.rotateLeaders(cacheShards, 0)
		w.rotateLeaders(cacheShards, 1)
		info, err := reader.Stat(w.ctx, key)
		require.NoError(t, err)
		require.Equal(t, version, info.Version)
	})
}

// This test is not marked as slow, because broken variants run with -short.
func TestOldAnswerEndsWithRecord(t *testing.T) {
	withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
		keys := make([][]byte, 1000) // enough tombstones to be pruned
		for i := range keys {
			keys[i] = w.write(fmt.Sprint("run/old-", i), 1)
		}
		w.cfg.MaxAge = time.Hour
		reader := w.dial("runs").CacheListings(time.Hour)
		time.Sleep(time.Second)
		_, err := reader.Stat(w.ctx, keys[0])
		require.NoError(t, err)
		for _, r := range w.runs.DeleteMany(w.ctx, keys) {
			require.NoError(t, r.Err)
		}
		w.flush()
		time.Sleep(2 * time.Minute)
		_, hasRecord := w.record(string(keys[0]))
		require.False(t, hasRecord)
		_, err = reader.Stat(w.ctx, keys[0])
		require.ErrorIs(t, err, kvd.ErrNotFound)
	})
}
