package read

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// putKeys stores n keys, each with itself as its value, and lets the Reader learn their locations.
func (f *fixture) putKeys(t *testing.T, n int) (keys []string) {
	for i := range n {
		key := fmt.Sprint("key ", i)
		f.Put(key, key)
		f.want(t, key, key)
		keys = append(keys, key)
	}
	return keys
}

// checkKey gets a key of putKeys. Any goroutine may call it.
func (f *fixture) checkKey(t *testing.T, key string) {
	value, err := f.get(t, key)
	if err != nil || value != key {
		t.Errorf("get %q: %q, %v", key, value, err)
	}
}

// Gets that arrive while a batch is in flight share the next batch's quorum check, whatever their
// shards. The end-to-end tests check how much free-running callers share.
func TestQueuedGetsShareBatch(t *testing.T) {
	const gets = 16
	// The first get sends a batch each to its leader and one voter. All others share one more batch
	// to each node that they need.
	const firstBatches = 2
	for _, test := range []struct{ shards, nodesRead int }{
		{shards: 1, nodesRead: 2},
		{shards: 8, nodesRead: 3},
		{shards: 128, nodesRead: 3},
	} {
		runVirtual(t, fmt.Sprint(test.shards, " shards"), func(t *testing.T) {
			net := netOptions{run: clienttest.Delayed(t, 50*time.Microsecond)}
			f := start(t, clienttest.Options{Shards: test.shards}, net, nil)
			keys := f.putKeys(t, gets)
			s := f.during(func() {
				var wg sync.WaitGroup
				for _, key := range keys {
					wg.Go(func() { f.checkKey(t, key) })
					synctest.Wait()
				}
				wg.Wait()
			})
			require.EqualValues(t, gets, s.ObjectReads)
			require.EqualValues(t, firstBatches+test.nodesRead, s.RecordReads, "one READ for each batch")
		})
	}
}

// Batches are reused, and must still give each of many free-running callers its own value.
func TestConcurrentGetsReturnTheirOwnValues(t *testing.T) {
	const callers, getsPerCaller = 16, 200
	for _, shards := range []int{1, 8, 128} {
		runVirtual(t, fmt.Sprint(shards, " shards"), func(t *testing.T) {
			net := netOptions{run: clienttest.Delayed(t, 300*time.Microsecond)}
			f := start(t, clienttest.Options{Shards: shards}, net, nil)
			keys := f.putKeys(t, 4*callers)
			s := f.during(func() {
				var wg sync.WaitGroup
				for caller := range callers {
					wg.Go(func() {
						for i := range getsPerCaller {
							f.checkKey(t, keys[(caller+i)%len(keys)])
						}
					})
				}
				wg.Wait()
			})
			require.EqualValues(t, callers*getsPerCaller, s.gets(Linearizable, "fake"))
		})
	}
}

// A new leader acknowledges a write after a batch's READs execute but before their results arrive.
// A get that starts afterward must not reuse that batch's check of the Raft term.
func TestConfirmationIsNotReused(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		h := &clienttest.Gate{}
		f := start(t, clienttest.Options{}, netOptions{run: h.Run}, func(c *config) { c.HedgeMin = 10 * time.Second })
		f.Put(theKey, "old")
		f.want(t, theKey, "old")

		h.Set(1, true)
		first := make(chan string, 1)
		go func() {
			v, _ := f.get(t, theKey)
			first <- v
		}()
		testutil.Eventually(t, "the first get's batch", func() bool { return h.Count() == 1 })
		f.Partition(1)
		f.Locked(func() { f.Elect(1, 2, 6) })
		f.Put(theKey, "new") // the write is acknowledged here

		second := make(chan string, 1)
		go func() {
			v, _ := f.get(t, theKey)
			second <- v
		}()
		testutil.Eventually(t, "the second get to be queued", func() bool {
			f.c.scheduler.mu.Lock()
			defer f.c.scheduler.mu.Unlock()
			return len(f.c.scheduler.queueLocked(f.c.cluster.Members.Session(1)).waiting) == 1
		})
		h.Release()
		require.Equal(t, "new", <-second)
		require.Contains(t, []string{"old", "new"}, <-first, "a get concurrent with the write may return either value")
	})
}

