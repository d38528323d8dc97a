//go:build linux

package agent

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/agent/putqueue"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// storeBytes is the size above which a value that is not queued is written in several steps.
const storeBytes = 4 << 20

// A computedStore stores the computed values of one backend. A value that exists stays, as an immutable namespace
// requires. It is safe for concurrent use.
type computedStore struct {
	backend *backend
	name    string // see backendSet.acquire
	queue   *putqueue.Queue
	unwatch func() bool
	breaker atomic.Pointer[breaker] // of the connections that add to the queue

	// mayDefer is set while the token is known to write to a namespace that evicts. Otherwise callers wait for their
	// puts, so that a denial reaches them.
	mayDefer atomic.Bool
}

func newComputedStore(b *backend, name string) *computedStore {
	s := &computedStore{backend: b, name: name}
	s.queue = putqueue.New(putqueue.Config{Put: s.putQueued, Discarded: s.discarded})
	s.unwatch = context.AfterFunc(b.ended, func() { s.queue.Discard(errBackendLost) })
	return s
}

// close returns once the queue no longer uses the backend. Its connections have drained it unless it is lost.
func (s *computedStore) close() {
	s.unwatch()
	s.queue.Discard(errBackendLost)
	_ = s.queue.Flush(context.Background()) // only the context could make it fail
}

func (s *computedStore) discarded(values int, cause error) {
	br := s.breaker.Load()
	if errors.Is(cause, context.DeadlineExceeded) {
		cause = errTooSlow
	}
	if !errors.Is(cause, errRaisedLater) {
		br.warn("get_or_compute has discarded values that waited to be stored in %q: %v", br.key.Namespace, cause)
	}
	br.bypass(values)
}

var (
	errTooSlow = errors.New("the cluster did not take them in time; see kvctl cluster health")
	// errRaisedLater discards the queue without a warning, because the failed put reports the cause.
	errRaisedLater = errors.New("a put has failed")
)

func (s *computedStore) putQueued(ctx context.Context, entries []kvd.Entry) {
	start := time.Now()
	results := s.backend.client.PutMany(ctx, entries, core.IfAbsent())
	if cause := context.Cause(ctx); cause != nil {
		// A batch that has spent most of its time in the queue does not show that the cluster is down.
		isStalled := errors.Is(cause, context.DeadlineExceeded) && time.Since(start) >= putqueue.MaxAge/2
		if !isStalled {
			failed := slices.DeleteFunc(results, func(r kvd.WriteResult) bool { return isStored(r.Err) })
			if len(failed) > 0 {
				s.discarded(len(failed), cause)
			}
			return
		}
		replaceFailures(results, errStalled)
	}
	// The next miss waits for its put, but may never come, or may not meet the same error.
	if err := s.settle(ctx, entries, results); err != nil {
		s.discarded(0, err)
	}
}

func isStored(err error) bool { return err == nil || errors.Is(err, kvd.ErrConflict) }

// replaceFailures gives each put that has failed the same cause.
func replaceFailures(results []kvd.WriteResult, cause error) {
	for i := range results {
		if !isStored(results[i].Err) {
			results[i].Err = cause
		}
	}
}

// settle tells the breaker about the results of some puts. It returns an error that is no outage, if there is one.
func (s *computedStore) settle(ctx context.Context, entries []kvd.Entry, results []kvd.WriteResult) error {
	br := s.breaker.Load()
	var failed, largestStored int
	refused := -1 // the smallest entry for which there was no room
	other := -1   // the first entry that has failed otherwise
	for i, r := range results {
		size := len(entries[i].Value)
		if isStored(r.Err) {
			largestStored = max(largestStored, size)
			continue
		}
		failed++
		switch isRefused := isFull(r.Err); {
		case isRefused && (refused < 0 || size < len(entries[refused].Value)):
			refused = i
		case !isRefused && other < 0:
			other = i
		}
	}
	if failed < len(results) {
		s.noteStored(largestStored)
	}
	br.bypass(failed)
	if refused >= 0 {
		br.noteRefused(len(entries[refused].Value), results[refused].Err)
	}
	if other < 0 {
		return nil
	}
	err := results[other].Err
	key := entries[other].Key
	if !isClusterFailure(err) && !s.isDropped(ctx, key, err) {
		s.mayDefer.Store(false)
		br.skipPuts(0)
		s.queue.Discard(errRaisedLater)
		return err
	}
	// The next get would probably fail too.
	t := target{settings: s.backend.key, name: s.name, backendID: s.backend.id}
	br.skipPuts(skipAll)
	br.trip(err, probe{target: t, keys: [][]byte{key}})
	s.queue.Discard(err)
	return nil
}

