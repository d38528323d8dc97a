package main

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

type operation string

const (
	opGet       operation = "get"
	opPut       operation = "put"
	opGetMany   operation = "get-many"   // batch read into new memory: GetMany or MGET
	opGetPacked operation = "get-packed" // batch read into reused memory: GetMany with a buffer or a pipeline
	opGetLoop   operation = "get-loop"   // a batch of single gets into reused memory
	opPutMany   operation = "put-many"
	opYCSBA     operation = "ycsb-a"
	opYCSBB     operation = "ycsb-b"
	opYCSBC     operation = "ycsb-c"
	opPreload   operation = "preload" // put every key once, before any measurement
)

var (
	batchOps = []operation{opGetMany, opGetPacked, opGetLoop, opPutMany}
	ycsbOps  = []operation{opYCSBA, opYCSBB, opYCSBC} // these draw keys from a Zipf distribution
)

// writeShare returns the fraction of calls that write.
func (op operation) writeShare() float64 {
	return map[operation]float64{opPut: 1, opPutMany: 1, opPreload: 1, opYCSBA: 0.5, opYCSBB: 0.05}[op]
}

// Latencies are recorded in nanoseconds with two significant digits, up to one minute. A third
// digit would make the histograms of many callers costly enough to affect a short round.
const (
	maxLatency = time.Minute
	digits     = 2
)

// minValueBytes is the space needed for the key-specific markers that identify a value when a
// response is verified.
const minValueBytes = 16

// valuePoolBytes is the size of the random pool from which values are copied. It is large enough
// that a store cannot compress a block of values.
const valuePoolBytes = 4 << 20

// workload describes the load on one system.
type workload struct {
	System    string
	Addresses []string
	Op        operation
	Processes int
	Clients   int // callers per process, each with one call in flight
	Batch     int // keys per call of a batch operation
	Size      int // value size in bytes
	Keys      int
	Seed      uint64
	Warmup    time.Duration // unrecorded load before each measurement
	Duration  time.Duration

	// These apply only to kvd.
	Transport string
	Immutable bool // selects immutableNamespace, whose reads need no quorum
	Uncached  bool // disables the location cache
}

func (w workload) String() string {
	s := fmt.Sprintf("%s %s", w.System, w.Op)
	if slices.Contains(batchOps, w.Op) {
		s += fmt.Sprint(" of ", w.Batch)
	}
	if w.System == "kvd" && w.Op.writeShare() < 1 {
		mode := "linearizable"
		if w.Immutable {
			mode = "immutable"
		}
		s += ", " + w.Transport + ", " + mode
	}
	if w.Uncached {
		s += ", no location cache"
	}
	return s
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

// makeValue returns size bytes of incompressible data.
func makeValue(size int, seed uint64) []byte {
	var s [32]byte
	binary.LittleEndian.PutUint64(s[:], seed)
	value := make([]byte, size)
	_, _ = rand.NewChaCha8(s).Read(value) // never fails
	return value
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
	AllKeys int                    // keys read or written, including during the warm-up
	Elapsed time.Duration          // from the end of the warm-up to the last response
	Latency *hdrhistogram.Snapshot // per call
	Note    string
}

func (s sample) perSecond() float64 { return s.Keys / s.Elapsed.Seconds() }

// merge combines concurrent samples. The result has the Note of the last sample.
func merge(samples []sample) (all sample) {
	latency := newHistogram()
	for _, s := range samples {
		all.Keys += s.Keys
		all.AllKeys += s.AllKeys
		all.Elapsed = max(all.Elapsed, s.Elapsed)
		all.Note = s.Note
		latency.Merge(hdrhistogram.Import(s.Latency))
	}
	all.Latency = latency.Export()
	return all
}

func newHistogram() *hdrhistogram.Histogram {
	return hdrhistogram.New(1, maxLatency.Nanoseconds(), digits)
}

// prepareLoad is a task that connects to a workload's system. For opPreload, it also writes the keys.
type prepareLoad struct{ Workload workload }

func (t prepareLoad) run(ctx context.Context, s *workerState) (any, error) {
	c, err := systems[t.Workload.System].dial(ctx, t.Workload)
	if err != nil {
		return nil, err
	}
	s.generator = newGenerator(t.Workload, c)
	if t.Workload.Op == opPreload {
		return nil, s.generator.preload(ctx)
	}
	return nil, nil
}

// A round is a task that measures the prepared workload once and returns a sample.
type round struct {
	Begin time.Time // the same for all processes, so that their measurements overlap
	Seed  uint64
}

func (r round) run(ctx context.Context, s *workerState) (any, error) {
	measurement, err := s.generator.measure(ctx, r)
	if c, ok := s.generator.conn.(*kvdConn); ok {
		measurement.Note = c.note()
	}
	return measurement, err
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
	g := &generator{workload: w, conn: c, keys: makeKeys(w.Keys, w.Seed), writeShare: w.Op.writeShare()}
	if slices.Contains(ycsbOps, w.Op) { // the shared seed gives all processes the same hot keys
		g.skewed = zipfTrace(rand.New(rand.NewPCG(w.Seed, 0)), w.Keys, 32*w.Keys)
	}
	if g.writeShare > 0 {
		g.pool = makeValue(valuePoolBytes+w.Size, w.Seed)
	}
	if !slices.Contains(batchOps, w.Op) {
		g.Batch = 1
	}
	return g
}

// fill stores k's value in buf and returns it.
func (g *generator) fill(buf []byte, k key) []byte {
	buf = buf[:g.Size]
	copy(buf, g.pool[int(k.index)*g.Size%valuePoolBytes:])
	stamp(buf, k)
	return buf
}

// eachCaller calls f concurrently for every caller and returns the first error.
func (g *generator) eachCaller(f func(i int) error) error {
	errs := make([]error, g.Clients)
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
		buf := make([]byte, g.Size)
		for ; i < len(g.keys) && err == nil; i += g.Clients {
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
	samples := make([]sample, g.Clients)
	latencies := make([]*hdrhistogram.Histogram, g.Clients)
	err := g.eachCaller(func(i int) (err error) {
		newCall := g.singleCall
		if slices.Contains(batchOps, g.Op) {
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
		s.AllKeys += g.Batch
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
	buf := make([]byte, g.Size+valkeyTrailer)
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
		return checkValue(got, g.Size, k)
	}
}

// batchCall returns a function that writes, or reads and verifies, a batch of distinct random keys.
func (g *generator) batchCall(ctx context.Context, rng *rand.Rand) func() error {
	c, ok := g.conn.(batchConn)
	if !ok {
		return func() error { return errors.ErrUnsupported }
	}
	order := rng.Perm(len(g.keys))
	b := &batch{
		keys: make([][]byte, g.Batch), texts: make([]string, g.Batch), values: make([][]byte, g.Batch),
		region: make([]byte, g.Batch*g.Size+valkeyTrailer),
	}
	return func() error {
		for i := range g.Batch {
			j := i + rng.IntN(len(order)-i) // a partial Fisher-Yates shuffle
			order[i], order[j] = order[j], order[i]
			k := g.keys[order[i]]
			b.keys[i] = k.bytes
			b.texts[i] = k.text
			b.values[i] = b.region[i*g.Size:][:g.Size]
			if g.Op == opPutMany {
				g.fill(b.values[i], k)
			}
		}
		err := c.batch(ctx, g.Op, b)
		for i := 0; i < g.Batch && err == nil; i++ {
			err = checkValue(b.values[i], g.Size, g.keys[order[i]])
		}
		return err
	}
}