// A hung or dead voter delays one get briefly and later gets not at all.
func TestHedge(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		h := &clienttest.Gate{}
		f := start(t, clienttest.Options{}, netOptions{run: h.Run}, func(c *config) { c.HedgeMin = 50 * time.Millisecond })
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		h.Set(2, false)
		// Make node 2 the nearest voter so that it is tried first.
		f.c.cluster.Members.Session(2).Health.Answered()
		f.c.cluster.Members.Session(2).RecordLatency(100 * time.Microsecond)
		f.c.cluster.Members.Session(3).RecordLatency(500 * time.Microsecond)
		s := f.during(func() {
			began := time.Now()
			f.want(t, theKey, "1")
			require.Less(t, time.Since(began), time.Second)
		})
		require.EqualValues(t, 1, s.Hedges)
		require.Empty(t, s.Fallbacks)
		s = f.during(func() {
			for range 20 {
				f.want(t, theKey, "1")
			}
		})
		require.Less(t, s.Hedges, uint64(5), "the slow voter must be avoided")
		require.EqualValues(t, 20, s.Confirmed)
		h.Release()
		testutil.Eventually(t, "the voter's slow flag to clear", func() bool {
			return f.c.cluster.Members.Session(2).Health.State() == nodehealth.Healthy
		})
		f.Nodes[1].Kill()
		s = f.during(func() {
			for range 20 {
				f.want(t, theKey, "1")
			}
		})
		require.Empty(t, s.Fallbacks)
	})
}

// A get whose READs to the leader hang completes once another node is elected.
func TestHangingLeader(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		h := &clienttest.Gate{}
		f := start(t, clienttest.Options{}, netOptions{run: h.Run}, func(c *config) {
			c.ConnectTimeout = 300 * time.Millisecond
		})
		f.Put(theKey, "old")
		f.want(t, theKey, "old")
		h.Set(1, false)
		f.Locked(func() { f.Nodes[0].Hung = true })
		got := make(chan string, 1)
		go func() {
			v, err := f.get(t, theKey)
			if err != nil {
				v = err.Error()
			}
			got <- v
		}()
		testutil.Eventually(t, "the get to block", func() bool { return h.Count() > 0 })
		f.Partition(1)
		f.Locked(func() { f.Elect(1, 3, 6) })
		f.Put(theKey, "new")
		require.Equal(t, "new", <-got)
		h.Release()
	})
}

// A get that finds the leader dead waits for the election and succeeds.
func TestLeaderDies(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, nil)
		f.Put(theKey, "old")
		f.want(t, theKey, "old")
		f.Nodes[0].Kill()
		got := make(chan error, 1)
		go func() {
			_, err := f.get(t, theKey)
			got <- err
		}()
		testutil.Eventually(t, "the get to retry", func() bool { return len(f.c.Stats().Retries) > 0 })
		f.Locked(func() { f.Elect(1, 3, 6) })
		require.NoError(t, <-got)
		f.want(t, theKey, "old")
	})
}

// A canceled get returns immediately, and its late READs do not corrupt later gets.
func TestCanceledGet(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		h := &clienttest.Gate{}
		f := start(t, clienttest.Options{}, netOptions{run: h.Run}, nil)
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		for _, key := range []string{theKey, "uncached key"} {
			h.Set(1, false)
			ctx, cancel := context.WithCancel(context.Background())
			done := make(chan error, 1)
			go func() {
				_, err := f.read(ctx, []byte(key))
				done <- err
			}()
			testutil.Eventually(t, "the READ to be posted", func() bool { return h.Count() > 0 })
			cancel()
			err := <-done
			require.ErrorIs(t, err, context.Canceled)
			require.False(t, errors.Is(err, kvd.ErrUnavailable))
			for i := range 50 {
				k := fmt.Sprint("filler ", i)
				f.Put(k, k)
			}
			h.Release()
			for i := range 50 {
				k := fmt.Sprint("filler ", i)
				f.want(t, k, k)
			}
		}
	})
}

