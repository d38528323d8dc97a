package client

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// A readQueue batches the READs of all gets to one node, with at most one batch in flight. A batch
// reads the objects first and then the control records that confirm them, so concurrent gets share
// record READs. A request to an idle queue is normally posted immediately.
//
// Linearizability depends on two invariants:
//  1. A get only joins a batch that is posted after the get began, so it never uses an earlier
//     confirmation.
//  2. The leader's record is read after the object in the same ordered chain, which proves that the
//     object was read while the leader was still serving its term.
//
// The fields are guarded by the batchScheduler's mutex.
type readQueue struct {
	s        *session
	waiting  []*readRequest
	inFlight bool
	free     []*readBatch
}

// batchScheduler starts the batches of all queues together under load. A get usually needs
// responses from two nodes, so independent queues would make it wait longer and produce smaller
// batches.
type batchScheduler struct {
	mu struct {
		sync.Mutex
		batches  int // in flight, excluding late batches
		requests int // queued or in flight, excluding those in late batches
		queues   []*readQueue
	}
}

const (
	// lockstepThreshold is the number of pending requests above which queues start together.
	lockstepThreshold = 8
	// mergeGap is the longest run of unneeded records that one READ may span. Reading 4 KiB more is
	// cheaper than posting another READ.
	mergeGap = 64
)

// States of a readRequest. Only the request's get and its batch change the state.
const (
	requestIdle      uint32 = iota
	requestWaiting          // queued or in flight
	requestWatched          // in flight, and its get must finish the batch
	requestDone             // rec and err are set
	requestAbandoned        // no longer needed, but still owned by the queue or batch
)

// A readRequest reads a control record, and optionally an object, from one node. The session owns
// it from submit until it is done.
type readRequest struct {
	g       *getState
	s       *session
	slot    uint32
	voter   uint8 // the node's bit in the route's quorum, or zero if it is not a voter
	leader  bool
	late    bool // hedged to another voter
	noWatch bool // part of a GetMany, whose goroutine cannot watch a batch

	// The object to read, if dst is not empty.
	at  layout.Place
	dst []byte

	state atomic.Uint32
	batch *readBatch // guarded by the scheduler's mutex; the watcher may read it unlocked
	rec   layout.Record
	err   error

	// Used only by readNow.
	syncBatch rdma.Batch
	reads     [2]rdma.Read
	raw       [layout.RecordSize]byte
}

// submit executes the request immediately on a synchronous connection and queues it otherwise.
func (s *session) submit(a *readRequest) {
	a.s = s
	a.g.refs.Add(1)
	a.state.Store(requestWaiting)
	if s.sync {
		s.readNow(a)
		return
	}
	s.c.scheduler.add(&s.queue, a, a)
}

// readNow executes a request on a synchronous connection, where reading a record costs less than
// batching would.
func (s *session) readNow(a *readRequest) {
	b := &a.syncBatch
	b.Reset()
	b.Reads = a.reads[:0]
	if len(a.dst) > 0 {
		b.Reads = append(b.Reads, rdma.Read{Region: rdma.RegionID(a.at.Region), Offset: a.at.Offset, Dst: a.dst})
		s.c.count.objectReads.Add(1)
	}
	b.Reads = append(b.Reads, rdma.Read{Region: rdma.ControlRegion, Offset: uint64(a.slot) * layout.RecordSize, Dst: a.raw[:]})
	s.c.count.recordReads.Add(1)
	if a.leader {
		s.c.count.confirmations.Add(1)
	}
	s.conn.Post(b)
	if !b.Completed() {
		b.Wait(context.Background(), 0) // happens only while the connection is closing
	}
	if a.err = b.Err(); a.err == nil {
		a.rec, _ = layout.DecodeRecord(a.raw[:])
		if s.slow.Load() {
			s.slow.Store(false)
		}
	} else {
		s.readFailed(a.err)
	}
	a.state.Store(requestDone)
	a.g.unref()
}

// readFailed ends the session if err means that its connection is unusable.
func (s *session) readFailed(err error) {
	if errors.Is(err, rdma.ErrConnLost) || errors.Is(err, rdma.ErrRevoked) || errors.Is(err, rdma.ErrClosed) {
		s.fail(err)
	}
}

// add enqueues requests and posts any batches that are ready. prefer is the calling goroutine's
// request, if that goroutine can watch a batch.
func (v *batchScheduler) add(l *readQueue, prefer *readRequest, requests ...*readRequest) {
	v.mu.Lock()
	if len(l.waiting) == 0 {
		v.mu.queues = append(v.mu.queues, l)
	}
	l.waiting = append(l.waiting, requests...)
	v.mu.requests += len(requests)
	ready := v.startLocked()
	v.mu.Unlock()
	postAll(ready, prefer)
}

func postAll(ready *readBatch, prefer *readRequest) {
	for f := ready; f != nil; {
		next := f.next
		f.next = nil
		f.post(prefer)
		f = next
	}
}