func (s *computedStore) noteStored(size int) {
	br := s.breaker.Load()
	br.noteStored(size)
	if s.backend.client.Evicts() {
		br.hasWritten.Store(true)
		s.mayDefer.Store(true)
	}
}

// isDropped reports whether a put may have failed because its namespace is gone. For a moment after a drop, gets still
// succeed, so they are asked only to recognize a token that has never been able to write.
func (s *computedStore) isDropped(ctx context.Context, key []byte, denial error) bool {
	br := s.breaker.Load()
	if !br.hasRead.Load() || !mayBeDrop(denial) {
		return false
	}
	if br.hasWritten.Load() || errors.Is(denial, kvd.ErrUnknownNamespace) {
		return true
	}
	_, err := s.backend.client.Stat(ctx, key)
	return err != nil && !isMiss(err)
}

// store stores computed values, or queues them. The request's first field has their sizes as 64-bit integers, and the
// others are their keys. The values follow each other in the request's buffer.
func (c *conn) store(ctx context.Context) error {
	entries, err := c.computedEntries()
	if err != nil {
		return err
	}
	if !c.isSkipping() {
		if err := c.bindOrTrip(ctx); err != nil {
			return err
		}
	}
	if c.isSkipping() || !c.rebind() {
		c.breaker.bypass(len(entries))
		return nil
	}
	entries, trial := c.breaker.admit(entries)
	if len(trial) > 0 {
		if err := c.storeTrial(ctx, trial); err != nil {
			return err
		}
	}
	// The entries are stored in runs of the same kind. Python puts a large value at the end of a request.
	for len(entries) > 0 && err == nil {
		mayDefer := c.backend.computed.mayDefer.Load()
		limit := storeBytes
		if mayDefer {
			limit = putqueue.MaxValueBytes
		}
		n := slices.IndexFunc(entries, func(e kvd.Entry) bool { return len(e.Value) > limit })
		if n < 0 {
			n = len(entries)
		}
		if n > 0 && mayDefer {
			c.enqueue(ctx, entries[:n])
		} else {
			n = max(n, 1)
			err = c.putComputed(ctx, entries[:n])
		}
		entries = entries[n:]
	}
	return err
}

func (c *conn) isSkipping() bool { return c.breaker.isDown.Load() || c.computed.limit.isExceeded() }

func (c *conn) computedEntries() ([]kvd.Entry, error) {
	sizes := c.req.field(0)
	if len(sizes) == 0 || len(sizes) != 8*(len(c.req.fields)-1) {
		return nil, errMalformed
	}
	entries := make([]kvd.Entry, len(sizes)/8)
	start := 0
	for i, key := range c.req.fields[1:] {
		size := int(binary.NativeEndian.Uint64(sizes[8*i:]))
		value, ok := c.buffers[c.req.slot].bytes(block{Start: start, Size: size})
		if !ok {
			return nil, errMalformed
		}
		entries[i] = kvd.Entry{Key: key, Value: slices.Clip(value)}
		start += size
	}
	return entries, nil
}

// storeTrial stores a value of a size that puts skip. That will probably fail, so even in a namespace that does not
// evict, the caller waits only for a value that is too large to queue. Such waits take at most a tenth of the time.
func (c *conn) storeTrial(ctx context.Context, trial []kvd.Entry) error {
	if len(trial[0].Value) <= putqueue.MaxValueBytes {
		c.enqueue(ctx, trial)
		return nil
	}
	start := time.Now()
	err := c.putComputed(ctx, trial)
	c.breaker.postponeTrial(max(probeInterval, 10*time.Since(start)))
	return err
}

