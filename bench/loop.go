package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

type operation string

const (
	opGet operation = "get"
	opPut operation = "put"
)

// Latencies are recorded in nanoseconds with three significant digits, up to one minute.
const (
	maxLatency = time.Minute
	digits     = 3
)

// maxErrors is the number of errors after which a worker stops, so that it does not spin on a dead
// server.
const maxErrors = 100

// minValueBytes is the space needed for the key index, which is used to verify responses.
const minValueBytes = 8

// workload describes the load applied to every system.
type workload struct {
	op      operation
	clients int // workers, each with one operation in flight
	size    int // value size in bytes
	keys    []key
	seed    uint64
	warmup  time.Duration // unrecorded load before each measurement
	measure time.Duration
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

func stamp(value []byte, k key) { binary.LittleEndian.PutUint64(value, k.index) }

// checkValue verifies that got is k's value. To keep overhead low, it compares only the length, the
// key index and the last bytes.
func checkValue(got, want []byte, k key) error {
	switch {
	case len(got) != len(want):
		return fmt.Errorf("key %s: got %d bytes, want %d", k.text, len(got), len(want))
	case binary.LittleEndian.Uint64(got) != k.index:
		return fmt.Errorf("key %s: got the value of key number %d, want %d", k.text, binary.LittleEndian.Uint64(got), k.index)
	case len(got) >= 2*minValueBytes && !bytes.Equal(got[len(got)-minValueBytes:], want[len(want)-minValueBytes:]):
		return fmt.Errorf("key %s: the last %d bytes of its value differ", k.text, minValueBytes)
	}
	return nil
}

// sample is one measurement of one system.
type sample struct {
	ops      uint64 // successful operations
	errors   uint64 // includes the warm-up
	firstErr error
	elapsed  time.Duration // from the end of the warm-up to the last response
	latency  *hdrhistogram.Histogram
}

func (s sample) perSecond() float64 {
	if s.elapsed <= 0 {
		return 0
	}
	return float64(s.ops) / s.elapsed.Seconds()
}

func newHistogram() *hdrhistogram.Histogram {
	return hdrhistogram.New(1, maxLatency.Nanoseconds(), digits)
}

// preload puts every key once, so that gets find them and puts overwrite.
func preload(ctx context.Context, w workload, conns []conn) error {
	errs := make([]error, len(conns))
	var wg sync.WaitGroup
	for i, c := range conns {
		wg.Go(func() {
			value := makeValue(w.size, w.seed)
			for n := i; n < len(w.keys); n += len(conns) {
				stamp(value, w.keys[n])
				if err := c.put(ctx, w.keys[n], value); err != nil {
					errs[i] = fmt.Errorf("putting key %s: %w", w.keys[n].text, err)
					return
				}
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// measure runs a closed loop: each worker sends a request as soon as its previous one completes. A
// stalled worker sends nothing, so tail latencies are underestimated (coordinated omission). Failed
// operations are counted in the sample; an error means that ctx ended.
func measure(ctx context.Context, w workload, conns []conn) (sample, error) {
	workers := make([]worker, len(conns))
	begin := time.Now()
	var wg sync.WaitGroup
	for i, c := range conns {
		workers[i] = worker{
			w:     w,
			conn:  c,
			rng:   rand.New(rand.NewPCG(w.seed, uint64(i)+1)),
			value: makeValue(w.size, w.seed),
			hist:  newHistogram(),
		}
		wg.Go(func() { workers[i].run(ctx, begin) })
	}
	wg.Wait()
	return merge(workers, w.warmup), ctx.Err()
}

type worker struct {
	w     workload
	conn  conn
	rng   *rand.Rand
	value []byte // value to write, or expected value
	hist  *hdrhistogram.Histogram

	ops, errs uint64
	firstErr  error
	last      time.Duration // completion of the last recorded operation, relative to begin
}

// run issues operations until the measurement ends. The end time of one operation is the start time
// of the next, so each latency includes about 20 ns of loop overhead.
func (wk *worker) run(ctx context.Context, begin time.Time) {
	from, to := wk.w.warmup, wk.w.warmup+wk.w.measure
	start := time.Since(begin)
	// Record at least one operation: on a busy machine a worker can miss the whole window.
	for start < to || wk.ops+wk.errs == 0 {
		err := wk.one(ctx)
		end := time.Since(begin)
		switch {
		case err != nil:
			wk.errs++
			if wk.firstErr == nil {
				wk.firstErr = err
			}
			if wk.errs >= maxErrors || ctx.Err() != nil {
				return
			}
		case start >= from:
			// Count operations that finish after the window, or the slowest ones would be dropped.
			wk.ops++
			wk.last = end
			_ = wk.hist.RecordValue(min(int64(end-start), maxLatency.Nanoseconds()))
		}
		start = end
	}
}

func (wk *worker) one(ctx context.Context) error {
	k := wk.w.keys[wk.rng.IntN(len(wk.w.keys))]
	if wk.w.op == opPut {
		stamp(wk.value, k)
		return wk.conn.put(ctx, k, wk.value)
	}
	got, err := wk.conn.get(ctx, k)
	if err != nil {
		return err
	}
	return checkValue(got, wk.value, k)
}

// merge combines the workers' results.
func merge(workers []worker, warmup time.Duration) sample {
	s := sample{latency: newHistogram()}
	for _, wk := range workers {
		s.ops += wk.ops
		s.errors += wk.errs
		if s.firstErr == nil {
			s.firstErr = wk.firstErr
		}
		s.elapsed = max(s.elapsed, wk.last-warmup)
		s.latency.Merge(wk.hist)
	}
	return s
}
