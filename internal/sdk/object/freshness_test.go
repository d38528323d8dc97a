package object_test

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

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// liveRanks is the number of clients that must share their requests to the origin.
const liveRanks = 64

// delayReads makes each lookup and read of the fixture's origin take some time after its effect.
func delayReads(c *servertest.CacheFixture, latency time.Duration) {
	c.OnOrigin(func(op string) error {
		if op != "list" {
			time.Sleep(latency)
		}
		return nil
	})
}

// requestsOf returns the number of requests that the origin gets during f, none of which may read data.
func requestsOf(c *servertest.CacheFixture, f func()) int64 {
	c.Driver.Requests.Store(0)
	c.Driver.BytesRead.Store(0)
	f()
	require.Zero(c.T, c.Driver.BytesRead.Load())
	return c.Driver.Requests.Load()
}

func TestLiveReadsFollowTheOrigin(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(20)
		require.Equal(t, kvd.ChunkStats{Origin: 20}, c.Epoch(c.Client, keys...))
		require.EqualValues(t, 20, c.Driver.Requests.Load(), "a first read takes one request")
		require.Zero(t, requestsOf(c, func() { c.Epoch(c.Client, keys...) }))

		require.ErrorIs(t, c.GetErr("late"), kvd.ErrNotFound)
		c.Epoch(c.Client, c.WriteFile("late", 1))

		c.Epoch(c.Dial("data"), c.WriteFile("late", 2))
		c.WriteFile("late", 3)
		c.Client.Reopen()
		c.Epoch(c.Client, []byte("late"))

		c.WriteFile("late", 4)
		time.Sleep(time.Minute + time.Millisecond)
		c.Epoch(c.Client, []byte("late"))
		require.EqualValues(t, 20, requestsOf(c, func() { c.Epoch(c.Client, keys...) }))
	})
}

func TestNewClientPassesOverSlowLookup(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("model", 1)
		delayReads(c, 2*time.Second)
		var early sync.WaitGroup
		early.Go(func() { _ = c.GetErr("model") })
		time.Sleep(time.Second)
		c.WriteFile("model", 2)
		c.Epoch(c.Dial("data"), key)
		early.Wait()
	})
}

func TestLiveBatchIsConcurrent(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(700)
		delayReads(c, 50*time.Millisecond)
		start := time.Now() // on the virtual clock
		c.Epoch(c.Client, keys...)
		require.Less(t, time.Since(start), 2*time.Second)
	})
}