// enqueue adds entries to the queue. While that is full, it waits as long as the cluster makes progress.
func (c *conn) enqueue(ctx context.Context, entries []kvd.Entry) {
	b := c.backend
	// Python may have given up while the agent was suspended, and have deleted the keys since. It has then
	// counted the values itself.
	for !c.sock.disconnected() {
		if c.breaker.isDown.Load() {
			c.breaker.bypass(len(entries))
			return
		}
		var room <-chan struct{}
		if entries, room = b.computed.queue.Add(b.client.WatchSuccessor(), entries); len(entries) == 0 {
			return
		}
		err := c.computed.limit.run(ctx, func(ctx context.Context) error {
			select {
			case <-room:
				c.advance()
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		})
		if err != nil {
			b.computed.discarded(len(entries), err)
			return
		}
	}
}

// putComputed stores entries while the caller waits. A value above storeBytes must be the only one.
func (c *conn) putComputed(ctx context.Context, entries []kvd.Entry) error {
	if c.sock.disconnected() { // see enqueue
		return context.Canceled
	}
	if c.isSkipping() {
		c.breaker.bypass(len(entries))
		return nil
	}
	b := c.backend
	return c.computed.limit.runOn(ctx, b, func(limited context.Context) error {
		var results []kvd.WriteResult
		if len(entries[0].Value) > storeBytes {
			version, err := c.writeLarge(limited, entries[0])
			results = []kvd.WriteResult{{Version: version, Err: err}}
		} else {
			results = b.client.PutMany(limited, entries, core.IfAbsent())
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if cause := context.Cause(limited); cause != nil {
			replaceFailures(results, cause)
		}
		for _, r := range results {
			c.noteChange(r.Version)
		}
		c.advance()
		return b.computed.settle(limited, entries, results)
	})
}

func (c *conn) writeLarge(ctx context.Context, e kvd.Entry) (version uint64, err error) {
	w, err := c.backend.client.Create(ctx, e.Key, core.IfAbsent(), core.ExpectedSize(int64(len(e.Value))))
	if err != nil {
		return 0, err
	}
	defer w.Abort()
	for block := range slices.Chunk(e.Value, storeBytes) {
		if _, err := w.Write(block); err != nil {
			return 0, err
		}
		c.advance()
	}
	err = w.Close()
	return w.Info().Version, err
}

// awaitQueue orders the request of an ordinary connection after the values that its client has queued. A read of
// some keys waits only if one of those keys is queued, and any other use of the namespace waits for all values.
func (c *conn) awaitQueue(ctx context.Context) error {
	if c.backend == nil {
		return nil
	}
	for _, queue := range c.backends.pendingQueues(c.backend) {
		if err := c.await(ctx, queue); err != nil {
			return err
		}
	}
	return nil
}

// pendingQueues returns the queues that have values, of all backends with the settings of own. A Python client can use
// two of them, if it has dialed a successor before an older backend has moved on to that.
func (set *backendSet) pendingQueues(own *backend) (queues []*putqueue.Queue) {
	set.mu.Lock()
	defer set.mu.Unlock()
	for _, b := range set.backends {
		if !b.computed.queue.IsEmpty() && b.key == own.key {
			queues = append(queues, b.computed.queue)
		}
	}
	return queues
}

func (c *conn) await(ctx context.Context, queue *putqueue.Queue) error {
	switch c.req.op {
	case opMap, opMeter, opReopen, opClose, opRead, opWrite, opOwners, opOwnerOf, opRunOwners, opPrefetch:
		return nil
	case opGet, opStat, opOpen, opFill:
		if queue.GetMany(c.req.fields) == nil {
			return nil
		}
	case opStats, opUnlock: // these must not fail, and the queue limits its own wait
		return queue.Flush(ctx)
	}
	ctx, cancel := context.WithTimeout(ctx, c.req.timeout)
	defer cancel()
	if err := queue.Flush(ctx); err != nil {
		return fmt.Errorf("wait for the values of get_or_compute to be stored: %w; see kvctl cluster health", err)
	}
	return nil
}
