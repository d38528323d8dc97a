package store

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/gob"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
)

func init() {
	gob.Register(prepareLoad{})
	gob.Register(round{})
	gob.Register(sample{})
}

type operation string

const (
	opGet     operation = "get"
	opPut     operation = "put"
	opGetMany operation = "get-many"
	opYCSBA   operation = "ycsb-a"
	opYCSBB   operation = "ycsb-b"
	opYCSBC   operation = "ycsb-c"
	opPreload operation = "preload" // put every key once, before any measurement
)

// ycsbOps draw their keys from a Zipf distribution.
var ycsbOps = []operation{opYCSBA, opYCSBB, opYCSBC}

// writeShare returns the fraction of calls that write.
func (op operation) writeShare() float64 {
	return map[operation]float64{opPut: 1, opPreload: 1, opYCSBA: 0.5, opYCSBB: 0.05}[op]
}

// valuePoolBytes is the size of the random pool from which values are copied. It is large enough
// that a store cannot compress a block of values.
const valuePoolBytes = 4 << 20

// Latencies are recorded in nanoseconds with two significant digits, up to one minute. A third
// digit would make the histograms of many callers costly enough to affect a short round.
const (
	maxLatency = time.Minute
	digits     = 2
)

// workload describes the load on one system.
type workload struct {
	System    string
	Addresses []string
	Op        operation
	Processes int
	Callers   int // per process
	Batch     int // keys per call of opGetMany
	Keys      int
	Warmup    time.Duration // unrecorded load before each measurement
	Duration  time.Duration

	// These apply only to kvd.
	SharedMemory bool // instead of TCP
	Immutable    bool // selects immutableNamespace, whose reads need no quorum
}

// key holds a key as both string and bytes, to avoid conversions in the measured loop.
type key struct {
	index uint64
	text  string
	bytes []byte
}

// zipfTrace returns numbers below n from a Zipf distribution with exponent 0.99. It cannot
// use rand.Zipf, which requires an exponent above 1.
func zipfTrace(rng *rand.Rand, n, length int) []int {
	cdf, sum := make([]float64, n), 0.0
	for rank := range cdf {
		sum += math.Pow(float64(rank+1), -0.99)
		cdf[rank] = sum
	}
	byRank := rng.Perm(n)
	trace := make([]int, length)
	for i := range trace {
		trace[i] = byRank[sort.SearchFloat64s(cdf, rng.Float64()*sum)]
	}
	return trace
}

// makeKeys deterministically generates n distinct 20-byte keys.
func makeKeys(n int, seed uint64) []key {
	rng := rand.New(rand.NewPCG(seed, 0x6b6579))
	keys := make([]key, n)
	for i := range keys {
		// 32 random bits spread the keys, the index keeps them distinct.
		text := fmt.Sprintf("k%08x%011x", rng.Uint32(), i)
		keys[i] = key{index: uint64(i), text: text, bytes: []byte(text)}
	}
	return keys
}

// stamp writes k's index at both ends of value.
func stamp(value []byte, k key) {
	binary.LittleEndian.PutUint64(value, k.index)
	binary.LittleEndian.PutUint64(value[len(value)-8:], ^k.index)
}

// checkValue verifies that got is k's value. To keep overhead low, it checks only the length and
// the key index that stamp wrote at both ends.
func checkValue(got []byte, size int, k key) error {
	if len(got) != size || binary.LittleEndian.Uint64(got) != k.index ||
		binary.LittleEndian.Uint64(got[size-8:]) != ^k.index {
		return fmt.Errorf("get %s: incorrect value of %d bytes", k.text, len(got))
	}
	return nil
}

// sample is the result of one round for a caller, a process or a whole workload.
type sample struct {
	Keys    float64                // keys read or written
	Elapsed time.Duration          // from the end of the warm-up to the last response
	Latency *hdrhistogram.Snapshot // per call
}

func (s sample) perSecond() float64 { return s.Keys / s.Elapsed.Seconds() }

// merge combines concurrent samples.
func merge(samples []sample) (all sample) {
	latency := newHistogram()
	for _, s := range samples {
		all.Keys += s.Keys
		all.Elapsed = max(all.Elapsed, s.Elapsed)
		latency.Merge(hdrhistogram.Import(s.Latency))
	}
	all.Latency = latency.Export()
	return all
}

func newHistogram() *hdrhistogram.Histogram {
	return hdrhistogram.New(1, maxLatency.Nanoseconds(), digits)
}

// prepareLoad is a request that connects to a workload's system. For opPreload, it also writes the keys.
type prepareLoad struct{ Workload workload }

func (t prepareLoad) Run(ctx context.Context, s *harness.WorkerState) (any, error) {
	c, err := systems[t.Workload.System].dial(ctx, t.Workload)
	if err != nil {
		return nil, err
	}
	g := newGenerator(t.Workload, c)
	s.Client = g
	if t.Workload.Op == opPreload {
		return nil, g.preload(ctx)
	}
	return nil, nil
}

// A round is a request that measures the prepared workload once and returns a sample.
type round struct {
	Begin time.Time // the same for all processes, so that their measurements overlap
	Seed  uint64
}

func (r round) Run(ctx context.Context, s *harness.WorkerState) (any, error) {
	return s.Client.(*generator).measure(ctx, r)
}

