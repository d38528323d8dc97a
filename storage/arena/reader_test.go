package arena

import (
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// workload describes a mix of writes.
type workload struct {
	name    string
	keys    int
	maxLen  int // maximum value size in bytes
	deletes int // percentage of writes that are deletes
	loads   int // relative frequency of replacing a whole shard with a Load
	cfg     Config
}

var workloads = []workload{
	{name: "no eviction", keys: 40, maxLen: 200, deletes: 30, cfg: Config{Shards: 2}},
	{name: "overwrites of one size", keys: 4, maxLen: 0, deletes: 5, cfg: Config{Shards: 1}},
	{name: "growing", keys: 2000, maxLen: 20, deletes: 2, cfg: Config{Shards: 2}},
	{
		name:    "tiny",
		keys:    400,
		maxLen:  600,
		deletes: 10,
		cfg:     Config{Shards: 2, LimitBytes: 64 << 10, MinRegionBytes: 16 << 10, ReuseDelay: 1},
	},
	{
		name:    "crowded",
		keys:    600,
		maxLen:  0,
		deletes: 5,
		cfg:     Config{Shards: 1, LimitBytes: 24 << 10, MinRegionBytes: 24 << 10},
	},
	{
		name:    "tiny and large values",
		keys:    60,
		maxLen:  40000,
		deletes: 10,
		cfg:     Config{Shards: 2, LimitBytes: 256 << 10, MinRegionBytes: 64 << 10, ReuseDelay: 1},
	},
	{
		name:    "loads",
		keys:    100,
		maxLen:  100,
		deletes: 10,
		loads:   5,
		cfg:     Config{Shards: 2, LimitBytes: 96 << 10, MinRegionBytes: 32 << 10, ReuseDelay: 1},
	},
}

// load replaces the shard's contents with the acknowledged values, as a snapshot would.
func (r *fixture) load(shard int, histories []*keyHistory, maxLen int) {
	l := r.shards[shard].StartLoad()
	for _, f := range histories {
		if acked := f.acked.Load(); f.shard == shard && acked&1 != 0 {
			l.Put(Item{Key: []byte(f.key), Value: valueOf(f.key, acked>>1, maxLen), Version: acked >> 1})
		}
	}
	l.Commit()
}

// TestReadersBetweenStores deterministically interleaves torn reads with the writer's stores.
// Versions must never decrease, existing keys must never appear absent, and only written values may
// be returned.
func TestReadersBetweenStores(t *testing.T) {
	seeds := uint64(3)
	if testutil.Brief() {
		seeds = 1
	}
	for _, w := range workloads {
		t.Run(w.name, func(t *testing.T) {
			for seed := range seeds {
				interleave(t, w, seed)
			}
		})
	}
}

var errStopped = errors.New("reader stopped")

func interleave(t *testing.T, w workload, seed uint64) {
	r := newFixture(t, w.cfg)
	rng := rand.New(rand.NewPCG(seed, 1))
	histories := r.histories(w.keys)
	var failure error
	outcomes := map[outcome]int{}
	routes := make([]route, len(r.shards))

	// Each reader is a coroutine that reads a few more words after each of the writer's memory
	// writes.
	const readers = 4
	resume := make([]func() (struct{}, bool), readers)
	for i := range readers {
		next, stop := iter.Pull(func(yield func(struct{}) bool) {
			defer func() {
				if e := recover(); e != nil && e != errStopped {
					panic(e)
				}
			}()
			g := &reader{r: r, rng: rng, pause: func() {
				if !yield(struct{}{}) {
					panic(errStopped)
				}
			}}
			cached := map[int]Location{}
			for failure == nil {
				n := rng.IntN(len(histories))
				f := histories[n]
				rt := routes[f.shard]
				g.pause()
				floor, was := f.begin()
				var o layout.Object
				var out outcome
				if loc, ok := cached[n]; ok && rng.IntN(2) == 0 {
					o, out = g.getCached(f.shard, loc, f.key)
					if out == retry {
						delete(cached, n)
					}
				} else {
					var at layout.Place
					o, at, out = g.get(f.shard, rt, f.key)
					if out == present {
						cached[n] = Location{
							Place:     at,
							Length:    layout.ObjectSize(len(o.Key), len(o.Value)),
							Version:   o.Version,
							LayoutGen: rt.gen,
						}
					}
				}
				outcomes[out]++
				if err := f.check(o, out, floor, was, w.maxLen); err != nil {
					failure = err
				}
			}
		})
		defer stop()
		resume[i] = next
	}
	r.a.hook = func(event) {
		for _, next := range resume {
			for range rng.IntN(12) {
				next()
			}
		}
	}
	for version := uint64(1); version <= 4000 && failure == nil; version++ {
		f := histories[rng.IntN(len(histories))]
		if rng.IntN(100) < w.loads && version%8 == 0 {
			r.load(f.shard, histories, w.maxLen)
		} else {
			f.write(r.shards[f.shard], rng, version, w.maxLen, w.deletes)
		}
		r.clock.Advance(time.Nanosecond)
		if version%50 == 0 {
			r.a.Tick()
		}
		for i := range routes {
			if rng.IntN(3) == 0 {
				routes[i] = r.route(i)
			}
		}
	}
	r.a.hook = nil
	require.NoError(t, failure, "seed %d", seed)
	require.Greater(t, outcomes[present], 100, "seed %d: %v", seed, outcomes)
}

// TestReadersAgainstWriters is like TestReadersBetweenStores but uses concurrent goroutines.
func TestReadersAgainstWriters(t *testing.T) {
	for _, w := range workloads {
		t.Run(w.name, func(t *testing.T) {
			const seed = 11
			r := newFixture(t, w.cfg)
			histories := r.histories(w.keys)
			byShard := make([][]*keyHistory, len(r.shards))
			for _, f := range histories {
				byShard[f.shard] = append(byShard[f.shard], f)
			}
			var writers, readers sync.WaitGroup
			var done atomic.Bool
			failures := make(chan error, 16)
			for i, mine := range byShard {
				writers.Go(func() {
					rng := rand.New(rand.NewPCG(seed, uint64(i)))
					for version := uint64(1); version <= 10000/uint64(len(byShard)); version++ {
						if rng.IntN(1000) < w.loads {
							r.load(i, histories, w.maxLen)
						}
						mine[rng.IntN(len(mine))].write(r.shards[i], rng, version, w.maxLen, w.deletes)
						if version%16 == 0 {
							r.clock.Advance(time.Nanosecond)
							r.a.Tick()
						}
					}
				})
			}
			var outcomes [4]atomic.Int64
			for i := range 3 {
				readers.Go(func() {
					rng := rand.New(rand.NewPCG(seed, 100+uint64(i)))
					g := &reader{r: r, rng: rng, pause: func() {
						if rng.IntN(400) == 0 {
							runtime.Gosched()
						}
					}}
					var rt route
					for !done.Load() {
						f := histories[rng.IntN(len(histories))]
						rt = r.route(f.shard)
						floor, was := f.begin()
						o, _, out := g.get(f.shard, rt, f.key)
						outcomes[out].Add(1)
						if err := f.check(o, out, floor, was, w.maxLen); err != nil {
							select {
							case failures <- err:
							default:
							}
							return
						}
					}
				})
			}
			writers.Wait()
			done.Store(true)
			readers.Wait()
			select {
			case err := <-failures:
				t.Fatal(err)
			default:
			}
			t.Log(fmt.Sprint("retry ", outcomes[retry].Load(), " present ", outcomes[present].Load(), " absent ",
				outcomes[absent].Load(), " unknown ", outcomes[unknown].Load()))
		})
	}
}