// startLocked builds a batch for each queue that may start and returns them as a linked list.
func (v *batchScheduler) startLocked() (ready *readBatch) {
	lockstep := v.mu.requests > lockstepThreshold
	if lockstep && v.mu.batches > 0 {
		return nil
	}
	kept := v.mu.queues[:0]
	for _, l := range v.mu.queues {
		if l.inFlight {
			kept = append(kept, l)
			continue
		}
		if f := v.takeLocked(l); f != nil {
			f.next, ready = ready, f
		}
	}
	clear(v.mu.queues[len(kept):])
	v.mu.queues = kept
	return ready
}

// takeLocked moves a queue's requests into a batch. It returns nil if all were abandoned.
func (v *batchScheduler) takeLocked(l *readQueue) *readBatch {
	var f *readBatch
	if n := len(l.free); n > 0 {
		f, l.free = l.free[n-1], l.free[:n-1]
	} else {
		f = &readBatch{s: l.s}
	}
	f.late = false
	for _, a := range l.waiting {
		if a.state.Load() == requestAbandoned {
			v.mu.requests--
			a.g.unref()
			continue
		}
		a.batch = f
		f.requests = append(f.requests, a)
	}
	clear(l.waiting)
	l.waiting = l.waiting[:0]
	if len(f.requests) == 0 {
		l.free = append(l.free, f)
		return nil
	}
	f.posted = time.Now()
	l.inFlight = true
	v.mu.batches++
	return f
}

// batchDone recycles a finished batch and posts the batches that were waiting for it.
func (v *batchScheduler) batchDone(f *readBatch, requests int) {
	l := &f.s.queue
	v.mu.Lock()
	l.inFlight = false
	if !f.late {
		v.mu.batches--
		v.mu.requests -= requests
	}
	l.free = append(l.free, f)
	ready := v.startLocked()
	v.mu.Unlock()
	postAll(ready, nil)
}

// markLate stops other queues from waiting for the batch that contains the request.
func (v *batchScheduler) markLate(a *readRequest) {
	v.mu.Lock()
	var ready *readBatch
	f := a.batch
	if f != nil && !f.late {
		f.late = true
		v.mu.batches--
		v.mu.requests -= len(f.requests)
		ready = v.startLocked()
	}
	v.mu.Unlock()
	postAll(ready, nil)
}

// A readBatch is an ordered chain of READs to one node. Exactly one goroutine, its watcher, waits
// for it and calls finish. The watcher is normally one of the batch's gets, which avoids a
// goroutine handoff.
type readBatch struct {
	s        *session
	chain    rdma.Batch
	requests []*readRequest
	slots    []uint32
	spans    []span
	raw      []byte    // concatenated records of all spans
	bytes    int       // total bytes requested
	posted   time.Time // taken before posting, so all data is read after this time

	// Guarded by the scheduler's mutex.
	late bool
	next *readBatch // links batches that are ready to post
}

// A span is one READ of consecutive control records, stored at raw[at:].
type span struct {
	first, count uint32
	at           int
}

// post builds and posts the READ chain and then assigns a watcher.
func (f *readBatch) post(prefer *readRequest) {
	c := f.s.c
	f.chain.Reset()
	f.chain.Reads = f.chain.Reads[:0]
	f.slots = f.slots[:0]
	for _, a := range f.requests {
		if len(a.dst) > 0 {
			f.chain.Reads = append(f.chain.Reads, rdma.Read{Region: rdma.RegionID(a.at.Region), Offset: a.at.Offset, Dst: a.dst})
		}
		if a.leader {
			f.slots = append(f.slots, a.slot)
		}
	}
	c.count.objectReads.Add(uint64(len(f.chain.Reads)))
	c.count.confirmations.Add(distinct(f.slots))
	for _, a := range f.requests {
		if !a.leader {
			f.slots = append(f.slots, a.slot)
		}
	}
	f.planSpans()
	for _, p := range f.spans {
		f.chain.Reads = append(f.chain.Reads, rdma.Read{
			Region: rdma.ControlRegion, Offset: uint64(p.first) * layout.RecordSize,
			Dst: f.raw[p.at:][:p.count*layout.RecordSize],
		})
	}
	c.count.recordReads.Add(uint64(len(f.spans)))
	f.bytes = readBytes(f.chain.Reads)
	f.s.conn.Post(&f.chain)
	if f.s.sync && f.chain.Completed() {
		f.finish()
		return
	}
	f.assignWatcher(prefer)
}

// distinct sorts slots and returns the number of distinct values.
func distinct(slots []uint32) (n uint64) {
	slices.Sort(slots)
	for i, slot := range slots {
		if i == 0 || slot != slots[i-1] {
			n++
		}
	}
	return n
}

