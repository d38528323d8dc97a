package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"

	"github.com/kvd-io/kvd/client"
)

// store is the subset of *client.Client that the load uses.
type store interface {
	GetInto(ctx context.Context, key, dst []byte, opts ...client.ReadOption) (client.Value, error)
	Put(ctx context.Context, key, value []byte, opts ...client.WriteOption) (uint64, error)
	ShardOf(key []byte) uint32
}

// access is a read or a write.
type access int

const (
	read access = iota
	written
	accesses // number of access kinds
)

func (a access) String() string { return [accesses]string{"read", "write"}[a] }

// trackedKey is a key whose single writer stores increasing sequence numbers. A get must return at
// least the number acknowledged before it began, and at most the last one sent before it returned.
type trackedKey struct {
	index uint64
	name  []byte
	shard uint32
	tried atomic.Uint64
	acked atomic.Uint64
}

const (
	keysPerWriter = 16
	// minTrackedBytes is the space needed for the key index and the sequence number.
	minTrackedBytes = 16
	// bucketSpan is the time resolution of throughput counts.
	bucketSpan = 10 * time.Millisecond
	// keptFailures limits how many failures are reported individually.
	keptFailures = 20
)

// verifiedLoad is a closed-loop workload that checks every response. Each worker uses one shard, so
// that an unavailable shard does not reduce the load on the others.
type verifiedLoad struct {
	stores   []store // assigned to workers round-robin
	size     int
	deadline time.Duration // per operation
	period   time.Duration // minimum interval between a worker's operations
	began    time.Time
	keys     []*trackedKey
	workers  []*loadWorker

	watch atomic.Pointer[watch]
	fails struct {
		sync.Mutex
		count [accesses]uint64
		wrong uint64 // incorrect responses
		first []string
	}
	stop context.CancelFunc
	wg   sync.WaitGroup
}

type loadWorker struct {
	load  *verifiedLoad
	store store
	shard uint32
	kind  access
	keys  []*trackedKey
	rng   *rand.Rand
	buf   []byte

	mu struct {
		sync.Mutex
		hist *hdrhistogram.Histogram
		done []tally // successful operations in each bucketSpan interval
	}
}

// tally counts successful operations.
type tally struct {
	ops  uint64
	took time.Duration // total latency
}

func (t tally) mean() time.Duration { return t.took / time.Duration(max(t.ops, 1)) }

// watch records each shard's first successful read and write after an event.
type watch struct {
	from  time.Time // operations that began earlier are ignored
	first map[uint32]*[accesses]atomic.Int64
	left  atomic.Int32
	done  chan struct{} // closed when all shards have responded
}

func newWatch(from time.Time, shards []uint32) *watch {
	w := &watch{from: from, first: map[uint32]*[accesses]atomic.Int64{}, done: make(chan struct{})}
	for _, s := range shards {
		w.first[s] = &[accesses]atomic.Int64{}
	}
	w.left.Store(int32(len(shards)) * int32(accesses))
	if len(shards) == 0 {
		close(w.done)
	}
	return w
}

// observe records a successful operation.
func (w *watch) observe(shard uint32, kind access, start, end time.Time) {
	if f := w.first[shard]; f != nil && !start.Before(w.from) && f[kind].CompareAndSwap(0, end.UnixNano()) && w.left.Add(-1) == 0 {
		close(w.done)
	}
}

// since returns the time from t to the shard's first response, or false if there is none yet.
func (w *watch) since(t time.Time, shard uint32, kind access) (time.Duration, bool) {
	at := w.first[shard][kind].Load()
	return time.Unix(0, at).Sub(t), at != 0
}

