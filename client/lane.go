package client

import (
	"context"
	"errors"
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
type lane struct {
	s       *session
	waiting []*ask
	flying  bool
	free    []*flight
}

// batchScheduler starts the batches of all queues together under load. A get usually needs
// responses from two nodes, so independent queues would make it wait longer and produce smaller
// batches.
type convoy struct {
	mu struct {
		sync.Mutex
		flights int // in flight, excluding late batches
		asks    int // queued or in flight, excluding those in late batches
		lanes   []*lane
	}
}

const (
	// lockstepThreshold is the number of pending requests above which queues start together.
	crowd = 8
	// mergeGap is the longest run of unneeded records that one READ may span. Reading 4 KiB more is
	// cheaper than posting another READ.
	mergeGap = 64
)

// States of a readRequest. Only the request's get and its batch change the state.
const (
	askIdle    uint32 = iota
	askWaiting        // queued or in flight
	askWatched        // in flight, and its get must finish the batch
	askDone           // rec and err are set
	askLeft           // no longer needed, but still owned by the queue or batch
)

// A readRequest reads a control record, and optionally an object, from one node. The session owns
// it from submit until it is done.
type ask struct {
	g      *get
	s      *session
	slot   uint32
	voter  uint8 // the node's bit in the route's quorum, or zero if it is not a voter
	leader bool
	late   bool // hedged to another voter
	apart  bool // part of a GetMany, whose goroutine cannot watch a batch

	// The object to read, if dst is not empty.
	at  layout.Place
	dst []byte

	state  atomic.Uint32
	flight *flight // guarded by the scheduler's mutex; the watcher may read it unlocked
	rec    layout.Record
	err    error

	// Used only by readNow.
	batch rdma.Batch
	reads [2]rdma.Read
	raw   [layout.RecordSize]byte
}

// submit executes the request immediately on a synchronous connection and queues it otherwise.
func (s *session) submit(a *ask) {
	a.s = s
	a.g.refs.Add(1)
	a.state.Store(askWaiting)
	if s.sync {
		s.readNow(a)
		return
	}
	s.c.convoy.add(&s.lane, a, a)
}

// readNow executes a request on a synchronous connection, where reading a record costs less than
// batching would.
func (s *session) readNow(a *ask) {
	b := &a.batch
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
	a.state.Store(askDone)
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
func (v *convoy) add(l *lane, prefer *ask, asks ...*ask) {
	v.mu.Lock()
	if len(l.waiting) == 0 {
		v.mu.lanes = append(v.mu.lanes, l)
	}
	l.waiting = append(l.waiting, asks...)
	v.mu.asks += len(asks)
	ready := v.startLocked()
	v.mu.Unlock()
	postAll(ready, prefer)
}

func postAll(ready *flight, prefer *ask) {
	for f := ready; f != nil; {
		next := f.next
		f.next = nil
		f.post(prefer)
		f = next
	}
}

// startLocked builds a batch for each queue that may start and returns them as a linked list.
func (v *convoy) startLocked() (ready *flight) {
	together := v.mu.asks > crowd
	if together && v.mu.flights > 0 {
		return nil
	}
	kept := v.mu.lanes[:0]
	for _, l := range v.mu.lanes {
		if l.flying {
			kept = append(kept, l)
			continue
		}
		if f := v.takeLocked(l); f != nil {
			f.next, ready = ready, f
		}
	}
	clear(v.mu.lanes[len(kept):])
	v.mu.lanes = kept
	return ready
}

// takeLocked moves a queue's requests into a batch. It returns nil if all were abandoned.
func (v *convoy) takeLocked(l *lane) *flight {
	var f *flight
	if n := len(l.free); n > 0 {
		f, l.free = l.free[n-1], l.free[:n-1]
	} else {
		f = &flight{s: l.s}
	}
	f.late = false
	for _, a := range l.waiting {
		if a.state.Load() == askLeft {
			v.mu.asks--
			a.g.unref()
			continue
		}
		a.flight = f
		f.asks = append(f.asks, a)
	}
	clear(l.waiting)
	l.waiting = l.waiting[:0]
	if len(f.asks) == 0 {
		l.free = append(l.free, f)
		return nil
	}
	f.posted = time.Now()
	l.flying = true
	v.mu.flights++
	return f
}

// batchDone recycles a finished batch and posts the batches that were waiting for it.
func (v *convoy) landed(f *flight, asks int) {
	l := &f.s.lane
	v.mu.Lock()
	l.flying = false
	if !f.late {
		v.mu.flights--
		v.mu.asks -= asks
	}
	l.free = append(l.free, f)
	ready := v.startLocked()
	v.mu.Unlock()
	postAll(ready, nil)
}

// markLate stops other queues from waiting for the batch that contains the request.
func (v *convoy) late(a *ask) {
	v.mu.Lock()
	var ready *flight
	f := a.flight
	if f != nil && !f.late {
		f.late = true
		v.mu.flights--
		v.mu.asks -= len(f.asks)
		ready = v.startLocked()
	}
	v.mu.Unlock()
	postAll(ready, nil)
}

// A readBatch is an ordered chain of READs to one node. Exactly one goroutine, its watcher, waits
// for it and calls finish. The watcher is normally one of the batch's gets, which avoids a
// goroutine handoff.
type flight struct {
	s      *session
	batch  rdma.Batch
	asks   []*ask
	slots  []uint32
	spans  []span
	raw    []byte    // concatenated records of all spans
	bytes  int       // total bytes requested
	posted time.Time // taken before posting, so all data is read after this time

	// Guarded by the scheduler's mutex.
	late bool
	next *flight // links batches that are ready to post
}

// A span is one READ of consecutive control records, stored at raw[at:].
type span struct {
	first, count uint32
	at           int
}

// post builds and posts the READ chain and then assigns a watcher.
func (f *flight) post(prefer *ask) {
	c := f.s.c
	f.batch.Reset()
	f.batch.Reads = f.batch.Reads[:0]
	f.slots = f.slots[:0]
	for _, a := range f.asks {
		if len(a.dst) > 0 {
			f.batch.Reads = append(f.batch.Reads, rdma.Read{Region: rdma.RegionID(a.at.Region), Offset: a.at.Offset, Dst: a.dst})
		}
		if a.leader {
			f.slots = append(f.slots, a.slot)
		}
	}
	c.count.objectReads.Add(uint64(len(f.batch.Reads)))
	c.count.confirmations.Add(distinct(f.slots))
	for _, a := range f.asks {
		if !a.leader {
			f.slots = append(f.slots, a.slot)
		}
	}
	f.planSpans()
	for _, p := range f.spans {
		f.batch.Reads = append(f.batch.Reads, rdma.Read{
			Region: rdma.ControlRegion, Offset: uint64(p.first) * layout.RecordSize,
			Dst: f.raw[p.at:][:p.count*layout.RecordSize],
		})
	}
	c.count.recordReads.Add(uint64(len(f.spans)))
	f.bytes = readBytes(f.batch.Reads)
	f.s.conn.Post(&f.batch)
	if f.s.sync && f.batch.Completed() {
		f.finish()
		return
	}
	f.designate(prefer)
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
func (f *flight) planSpans() {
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
func (f *flight) designate(prefer *ask) {
	if prefer != nil && prefer.s == f.s && f.entrust(prefer) {
		return
	}
	for _, a := range f.asks {
		if a != prefer && f.entrust(a) {
			a.g.signal()
			return
		}
	}
	f.abandon()
}

func (f *flight) entrust(a *ask) bool {
	if a.apart {
		return false
	}
	return a.state.CompareAndSwap(askWaiting, askWatched)
}

// abandon makes a background goroutine the batch's watcher.
func (f *flight) abandon() {
	if !f.s.c.tasks.spawn(f.reap) {
		f.reap() // the Client is closing, which completes the batch
	}
}

// reap waits for an abandoned batch and finishes it.
func (f *flight) reap() {
	f.s.outlast(&f.batch, f.bytes)
	f.finish()
}

// finish delivers a completed batch's results and starts the next batches. Only the watcher may
// call it.
func (f *flight) finish() {
	s, err := f.s, f.batch.Err()
	if err == nil {
		s.answered(time.Since(f.posted))
	} else {
		s.readFailed(err)
	}
	v := &s.c.convoy
	v.mu.Lock()
	for _, a := range f.asks {
		a.flight = nil
	}
	v.mu.Unlock()
	posted := s.c.steady.At(f.posted)
	n := len(f.asks)
	for i, a := range f.asks {
		f.asks[i] = nil
		a.err = err
		if err == nil {
			a.rec = f.record(a.slot)
			f.note(a, posted)
		}
		// The watcher is the current goroutine and needs no signal.
		if a.state.Swap(askDone) == askWaiting {
			a.g.signal()
		}
		a.g.unref()
	}
	f.asks = f.asks[:0]
	if n > 1 {
		// Yield so that the callers just woken can queue their next gets, which makes the next
		// batch larger.
		runtime.Gosched()
	}
	v.landed(f, n)
}

// record returns the control record that the batch read for slot.
func (f *flight) record(slot uint32) layout.Record {
	i, exact := slices.BinarySearchFunc(f.spans, slot, func(p span, slot uint32) int { return int(p.first) - int(slot) })
	if !exact {
		i--
	}
	p := f.spans[i]
	rec, _ := layout.DecodeRecord(f.raw[p.at+int(slot-p.first)*layout.RecordSize:])
	return rec
}

// observe updates the replica's known state if the record has the expected identity.
func (f *flight) note(a *ask, posted int64) {
	if id := a.g.sh.id; f.s.identifies(&a.rec, id) {
		f.s.replicas[id].saw(&a.rec, posted)
	}
}
