// Package putqueue holds computed values until they are stored, so that a miss need not wait for its put.
//
// A put in a namespace that evicts costs a synced Raft commit, which a batch pays only once. A Queue therefore
// collects the values of all callers into batches. A batch is sent once it is full, once it has lingered for a
// moment, or once a caller waits for it.
//
// The queue is in the agent and not in Python, because a loader ends its workers without warning.
//
// A queued value can overtake a delete. For example, a job queues a value, an operator deletes its key, and then the
// batch is sent. Preventing that would need tombstones. The Queue instead limits the harm, and its own size, with
// these invariants:
//
//  1. A value is neither sent nor returned by GetMany once MaxAge has passed since it was added, or once its scope
//     has ended. The put of a batch is canceled at the same time.
//  2. GetMany returns a value from the moment it is added until its put has ended, so a caller that asks the Queue
//     first and the cluster second finds it.
//  3. When Flush returns nil, no put of an earlier value is in progress or will begin.
package putqueue

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

const (
	// MaxAge is how long a value may wait to be stored.
	MaxAge = 5 * time.Second
	// MaxValueBytes is the size of the largest value that callers should add. The put of a larger one might not
	// end within MaxAge.
	MaxValueBytes = 16 << 20

	maxBytes  = 64 << 20
	maxValues = 16 << 10
	// maxBacklog is how long a batch may wait for its turn before the Queue counts as full. Callers then slow
	// down to the rate of a slow cluster, instead of adding values that would expire.
	maxBacklog = time.Second

	batchBytes  = 4 << 20
	batchValues = 1024
	linger      = 100 * time.Millisecond
	maxPuts     = 4 // in progress at once
)

// Config connects a Queue to a cluster. Its functions may be called concurrently.
type Config struct {
	// Put stores a batch and deals with its failures. It must return soon after ctx ends.
	Put func(ctx context.Context, entries []kvd.Entry)
	// Discarded is told how many values were never passed to Put, and why.
	Discarded func(values int, cause error)
}

// A Queue is safe for concurrent use.
type Queue struct {
	cfg      Config
	puts     *semaphore.Weighted
	finished syncutil.Notifier

	mu      sync.Mutex
	batches []*batch // oldest first; only the last takes more values
	values  map[string]queued
	count   int // of the entries of all batches
	bytes   int // of their keys and values
}

type queued struct {
	value []byte
	batch *batch
}

type batch struct {
	created time.Time
	ctx     context.Context
	cancel  context.CancelCauseFunc
	due     syncutil.Signal // ends the lingering
	done    chan struct{}

	// These are guarded by Queue.mu, and constant once isSealed is set.
	entries  []kvd.Entry
	bytes    int
	isSealed bool
}

// isLive reports whether the batch may still be stored. It reads the clock, because the timer of the context may not
// have fired yet in a process that was suspended.
func (b *batch) isLive() bool { return b.ctx.Err() == nil && time.Since(b.created) < MaxAge }

func (b *batch) isFull() bool { return len(b.entries) >= batchValues || b.bytes >= batchBytes }

// New returns an empty Queue. It has no goroutines while it is empty, so it needs no closing.
func New(cfg Config) *Queue {
	return &Queue{cfg: cfg, puts: semaphore.NewWeighted(maxPuts), values: map[string]queued{}}
}

// Add copies as many entries as there is room for, and returns the others, with a channel that is closed when there
// may be more room. It skips a key that is already queued. The values are discarded if scope ends, and a call may
// pass another scope only after that.
func (q *Queue) Add(scope context.Context, entries []kvd.Entry) (rest []kvd.Entry, room <-chan struct{}) {
	q.mu.Lock()
	defer q.mu.Unlock()
	isBacklogged := slices.ContainsFunc(q.batches, func(b *batch) bool {
		return !b.isSealed && time.Since(b.created) > maxBacklog
	})
	for i, e := range entries {
		if q.getLocked(e.Key) != nil {
			continue
		}
		if isBacklogged || q.count >= maxValues || q.bytes >= maxBytes {
			return entries[i:], q.finished.Changed()
		}
		q.appendLocked(q.openBatchLocked(scope), e)
	}
	return nil, nil
}

// openBatchLocked returns the batch that takes the next value.
func (q *Queue) openBatchLocked(scope context.Context) *batch {
	if n := len(q.batches); n > 0 {
		if last := q.batches[n-1]; !last.isSealed && !last.isFull() && last.ctx.Err() == nil {
			return last
		}
	}
	b := &batch{created: time.Now(), due: syncutil.NewSignal(), done: make(chan struct{})}
	b.ctx, b.cancel = context.WithCancelCause(scope)
	q.batches = append(q.batches, b)
	go q.run(b)
	return b
}

func (q *Queue) appendLocked(b *batch, e kvd.Entry) {
	e = kvd.Entry{Key: bytes.Clone(e.Key), Value: bytes.Clone(e.Value)}
	size := len(e.Key) + len(e.Value)
	b.entries = append(b.entries, e)
	b.bytes += size
	q.values[string(e.Key)] = queued{value: e.Value, batch: b}
	q.count++
	q.bytes += size
	if b.isFull() {
		b.due.Notify()
	}
}

// run stores or discards a batch, and then removes it.
func (q *Queue) run(b *batch) {
	defer q.remove(b)
	ctx, cancel := context.WithDeadline(b.ctx, b.created.Add(MaxAge))
	defer cancel()
	select {
	case <-b.due:
	case <-time.After(linger):
	case <-ctx.Done():
	}
	if q.puts.Acquire(ctx, 1) == nil {
		defer q.puts.Release(1)
	}
	q.mu.Lock()
	b.isSealed = true
	q.mu.Unlock()
	if !b.isLive() {
		<-ctx.Done()
		q.cfg.Discarded(len(b.entries), context.Cause(ctx))
		return
	}
	q.cfg.Put(ctx, b.entries)
}

func (q *Queue) remove(b *batch) {
	b.cancel(nil)
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, e := range b.entries {
		if q.values[string(e.Key)].batch == b {
			delete(q.values, string(e.Key))
		}
	}
	q.count -= len(b.entries)
	q.bytes -= b.bytes
	q.batches = slices.DeleteFunc(q.batches, func(other *batch) bool { return other == b })
	close(b.done)
	q.finished.Notify()
}

// GetMany returns the queued value of each key, or nil for a key without one. The caller must not change the values.
// If no key has a value, the result itself is nil.
func (q *Queue) GetMany(keys [][]byte) (values [][]byte) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for i, key := range keys {
		if value := q.getLocked(key); value != nil {
			if values == nil {
				values = make([][]byte, len(keys))
			}
			values[i] = value
		}
	}
	return values
}

func (q *Queue) getLocked(key []byte) []byte {
	if v, ok := q.values[string(key)]; ok && v.batch.isLive() {
		return v.value
	}
	return nil
}

// IsEmpty reports whether Flush would return at once.
func (q *Queue) IsEmpty() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.batches) == 0
}

// Flush sends the values that have been added so far, and waits until each is stored or discarded. That takes at
// most MaxAge.
func (q *Queue) Flush(ctx context.Context) error {
	q.mu.Lock()
	batches := slices.Clone(q.batches)
	q.mu.Unlock()
	for _, b := range batches {
		b.due.Notify()
	}
	for _, b := range batches {
		select {
		case <-b.done:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// Discard gives up all values, and cancels the puts in progress. It does not wait for them.
func (q *Queue) Discard(cause error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, b := range q.batches {
		b.cancel(cause)
	}
}