// newVerifiedLoad creates readers and writers in equal numbers and spreads them over the shards.
func newVerifiedLoad(stores []store, shards, workers, size int, deadline time.Duration, seed uint64) (*verifiedLoad, error) {
	l := &verifiedLoad{stores: stores, size: size, deadline: deadline}
	if workers < 2*shards {
		return nil, fmt.Errorf("%d clients for %d shards: want at least one reader and one writer per shard", workers, shards)
	}
	byShard := map[uint32][]*trackedKey{}
	writers := map[uint32]int{}
	for i := range workers / 2 {
		writers[uint32(i%shards)+1]++
	}
	for n, missing := uint64(0), workers/2*keysPerWriter; missing > 0; n++ {
		k := &trackedKey{index: n, name: fmt.Appendf(nil, "tracked/%d/%d", seed, n)}
		k.shard = stores[0].ShardOf(k.name)
		if len(byShard[k.shard]) < writers[k.shard]*keysPerWriter {
			byShard[k.shard] = append(byShard[k.shard], k)
			l.keys = append(l.keys, k)
			missing--
		}
	}
	given := map[uint32]int{}
	for i := range workers {
		w := &loadWorker{
			load: l, store: stores[i%len(stores)], shard: uint32(i/2%shards) + 1, kind: access(i % 2),
			rng: rand.New(rand.NewPCG(seed, uint64(i))), buf: makeValue(size, seed+uint64(i)),
		}
		w.keys = byShard[w.shard]
		if w.kind == written {
			w.keys = w.keys[given[w.shard]:][:keysPerWriter]
			given[w.shard] += keysPerWriter
		}
		w.mu.hist = newHistogram()
		l.workers = append(l.workers, w)
	}
	return l, nil
}

// start writes every key once and starts the workers.
func (l *verifiedLoad) start(ctx context.Context) error {
	errs := make([]error, len(l.workers))
	var wg sync.WaitGroup
	for i, w := range l.workers {
		if w.kind != written {
			continue
		}
		wg.Go(func() {
			for _, k := range w.keys {
				if errs[i] == nil {
					errs[i] = w.put(ctx, k)
				}
			}
		})
	}
	wg.Wait()
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("write the initial value of each key: %w", err)
	}
	ctx, l.stop = context.WithCancel(ctx)
	l.latencies() // discard the latencies of the initial writes
	l.began = time.Now()
	for _, w := range l.workers {
		l.wg.Go(func() { w.run(ctx) })
	}
	return nil
}

// end stops the workers and waits for operations in flight.
func (l *verifiedLoad) end() {
	if l.stop != nil {
		l.stop()
	}
	l.wg.Wait()
}

func (w *loadWorker) run(ctx context.Context) {
	due := time.Now().Add(time.Duration(w.rng.Float64() * float64(w.load.period)))
	for n := 0; ctx.Err() == nil; n++ {
		if wait := time.Until(due); wait > 0 && sleepFor(ctx, wait) != nil {
			return
		}
		k := w.keys[n%len(w.keys)]
		start := time.Now()
		// A delayed worker skips the operations it missed, so stalls appear as lost throughput.
		due = due.Add(w.load.period)
		if due.Before(start) {
			due = start
		}
		var err error
		if w.kind == written {
			err = w.put(ctx, k)
		} else {
			err = w.get(ctx, w.keys[w.rng.IntN(len(w.keys))])
		}
		end := time.Now()
		switch {
		case err == nil:
			w.record(start, end)
		case ctx.Err() != nil:
			return
		default:
			w.load.failed(w, start, end, err)
		}
	}
}

func (w *loadWorker) record(start, end time.Time) {
	bucket := int(end.Sub(w.load.began) / bucketSpan)
	w.mu.Lock()
	for len(w.mu.done) <= bucket {
		w.mu.done = append(w.mu.done, tally{})
	}
	w.mu.done[bucket].ops++
	w.mu.done[bucket].took += end.Sub(start)
	_ = w.mu.hist.RecordValue(min(int64(end.Sub(start)), maxLatency.Nanoseconds()))
	w.mu.Unlock()
	if watch := w.load.watch.Load(); watch != nil {
		watch.observe(w.shard, w.kind, start, end)
	}
}

// errIncorrect marks a response that violates linearizability.
var errIncorrect = errors.New("incorrect response")

func (l *verifiedLoad) failed(w *loadWorker, start, end time.Time, err error) {
	l.fails.Lock()
	defer l.fails.Unlock()
	if errors.Is(err, errIncorrect) {
		l.fails.wrong++
	} else {
		l.fails.count[w.kind]++
	}
	if len(l.fails.first) < keptFailures {
		l.fails.first = append(l.fails.first, fmt.Sprintf("%.3f s: %s of shard %d, after %.3f s: %v",
			end.Sub(l.began).Seconds(), w.kind, w.shard, end.Sub(start).Seconds(), err))
	}
}