// Nearby control records are merged into one READ, and each record can be located in the result.
func TestSpans(t *testing.T) {
	for _, c := range []struct {
		slots []uint32
		spans int
	}{
		{slots: []uint32{5}, spans: 1},
		{slots: []uint32{5, 5, 5}, spans: 1},
		{slots: []uint32{0, 1, 2, 3}, spans: 1},
		{slots: []uint32{9, 3, 7}, spans: 1},
		{slots: []uint32{0, mergeGap}, spans: 1},
		{slots: []uint32{0, mergeGap + 1}, spans: 2},
		{slots: []uint32{4000, 0, 2000}, spans: 3},
		{slots: []uint32{0, 63, 64, 130, 191}, spans: 2},
	} {
		var f recordSet
		for _, slot := range c.slots {
			f.add(slot)
		}
		f.raw = make([]byte, f.plan())
		require.Len(t, f.spans, c.spans, "%v", c.slots)
		for _, p := range f.spans {
			for i := range p.count {
				copy(f.raw[p.at+int(i)*layout.RecordSize:], layout.AppendRecord(nil, layout.Record{Shard: uint64(p.first + i)}))
			}
		}
		for _, slot := range c.slots {
			require.EqualValues(t, slot, f.record(slot).Shard)
		}
	}
}

// When a connection silently drops READs, gets bypass it and the connection is replaced.
func TestStalledConnection(t *testing.T) {
	for name, c := range map[string]struct {
		query bool
		cache int
		read  func(f *fixture) error
	}{
		"batch":  {read: (*fixture).getTheKey},
		"bucket": {cache: -1, read: (*fixture).getTheKey},
		"lookup": {query: true, cache: -1, read: (*fixture).getTheKey},
		"many": {read: func(f *fixture) error {
			return f.readMany(context.Background(), [][]byte{[]byte(theKey)})[0].Err
		}},
		"many, buckets": {cache: -1, read: func(f *fixture) error {
			return f.readMany(context.Background(), [][]byte{[]byte(theKey)})[0].Err
		}},
		"stale": {read: func(f *fixture) error {
			_, err := f.read(context.Background(), []byte(theKey), Stale)
			return err
		}},
	} {
		runVirtual(t, name, func(t *testing.T) {
			drop := &dropper{}
			f := start(t, clienttest.Options{}, netOptions{run: drop.run, query: c.query}, func(cfg *config) {
				cfg.StallTimeout = 500 * time.Millisecond
				if c.cache != 0 {
					cfg.MaxLocations = c.cache
				}
			})
			f.Put(theKey, "1")
			require.NoError(t, c.read(f))
			drop.set(1)
			old := f.c.cluster.Members.Session(1)
			require.NoError(t, c.read(f))
			testutil.Eventually(t, "the connection to be marked stalled", func() bool {
				return old.Health.State() == nodehealth.Failed
			})
			began := time.Now()
			for range 5 {
				require.NoError(t, c.read(f))
			}
			require.Less(t, time.Since(began), 4*session.AttemptTimeout, "gets must avoid a stalled connection")
			testutil.Eventually(t, "a new connection", func() bool {
				s := f.c.cluster.Members.Session(1)
				return s != nil && s != old
			})
			drop.set()
			testutil.Eventually(t, "the stalled batches to complete", func() bool {
				return old.Health.State() != nodehealth.Failed
			})
			testutil.Eventually(t, "one-sided reads", func() bool {
				s := f.during(func() { require.NoError(t, c.read(f)) })
				return s.gets(Linearizable, "fake")+s.gets(Stale, "fake") == 1
			})
		})
	}
}

func (f *fixture) getTheKey() error {
	_, err := f.read(context.Background(), []byte(theKey))
	return err
}

// If all other voters are stalled, gets fall back to gRPC without waiting for them.
func TestStalledVoters(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		drop := &dropper{}
		f := start(t, clienttest.Options{}, netOptions{run: drop.run}, nil)
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		drop.set(2, 3)
		f.want(t, theKey, "1")
		testutil.Eventually(t, "both voters to be marked stalled", func() bool {
			return f.c.cluster.Members.Session(2).Health.State() == nodehealth.Failed &&
				f.c.cluster.Members.Session(3).Health.State() == nodehealth.Failed
		})
		began := time.Now()
		f.want(t, theKey, "1")
		require.Less(t, time.Since(began), session.AttemptTimeout)
		require.NotZero(t, f.c.Stats().Fallbacks["voters"])
	})
}

// dropper discards the batches sent to selected nodes.
type dropper struct {
	mu    sync.Mutex
	nodes []uint64
}

func (d *dropper) run(n *clienttest.Node, _ *rdma.Batch, exec func() error, done func(error)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !slices.Contains(d.nodes, n.ID) {
		go done(exec())
	}
}

func (d *dropper) set(nodes ...uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.nodes = nodes
}