// planSpans merges the requested slots into spans.
func (f *readBatch) planSpans() {
	slices.Sort(f.slots)
	f.spans = f.spans[:0]
	total := 0
	for _, slot := range f.slots {
		if n := len(f.spans); n > 0 {
			last := &f.spans[n-1]
			if end := last.first + last.count; slot < end+mergeGap {
				if slot >= end {
					total += int(slot-end+1) * layout.RecordSize
					last.count = slot - last.first + 1
				}
				continue
			}
		}
		f.spans = append(f.spans, span{first: slot, count: 1, at: total})
		total += layout.RecordSize
	}
	if cap(f.raw) < total {
		f.raw = make([]byte, total)
	}
	f.raw = f.raw[:total]
}

// assignWatcher makes prefer's get the watcher if possible, then any other waiting get, and
// otherwise a background goroutine.
func (f *readBatch) assignWatcher(prefer *readRequest) {
	if prefer != nil && prefer.s == f.s && f.tryWatcher(prefer) {
		return
	}
	for _, a := range f.requests {
		if a != prefer && f.tryWatcher(a) {
			a.g.signal()
			return
		}
	}
	f.abandon()
}

func (f *readBatch) tryWatcher(a *readRequest) bool {
	if a.noWatch {
		return false
	}
	return a.state.CompareAndSwap(requestWaiting, requestWatched)
}

// abandon makes a background goroutine the batch's watcher.
func (f *readBatch) abandon() {
	if !f.s.c.tasks.Go(f.reap) {
		f.reap() // the Client is closing, which completes the batch
	}
}

// reap waits for an abandoned batch and finishes it.
func (f *readBatch) reap() {
	f.s.drainAbandonedBatch(&f.chain, f.bytes)
	f.finish()
}

// finish delivers a completed batch's results and starts the next batches. Only the watcher may
// call it.
func (f *readBatch) finish() {
	s, err := f.s, f.chain.Err()
	if err == nil {
		s.recordLatency(time.Since(f.posted))
	} else {
		s.readFailed(err)
	}
	v := &s.c.scheduler
	v.mu.Lock()
	for _, a := range f.requests {
		a.batch = nil
	}
	v.mu.Unlock()
	posted := s.c.steady.At(f.posted)
	n := len(f.requests)
	for i, a := range f.requests {
		f.requests[i] = nil
		a.err = err
		if err == nil {
			a.rec = f.record(a.slot)
			f.observe(a, posted)
		}
		// The watcher is the current goroutine and needs no signal.
		if a.state.Swap(requestDone) == requestWaiting {
			a.g.signal()
		}
		a.g.unref()
	}
	f.requests = f.requests[:0]
	if n > 1 {
		// Yield so that the callers just woken can queue their next gets, which makes the next
		// batch larger.
		runtime.Gosched()
	}
	v.batchDone(f, n)
}

// record returns the control record that the batch read for slot.
func (f *readBatch) record(slot uint32) layout.Record {
	i, exact := slices.BinarySearchFunc(f.spans, slot, func(p span, slot uint32) int { return int(p.first) - int(slot) })
	if !exact {
		i--
	}
	p := f.spans[i]
	rec, _ := layout.DecodeRecord(f.raw[p.at+int(slot-p.first)*layout.RecordSize:])
	return rec
}

// observe updates the replica's known state if the record has the expected identity.
func (f *readBatch) observe(a *readRequest, posted int64) {
	if id := a.g.sh.id; f.s.identifies(&a.rec, id) {
		f.s.replicas[id].observe(&a.rec, posted)
	}
}

// stallAfter is how long an abandoned batch may remain in flight before its connection counts as
// stalled. It is below attemptTimeout so that the flag is set by the time a get retries.
const stallAfter = attemptTimeout * 4 / 5

var errStalled = fmt.Errorf("connection stalled: %w", ErrUnavailable)

// drainAbandonedBatch waits for an n-byte batch that no get is watching. While the batch is
// overdue, the session is marked stalled so that gets avoid it. A lost response would block the
// read queue forever, so after Config.StallTimeout the session is failed; closing its connection
// then completes the batch.
func (s *session) drainAbandonedBatch(b *rdma.Batch, n int) {
	ctx := context.Background()
	transfer := time.Duration(n) * time.Second / minBandwidth
	if b.Wait(ctx, stallAfter+transfer) {
		return
	}
	s.stalled.Add(1)
	defer s.stalled.Add(-1)
	limit := s.c.cfg.StallTimeout
	if !b.Wait(ctx, limit+transfer) {
		s.fail(fmt.Errorf("%w: READ from node %d did not complete within %v", errStalled, s.nodeID, limit))
		b.Wait(ctx, 0)
	}
}

// readBytes returns the total size of reads. It must be called before they are posted.
func readBytes(reads []rdma.Read) (n int) {
	for i := range reads {
		n += len(reads[i].Dst)
	}
	return n
}