// generator runs the callers of one process.
type generator struct {
	workload
	conn       conn
	keys       []key
	skewed     []int // Zipf-distributed key indexes to draw from; nil for uniform access
	writeShare float64
	pool       []byte // random bytes from which values are copied
}

func newGenerator(w workload, c conn) *generator {
	g := &generator{workload: w, conn: c, keys: makeKeys(w.Keys, harness.Seed), writeShare: w.Op.writeShare()}
	if slices.Contains(ycsbOps, w.Op) { // the shared seed gives all processes the same hot keys
		g.skewed = zipfTrace(rand.New(rand.NewPCG(harness.Seed, 0)), w.Keys, 32*w.Keys)
	}
	if g.writeShare > 0 {
		g.pool = dataset.RandomBytes(valuePoolBytes+valueSize, harness.Seed)
	}
	if w.Op != opGetMany {
		g.Batch = 1
	}
	return g
}

// fill stores k's value in buf and returns it.
func (g *generator) fill(buf []byte, k key) []byte {
	buf = buf[:valueSize]
	copy(buf, g.pool[int(k.index)*valueSize%valuePoolBytes:])
	stamp(buf, k)
	return buf
}

// eachCaller calls f concurrently for every caller and returns the first error.
func (g *generator) eachCaller(f func(i int) error) error {
	errs := make([]error, g.Callers)
	var wg sync.WaitGroup
	for i := range errs {
		wg.Go(func() { errs[i] = f(i) })
	}
	wg.Wait()
	return cmp.Or(errs...)
}

// preload puts every key once, so that gets find them and puts overwrite.
func (g *generator) preload(ctx context.Context) error {
	return g.eachCaller(func(i int) (err error) {
		buf := make([]byte, valueSize)
		for ; i < len(g.keys) && err == nil; i += g.Callers {
			err = g.conn.put(ctx, g.keys[i], g.fill(buf, g.keys[i]))
		}
		return err
	})
}

// measure runs a closed loop: each caller sends a request as soon as its previous one completes. A
// stalled caller sends nothing, so tail latencies are underestimated (coordinated omission).
func (g *generator) measure(ctx context.Context, r round) (sample, error) {
	now := time.Now()
	begin := now.Add(r.Begin.Sub(now)) // adds a monotonic clock reading
	samples := make([]sample, g.Callers)
	latencies := make([]*hdrhistogram.Histogram, g.Callers)
	err := g.eachCaller(func(i int) (err error) {
		newCall := g.singleCall
		if g.Op == opGetMany {
			newCall = g.batchCall
		}
		latencies[i] = newHistogram()
		samples[i], err = g.repeat(newCall(ctx, rand.New(rand.NewPCG(r.Seed, uint64(i)))), begin, latencies[i])
		return err
	})
	for i, h := range latencies {
		samples[i].Latency = h.Export()
	}
	return merge(samples), err
}

// repeat makes calls until the round ends. The end time of one call is the start time of the next,
// so each latency includes the loop's overhead.
func (g *generator) repeat(call func() error, begin time.Time, latency *hdrhistogram.Histogram) (s sample, err error) {
	// Record at least one call: on a busy machine a caller can miss the whole window.
	for start := time.Since(begin); start < g.Warmup+g.Duration || s.Keys == 0; {
		if err := call(); err != nil {
			return s, err
		}
		end := time.Since(begin)
		// Include calls that end after the measurement period, or the slowest calls would be
		// dropped. For a call that started during the warm-up, count only the fraction after the
		// warm-up.
		if end > g.Warmup {
			keys := float64(g.Batch)
			if start < g.Warmup {
				keys *= float64(end-g.Warmup) / float64(end-start)
			}
			s.Keys += keys
			s.Elapsed = end - g.Warmup
			_ = latency.RecordValue(int64(min(end-start, maxLatency)))
		}
		start = end
	}
	return s, nil
}

// singleCall returns a function that writes, or reads and verifies, one random key.
func (g *generator) singleCall(ctx context.Context, rng *rand.Rand) func() error {
	buf := make([]byte, valueSize+dataset.ValkeyTrailer)
	return func() error {
		var k key
		if g.skewed != nil {
			k = g.keys[g.skewed[rng.IntN(len(g.skewed))]]
		} else {
			k = g.keys[rng.IntN(len(g.keys))]
		}
		if g.writeShare > 0 && rng.Float64() < g.writeShare {
			return g.conn.put(ctx, k, g.fill(buf, k))
		}
		got, err := g.conn.get(ctx, k, buf)
		if err != nil {
			return err
		}
		return checkValue(got, valueSize, k)
	}
}

// batchCall returns a function that reads and verifies a batch of distinct random keys.
func (g *generator) batchCall(ctx context.Context, rng *rand.Rand) func() error {
	c := g.conn.(batchConn)
	keys := slices.Clone(g.keys)
	values := make([][]byte, g.Batch)
	return func() error {
		for i := range g.Batch {
			j := i + rng.IntN(len(keys)-i) // a partial Fisher-Yates shuffle
			keys[i], keys[j] = keys[j], keys[i]
		}
		if err := c.getMany(ctx, keys[:g.Batch], values); err != nil {
			return err
		}
		for i, value := range values {
			if err := checkValue(value, valueSize, keys[i]); err != nil {
				return err
			}
		}
		return nil
	}
}
