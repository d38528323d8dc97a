//go:build !race

// These tests are single-threaded and slow under the race detector.

package arena

import (
	"container/list"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var zeros [layout.ChunkSize]byte

// dataset is a set of items that are read the way that clients read them: the arena learns of a
// miss at once, but of a hit only through a later report.
type dataset struct {
	*fixture
	items   []Item
	rng     *rand.Rand
	pending []uint64
	loss    float64 // fraction of the client's access reports that are dropped
}

// dataset returns items whose sizes add up to about the given total. Each value has size ± spread
// bytes.
func (r *fixture) dataset(name string, total, size, spread int) *dataset {
	w := &dataset{fixture: r, rng: rand.New(rand.NewPCG(1, 2))}
	for i := range total / size {
		value := zeros[:size-spread+w.rng.IntN(2*spread+1)]
		w.items = append(w.items, Item{Key: fmt.Appendf(nil, "%s%06d", name, i), Value: value, Version: 1})
	}
	return w
}

// namespace returns a fixture for another namespace of the same arena.
func (r *fixture) namespace(id uint32) *fixture {
	other := &fixture{t: r.t, a: r.a, n: r.a.OpenNamespace(id), clock: r.clock, recs: r.recs}
	for i, rec := range r.recs {
		other.shards = append(other.shards, other.n.OpenShard(uint32(i+1), rec))
	}
	return other
}

func (w *dataset) write() *dataset {
	for _, it := range w.items {
		w.shard(string(it.Key)).Put(it)
	}
	return w
}

// read reads the given items over about five seconds and returns the hit ratio.
func (w *dataset) read(order []int) float64 {
	hits := 0
	for step, i := range order {
		it := w.items[i]
		s := w.shard(string(it.Key))
		if _, ok := s.Lookup(it.Key); ok {
			hits++
			w.pending = append(w.pending, uint64(s.hash(it.Key).Tag(s.id)))
		} else {
			s.Admit(it)
		}
		tick := (step+1)%(len(order)/5) == 0
		if tick || len(w.pending) == 64 {
			if w.rng.Float64() >= w.loss {
				w.n.RecordReads(w.pending)
			}
			w.pending = w.pending[:0]
		}
		if tick {
			w.wait(1)
		}
	}
	return float64(hits) / float64(len(order))
}

// epochs reads every item n times in shuffled order and returns the last hit ratio.
func (w *dataset) epochs(n int) (ratio float64) {
	for range n {
		ratio = w.read(w.rng.Perm(len(w.items)))
	}
	w.t.Logf("hit ratio after %d more epochs: %.3f", n, ratio)
	return ratio
}

// forSizes runs f with small samples and with ImageNet-sized ones. Both span many size classes.
func forSizes(t *testing.T, f func(t *testing.T, r *fixture, limit, size int)) {
	for _, tc := range []struct{ limit, size int }{
		{limit: 8 << 20, size: 4 << 10},
		{limit: 128 << 20, size: 110 << 10},
	} {
		t.Run(fmt.Sprintf("%dKiB", tc.size>>10), func(t *testing.T) {
			if tc.limit > 8<<20 {
				testutil.Slow(t)
			}
			f(t, newFixture(t, Config{Shards: 4, LimitBytes: uint64(tc.limit)}), tc.limit, tc.size)
		})
	}
}

func TestReleasedKeysMakeRoom(t *testing.T) {
	const limit, size = 8 << 20, 4 << 10
	r := newFixture(t, Config{Shards: 4, LimitBytes: limit})
	previous := r.dataset("a", 2*limit, size, 0)
	previous.epochs(3)
	next := r.dataset("b", limit/4, size, 0)
	for _, it := range previous.items {
		r.shard(string(it.Key)).Release(it.Key)
	}
	require.Greater(t, next.epochs(2), 0.99)
}

func TestShuffledEpochs(t *testing.T) {
	testutil.Slow(t)
	for name, tc := range map[string]struct {
		fits, loss, want float64
		written          bool
	}{
		"a twentieth fits":      {fits: 0.05, want: 0.04},
		"a quarter fits":        {fits: 0.25, want: 0.22},
		"three quarters fit":    {fits: 0.75, want: 0.66},
		"written first":         {fits: 0.25, want: 0.22, written: true},
		"half the reports lost": {fits: 0.25, want: 0.12, loss: 0.5},
	} {
		t.Run(name, func(t *testing.T) {
			forSizes(t, func(t *testing.T, r *fixture, limit, size int) {
				w := r.dataset("a", int(float64(limit)/tc.fits), size, size/2)
				w.loss = tc.loss
				if tc.written {
					w.write()
				}
				require.Greater(t, w.epochs(3), tc.want)
				require.Greater(t, w.epochs(7), tc.want)
			})
		})
	}
}

func TestDatasetChange(t *testing.T) {
	forSizes(t, func(t *testing.T, r *fixture, limit, size int) {
		r.dataset("a", 4*limit, size, size/2).epochs(3)
		require.Greater(t, r.dataset("b", 4*limit, size, size/2).epochs(4), 0.21)
		require.Greater(t, r.dataset("c", limit/2, size, size/2).epochs(6), 0.9)
	})
}

// zipf returns n item numbers with a Zipf distribution of exponent 0.99.
func (w *dataset) zipf(n int) []int {
	cdf := make([]float64, len(w.items))
	sum := 0.0
	for i := range cdf {
		sum += math.Pow(float64(i+1), -0.99)
		cdf[i] = sum
	}
	order := make([]int, n)
	for i := range order {
		order[i], _ = slices.BinarySearch(cdf, w.rng.Float64()*sum)
	}
	return order
}

// lru simulates an exact LRU cache with no memory overhead, and returns its hit ratio over the
// second half of the given access sequence.
func (w *dataset) lru(order []int, free int) float64 {
	queue := list.New()
	resident := map[int]*list.Element{}
	hits := 0
	for step, i := range order {
		if e := resident[i]; e != nil {
			queue.MoveToFront(e)
			if step >= len(order)/2 {
				hits++
			}
			continue
		}
		resident[i] = queue.PushFront(i)
		for free -= len(w.items[i].Value); free < 0; {
			oldest := queue.Remove(queue.Back()).(int)
			delete(resident, oldest)
			free += len(w.items[oldest].Value)
		}
	}
	return float64(hits) / float64(len(order)/2)
}

func TestZipfBeatsLRU(t *testing.T) {
	testutil.Slow(t)
	for times, lead := range map[int]float64{4: 0.02, 10: 0.04, 100: 0.05} {
		t.Run(fmt.Sprintf("data is %d times memory", times), func(t *testing.T) {
			forSizes(t, func(t *testing.T, r *fixture, limit, size int) {
				w := r.dataset("a", times*limit, size, size/2)
				order := w.zipf(100_000)
				w.read(order[:len(order)/2])
				got := w.read(order[len(order)/2:])
				lru := w.lru(order, limit)
				t.Logf("hit ratio %.3f, LRU %.3f", got, lru)
				require.Greater(t, got, lru+lead)
			})
		})
	}
}

const testLimit = 16 << 20

// filled returns a dataset whose items have all been written to an arena that is too small to hold
// them.
func filled(t *testing.T, size int) *dataset {
	r := newFixture(t, Config{Shards: 4, LimitBytes: testLimit, MinRegionBytes: 1 << 20})
	return r.dataset("a", testLimit*5/4, size, 0).write()
}

func TestMemoryMovesToSizeClassInUse(t *testing.T) {
	b := filled(t, 16<<10).dataset("b", testLimit/4, 64<<10, 0).write()
	require.EqualValues(t, 1, b.epochs(12))
}

func TestMemoryMovesToNamespaceInUse(t *testing.T) {
	b := filled(t, 16<<10).namespace(2).dataset("b", testLimit*2/3, 16<<10, 0).write()
	require.EqualValues(t, 1, b.epochs(16))
}

func TestCompetingNamespacesConverge(t *testing.T) {
	a := filled(t, 16<<10)
	b := a.namespace(2).dataset("b", testLimit*5/4, 16<<10, 0)
	run := func() {
		for range 12 {
			a.read(a.rng.Perm(len(a.items)))
			b.read(b.rng.Perm(len(b.items)))
		}
	}
	run()
	require.InDelta(t, testLimit/2, b.n.Stats().RegisteredBytes, testLimit/8)
	gen := a.recs[0].layoutGen()
	run()
	require.Equal(t, gen, a.recs[0].layoutGen(), "memory is still moving")
}

func TestWritesDisplaceOnlyInactiveNamespaces(t *testing.T) {
	a := filled(t, 16<<10)
	b := a.namespace(2).dataset("b", testLimit/2, 16<<10, 0)
	write := func() uint64 {
		for range 5 {
			b.write().wait(15)
		}
		return b.n.Stats().RegisteredBytes
	}
	require.LessOrEqual(t, write(), uint64(testLimit/8))
	a.wait(inactiveTicks)
	require.GreaterOrEqual(t, write(), uint64(testLimit/2))
}

func TestLoweredQuotaReleasesMemory(t *testing.T) {
	w := filled(t, 500)
	w.n.SetQuota(testLimit / 4)
	w.wait(9)
	require.EqualValues(t, testLimit, w.n.Stats().RegisteredBytes, "released before the reuse delay")
	require.Greater(t, w.epochs(5), 0.1)
	require.LessOrEqual(t, w.n.Stats().RegisteredBytes, uint64(testLimit/4))
}

func TestArenaFollowsItsLimit(t *testing.T) {
	limit := uint64(testLimit)
	r := newFixture(t, Config{LimitBytes: testLimit, MinRegionBytes: 1 << 20, Limit: func() uint64 { return limit }})
	w := r.dataset("a", testLimit*5/4, 16<<10, 0).write()
	limit = testLimit / 2
	w.wait(30)
	require.EqualValues(t, limit, w.n.Stats().RegisteredBytes)
	limit = testLimit
	w.write()
	require.EqualValues(t, limit, w.n.Stats().RegisteredBytes)
}

func TestReleaseMovesTables(t *testing.T) {
	w := filled(t, 500)
	before := w.route(0)
	require.Positive(t, candidate{owner: w.n, region: w.shards[0].table.region}.release(w.clock.Now(), 0))
	w.epochs(5) // read misses must not use up the pages reserved for the moving index table
	require.NotContains(t, w.n.Regions(), regionID(before.table.Place.Region))
	require.Greater(t, w.route(0).gen, before.gen)
	g := &reader{r: w.fixture, rng: w.rng, pause: func() {}}
	for _, it := range w.items {
		shard := int(w.shard(string(it.Key)).id - 1)
		_, _, out := g.get(shard, w.route(shard), string(it.Key))
		require.Contains(t, []outcome{present, unknown}, out)
	}
}

func TestSmallObjectsDisplaceLargeOnesAtOnce(t *testing.T) {
	large := filled(t, 110<<10)
	var cached []layout.Place
	for _, it := range large.items {
		if loc, ok := large.shard(string(it.Key)).Lookup(it.Key); ok {
			cached = append(cached, loc.Place)
		}
	}
	small := large.dataset("m", 1<<20, 120, 0).write()
	for _, at := range cached {
		require.Equal(t, at, large.n.blockLocked(at).place(), "a cached address must still be the start of a block")
	}
	require.EqualValues(t, 1, small.epochs(1))
}

func TestRecordReadsIgnoresInvalidTags(t *testing.T) {
	w := filled(t, 16<<10)
	before := w.a.accesses.Load()
	require.False(t, w.n.RecordReads([]uint64{0, 1 << 16, math.MaxUint64}))
	require.Equal(t, before, w.a.accesses.Load())
	w.wait(inactiveTicks + 1)
	require.True(t, w.n.RecordReads(nil))
}

func TestShouldLoad(t *testing.T) {
	const limit, size = 8 << 20, 64 << 10
	r := newFixture(t, Config{Shards: 1, LimitBytes: limit})
	hot := Item{Key: []byte("hot"), Value: zeros[:size], Version: 1}
	s := r.shard("hot")
	require.True(t, s.ShouldLoad(hot.Key, size, 1), "memory is free")

	r.dataset("a", 2*limit, size, 0).epochs(1)
	require.False(t, s.ShouldLoad(hot.Key, size, 1), "memory is full")
	for reads := 0; !s.ShouldLoad(hot.Key, size, 1); reads++ {
		require.Less(t, reads, 50, "declined reads count")
	}
	_, resident := s.Admit(hot)
	require.True(t, resident)
}