func TestLiveRanksShareRequests(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("model/weights", 1000)
		c.Warm(kvd.WarmOptions{})
		delayReads(c, 20*time.Millisecond)
		var ranks []*core.Client
		opening := requestsOf(c, func() {
			for range liveRanks {
				ranks = append(ranks, c.Dial("s3://files/model"))
				time.Sleep(10 * time.Millisecond)
			}
		})
		require.LessOrEqual(t, opening, int64(1))

		reading := requestsOf(c, func() {
			for _, rank := range ranks {
				_, err := rank.Get(c.Ctx, []byte("weights"))
				require.NoError(t, err)
			}
		})
		require.EqualValues(t, 1, reading)

		c.OnOrigin(func(string) error {
			time.Sleep(time.Second)
			return nil
		})
		listing := requestsOf(c, func() {
			var all sync.WaitGroup
			for _, rank := range ranks {
				all.Go(func() {
					for _, err := range rank.List(c.Ctx, nil, core.KeysOnly()) {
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
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		keys := make([][]byte, 10_000)
		for i := range keys {
			keys[i] = c.WriteFile(fmt.Sprintf("train/%05d", i), 10)
		}
		c.Warm(kvd.WarmOptions{})
		c.Client = c.Dial("data")
		items := c.List("train/")
		require.Len(t, items, len(keys))
		for i, it := range items {
			require.Equal(t, keys[i], it.Key)
		}
		require.Zero(t, requestsOf(c, func() { c.Epoch(c.Client, keys...) }))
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
	*servertest.WritableFixture
	down  atomic.Bool
	delay atomic.Int64
}

func withCleanRecord(t *testing.T, f func(*testing.T, *recordsFixture)) {
	servertest.Virtual(t, func(t *testing.T) {
		w := &recordsFixture{}
		w.WritableFixture = servertest.StartWritable(t, 3, 0, func(s *origin.Store) {
			open := s.Open
			s.Open = func(path string) (origin.Driver, error) {
				d, err := open(path)
				return outageDriver{d, &w.down, &w.delay}, err
			}
		})
		w.Client = w.Runs
		w.Store("run/latest", []byte("100"))
		w.Flush()
		f(t, w)
	})
}

func TestCleanRecordsNeverHideTheOrigin(t *testing.T) {
	withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
		// A deferred log holds the directory's watermark back.
		_, err := w.Runs.Append(w.Ctx, []byte("run/log"), []byte("line"))
		require.NoError(t, err)
		versions := map[string]uint64{}
		for _, name := range []string{"appended", "conditional", "deleted", "gone", "listed", "renamed", "step/a"} {
			versions[name] = w.Store("run/"+name, []byte("old"))
		}
		testutil.Eventually(t, "the last file is uploaded", func() bool { return !w.List("run/step/")[0].Dirty })
		for _, name := range []string{"appended", "conditional", "latest", "listed", "renamed"} {
			w.WriteFile("run/"+name, 9)
		}
		require.NoError(t, os.RemoveAll(filepath.Join(w.Dir, "run/step")))
		require.NoError(t, os.Remove(filepath.Join(w.Dir, "run/gone")))

		w.RequireValue("run/latest", servertest.RandomValue(9))
		_, err = w.Runs.Append(w.Ctx, []byte("run/appended"), []byte("+"))
		require.NoError(t, err)
		w.RequireValue("run/appended", append(servertest.RandomValue(9), '+'))
		_, err = w.Runs.Put(w.Ctx, []byte("run/conditional"), nil, core.IfVersion(versions["conditional"]))
		require.ErrorIs(t, err, kvd.ErrConflict)
		w.Store("run/gone", nil, core.IfAbsent())
		_, err = w.Runs.Rename(w.Ctx, []byte("run/renamed"), []byte("run/target"))
		require.NoError(t, err)
		w.RequireValue("run/target", servertest.RandomValue(9))
		w.Remove("run/deleted")
		w.Flush()

		w.WriteFile("run/deleted", 9)
		require.Equal(t, "run/appended run/conditional run/deleted run/gone run/latest run/listed run/log run/target",
			w.CacheFixture.Names("run/", core.Delimiter([]byte("/"))))
		require.EqualValues(t, 9, w.List("run/listed")[0].Size)
	})
}

func TestLostRequestIsRepeated(t *testing.T) {
	withCleanRecord(t, func(_ *testing.T, w *recordsFixture) {
		for i := range 3 { // each node leads once, so one of them is also the key's owner
			w.RotateLeaders(servertest.CacheShards, i)
			w.WriteFile("run/latest", 9+i)
			w.delay.Store(int64(time.Hour))
			time.AfterFunc(5*time.Second, func() { w.delay.Store(0) })
			w.RequireValue("run/latest", servertest.RandomValue(9+i))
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
		"list":          func(w *recordsFixture) { require.Equal(w.T, []string{"run/900", "run/latest"}, w.Names("run/")) },
		"stat":          func(w *recordsFixture) { require.EqualValues(w.T, 9, w.Stat("run/900").Size) },
		"read a record": func(w *recordsFixture) { w.RequireValue("run/latest", servertest.RandomValue(9)) },
		"create": func(w *recordsFixture) {
			_, err := w.Runs.Put(w.Ctx, []byte("run/900"), nil, core.IfAbsent())
			require.ErrorIs(w.T, err, kvd.ErrConflict)
		},
	}
	for faultName, fault := range originFaults {
		for callName, call := range calls {
			t.Run(faultName+"/"+callName, func(t *testing.T) {
				withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
					w.Runs = w.Runs.CacheListings(time.Second) // as a mount does
					w.Client = w.Runs
					require.Equal(t, []string{"run/latest"}, w.Names("run/"))
					w.WriteFile("run/900", 9)
					w.WriteFile("run/latest", 9)
					time.Sleep(2 * time.Second)
					w.failFor(17*time.Second, fault)
					ctx, cancel := context.WithTimeout(w.Ctx, time.Minute)
					defer cancel()
					w.Ctx = ctx
					call(w)
				})
			})
		}
	}
}

func TestOutageThatOutlastsACallIsAnError(t *testing.T) {
	withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
		w.down.Store(true)
		ctx, cancel := context.WithTimeout(w.Ctx, 10*time.Second)
		defer cancel()
		_, err := w.Runs.Get(ctx, []byte("run/latest"))
		require.ErrorIs(t, err, kvd.ErrOriginUnavailable)
	})
}

func TestSaveAndReadBackNeedNoOrigin(t *testing.T) {
	for name, fault := range originFaults {
		t.Run(name, func(t *testing.T) {
			withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
				release := w.HoldUploads()
				defer release()
				fault(w)
				w.Runs = w.Dial("runs")
				began := time.Now()
				for _, size := range []int{9, 3 << 20} {
					w.Store("run/latest", servertest.RandomValue(size))
					w.RequireValue("run/latest", servertest.RandomValue(size))
					require.Equal(t, servertest.RandomValue(size), readAll(t, w.Dial("runs"), "run/latest"))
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
	looks := map[string]func(*servertest.CacheFixture){
		"list": func(c *servertest.CacheFixture) { c.List("") },
		"stat": func(c *servertest.CacheFixture) {
			_, err := c.Client.Stat(c.Ctx, []byte("file"))
			require.NoError(c.T, err)
		},
		"another client reads the start": func(c *servertest.CacheFixture) {
			r, err := c.Dial("data").Open(c.Ctx, []byte("file"))
			require.NoError(c.T, err)
			defer r.Close()
			if r.Size() > layout.ChunkSize {
				_, err = r.ReadAt(make([]byte, 1), 0)
				require.NoError(c.T, err)
			}
		},
	}
	for name, look := range looks {
		for _, size := range []int{0, 100, 20 * layout.ChunkSize} {
			t.Run(fmt.Sprint(name, "/", size), func(t *testing.T) {
				servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
					c.WriteFile("file", size)
					look(c)
					time.Sleep(time.Millisecond)
					c.WriteFile("file", size+1)
					allowed := [][]byte{servertest.RandomValue(size + 1)}
					if size <= layout.ChunkSize && strings.HasPrefix(name, "another") { // it is cached
						allowed = append(allowed, servertest.RandomValue(size))
					}
					got := readAll(t, c.Client, "file")
					require.True(t, slices.ContainsFunc(allowed, func(want []byte) bool { return bytes.Equal(want, got) }))
				})
			})
		}
	}
}

func TestRequestsOfOpens(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("small", 100)
		c.WriteFile("large", 2*layout.ChunkSize)
		c.Warm(kvd.WarmOptions{})
		c.List("")
		require.Zero(t, requestsOf(c, func() { readAll(t, c.Client, "small") }))
		require.EqualValues(t, 1, requestsOf(c, func() { readAll(t, c.Client, "large") }))
		require.Zero(t, requestsOf(c, func() { readAll(t, c.Client, "large") }))
	})
}

func TestStaleMetadataCannotContradictRecord(t *testing.T) {
	withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
		reader := w.Dial("runs").CacheListings(time.Minute)
		time.Sleep(time.Second)
		key := []byte("run/model")
		_, err := reader.Stat(w.Ctx, key)
		require.ErrorIs(t, err, kvd.ErrNotFound, "the key's owner remembers this")
		version := w.Store(string(key), []byte("new"))
		w.Flush()

		// The next leader does not know when the upload ended.
		w.RotateLeaders(servertest.CacheShards, 0)
		w.RotateLeaders(servertest.CacheShards, 1)
		info, err := reader.Stat(w.Ctx, key)
		require.NoError(t, err)
		require.Equal(t, version, info.Version)
	})
}

// This test is not marked as slow, because broken variants run with -short.
func TestStaleMetadataEndsWithRecord(t *testing.T) {
	withCleanRecord(t, func(t *testing.T, w *recordsFixture) {
		keys := make([][]byte, 1000) // enough tombstones to be pruned
		for i := range keys {
			keys[i] = w.WriteFile(fmt.Sprint("run/old-", i), 1)
		}
		w.ClientConfig.MaxAge = time.Hour
		reader := w.Dial("runs").CacheListings(time.Hour)
		time.Sleep(time.Second)
		_, err := reader.Stat(w.Ctx, keys[0])
		require.NoError(t, err)
		for _, r := range w.Runs.DeleteMany(w.Ctx, keys) {
			require.NoError(t, r.Err)
		}
		w.Flush()
		time.Sleep(2 * time.Minute)
		_, hasRecord := w.Record(string(keys[0]))
		require.False(t, hasRecord)
		_, err = reader.Stat(w.Ctx, keys[0])
		require.ErrorIs(t, err, kvd.ErrNotFound)
	})
}