func (w *loadWorker) put(ctx context.Context, k *trackedKey) error {
	ctx, cancel := context.WithTimeout(ctx, w.load.deadline)
	defer cancel()
	n := k.tried.Add(1)
	binary.LittleEndian.PutUint64(w.buf, k.index)
	binary.LittleEndian.PutUint64(w.buf[8:], n)
	if _, err := w.store.Put(ctx, k.name, w.buf); err != nil {
		return err // the write may have been applied, so readers accept values up to k.tried
	}
	k.acked.Store(n)
	return nil
}

func (w *loadWorker) get(ctx context.Context, k *trackedKey) error {
	ctx, cancel := context.WithTimeout(ctx, w.load.deadline)
	defer cancel()
	return readAndVerify(ctx, w.store, k, w.buf)
}

// readAndVerify gets k and checks the result against the writes to it.
func readAndVerify(ctx context.Context, s store, k *trackedKey, buf []byte) error {
	least := k.acked.Load()
	v, err := s.GetInto(ctx, k.name, buf)
	if errors.Is(err, client.ErrNotFound) {
		return fmt.Errorf("%w: key %s is absent: want the value of acknowledged write %d or of a later write", errIncorrect, k.name, least)
	}
	if err != nil {
		return err
	}
	most := k.tried.Load()
	if len(v.Data) != len(buf) || binary.LittleEndian.Uint64(v.Data) != k.index {
		return fmt.Errorf("%w: key %s returned an unrelated value of %d bytes", errIncorrect, k.name, len(v.Data))
	}
	if n := binary.LittleEndian.Uint64(v.Data[8:]); n < least || n > most {
		return fmt.Errorf("%w: key %s has the value of write %d, want between %d (last acknowledged) and %d (last sent)", errIncorrect, k.name, n, least, most)
	}
	return nil
}

// verify reads every key and describes those that lost an acknowledged write.
func (l *verifiedLoad) verify(ctx context.Context, s store) (lost []string, err error) {
	buf := bytes.Clone(l.workers[0].buf)
	for _, k := range l.keys {
		one, cancel := context.WithTimeout(ctx, readyTimeout)
		err := readAndVerify(one, s, k, buf)
		cancel()
		switch {
		case errors.Is(err, errIncorrect):
			lost = append(lost, err.Error())
		case err != nil:
			return lost, fmt.Errorf("reading back keys: %w", err)
		}
	}
	return lost, nil
}

// completed sums the operations on the wanted shards that completed between from and to.
func (l *verifiedLoad) completed(from, to time.Time, wanted func(shard uint32) bool) (sum [accesses]tally) {
	a := int(from.Sub(l.began) / bucketSpan)
	b := int(to.Sub(l.began) / bucketSpan)
	for _, w := range l.workers {
		if !wanted(w.shard) {
			continue
		}
		w.mu.Lock()
		for i := max(a, 0); i < min(b, len(w.mu.done)); i++ {
			sum[w.kind].ops += w.mu.done[i].ops
			sum[w.kind].took += w.mu.done[i].took
		}
		w.mu.Unlock()
	}
	return sum
}

// latencies returns and resets the read and write histograms.
func (l *verifiedLoad) latencies() (out [accesses]*hdrhistogram.Histogram) {
	for i := range out {
		out[i] = newHistogram()
	}
	for _, w := range l.workers {
		w.mu.Lock()
		out[w.kind].Merge(w.mu.hist)
		w.mu.hist.Reset()
		w.mu.Unlock()
	}
	return out
}

// failures returns the counts of failed operations and incorrect responses, and the first errors.
func (l *verifiedLoad) failures() (count [accesses]uint64, wrong uint64, first []string) {
	l.fails.Lock()
	defer l.fails.Unlock()
	return l.fails.count, l.fails.wrong, slices.Clone(l.fails.first)
}
