package read

import (
	"context"
	"math/bits"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/session"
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
//  2. The leader's record is read after the object behind a fence, which proves that the
//     object was read while the leader was still serving its term.
//
// The fields are guarded by the batchScheduler's mutex.
type readQueue struct {
	s        *session.Session
	waiting  []*readRequest
	inFlight bool
}

// batchScheduler decides when each node's readQueue posts a batch. Under load, it starts the
// batches of all queues together. A get usually needs responses from two nodes, so independent
// queues would make it wait longer and produce smaller batches.
type batchScheduler struct {
	mu struct {
		sync.Mutex
		batches     int          // batches in flight, excluding overdue ones (see markLate)
		requests    int          // requests queued or in flight, excluding those in overdue batches
		queues      []*readQueue // those with waiting requests or a batch in flight
		freeQueues  []*readQueue
		freeBatches []*readBatch
	}
}

const (
	// lockstepThreshold is the number of pending requests above which the batchScheduler starts the
	// batches of all queues together.
	lockstepThreshold = 8
	// mergeGap is the largest number of unneeded control records that one READ may include between
	// two needed ones. Reading 4 KiB more is cheaper than posting another READ.
	mergeGap = 64
)

// States of a readRequest. The state is changed only by the get that submitted the request and by
// the batch that executes it.
const (
	requestIdle      uint32 = iota
	requestWaiting          // queued or in flight
	requestWatched          // in flight; the submitter must wait for the batch and call readBatch.finish
	requestDone             // completed; the request's rec and err fields are set
	requestAbandoned        // the get stopped waiting, but a queue or batch still holds the request
)

// A readRequest reads a control record, and optionally an object, from one node. The session owns
// it from submit until it is done.
type readRequest struct {
	g      *getState
	s      *session.Session
	slot   uint32
	voter  uint8 // the node's bit in the shard's voter bitmask, or zero for a non-voter
	leader bool
	late   bool // the response is overdue, so another voter is tried as well

	// The object to read, if dst is not empty.
	at  layout.Place
	dst []byte

	state atomic.Uint32
	// batch is guarded by the scheduler's mutex. The goroutine that waits for the batch (its
	// watcher) may read the field without the mutex.
	batch *readBatch
	rec   layout.Record
	err   error

	// Used only by readNow.
	syncBatch rdma.Batch
	reads     [2]rdma.Read
	raw       [layout.RecordSize]byte
}

// submit executes the request immediately on a synchronous connection and queues it otherwise.
func (req *readRequest) submit(s *session.Session) {
	req.s = s
	if s.Sync {
		req.readNow()
		return
	}
	req.g.refs.Add(1)
	req.state.Store(requestWaiting)
	req.g.reader.scheduler.add(req)
}

// readNow executes a request on a synchronous connection, such as shared memory. READs on such a
// connection are so cheap that batching them across gets would cost more than it saves.
func (req *readRequest) readNow() {
	s := req.s
	rd := req.g.reader
	b := &req.syncBatch
	b.Reset()
	b.Reads = req.reads[:0]
	if len(req.dst) > 0 {
		b.Reads = append(b.Reads, rdma.Read{Region: rdma.RegionID(req.at.Region), Offset: req.at.Offset, Dst: req.dst})
		rd.count.objectReads.Add(1)
	}
	b.Reads = session.AppendRead(b.Reads, rdma.Read{
		Region: rdma.ControlRegion, Offset: uint64(req.slot) * layout.RecordSize, Dst: req.raw[:],
	})
	rd.count.recordReads.Add(1)
	if req.leader {
		rd.count.confirmations.Add(1)
	}
	s.Conn.Post(b)
	if !b.Completed() {
		b.Wait(context.Background(), 0) // Post is synchronous unless the connection is closing
	}
	req.err = b.Err()
	if req.err == nil {
		req.rec.Decode(&req.raw)
		s.Health.Answered()
	} else {
		s.ReadFailed(req.err)
	}
	req.state.Store(requestDone)
}

// add enqueues the calling goroutine's request and posts any batches that are ready.
func (bs *batchScheduler) add(req *readRequest) {
	bs.mu.Lock()
	q := bs.queueLocked(req.s)
	q.waiting = append(q.waiting, req)
	bs.mu.requests++
	ready := bs.startLocked()
	bs.mu.Unlock()
	postAll(ready, req)
}

// queueLocked returns the session's queue. Idle sessions have none, so the search is short.
func (bs *batchScheduler) queueLocked(s *session.Session) *readQueue {
	for _, q := range bs.mu.queues {
		if q.s == s {
			return q
		}
	}
	q := takeFree(&bs.mu.freeQueues)
	q.s = s
	bs.mu.queues = append(bs.mu.queues, q)
	return q
}

// takeFree removes an element from a free list, or allocates one if the list is empty.
func takeFree[T any](list *[]*T) *T {
	last := len(*list) - 1
	if last < 0 {
		return new(T)
	}
	free := (*list)[last]
	*list = (*list)[:last]
	return free
}

func postAll(ready *readBatch, prefer *readRequest) {
	for b := ready; b != nil; {
		next := b.next
		b.next = nil
		b.post(prefer)
		b = next
	}
}

// startLocked builds a batch for each read queue that is ready to post, and returns the batches as
// a linked list.
func (bs *batchScheduler) startLocked() (ready *readBatch) {
	lockstep := bs.mu.requests > lockstepThreshold
	if lockstep && bs.mu.batches > 0 {
		return nil
	}
	kept := bs.mu.queues[:0]
	for _, q := range bs.mu.queues {
		if !q.inFlight {
			b := bs.takeLocked(q)
			if b == nil {
				q.s = nil
				bs.mu.freeQueues = append(bs.mu.freeQueues, q)
				continue
			}
			b.next = ready
			ready = b
		}
		kept = append(kept, q)
	}
	clear(bs.mu.queues[len(kept):])
	bs.mu.queues = kept
	return ready
}

// takeLocked moves a queue's requests into a batch. It returns nil if there are none that have
// not been abandoned.
func (bs *batchScheduler) takeLocked(q *readQueue) *readBatch {
	b := takeFree(&bs.mu.freeBatches)
	b.late = false
	for _, req := range q.waiting {
		if req.state.Load() == requestAbandoned {
			bs.mu.requests--
			req.g.unref()
			continue
		}
		req.batch = b
		b.requests = append(b.requests, req)
	}
	clear(q.waiting)
	q.waiting = q.waiting[:0]
	if len(b.requests) == 0 {
		bs.mu.freeBatches = append(bs.mu.freeBatches, b)
		return nil
	}
	b.reader = b.requests[0].g.reader
	b.s = q.s
	b.posted = time.Now()
	q.inFlight = true
	bs.mu.batches++
	return b
}

// batchDone recycles a finished batch and posts the batches that were waiting for it.
func (bs *batchScheduler) batchDone(b *readBatch, requests int) {
	bs.mu.Lock()
	bs.queueLocked(b.s).inFlight = false
	if !b.late {
		bs.mu.batches--
		bs.mu.requests -= requests
	}
	bs.mu.freeBatches = append(bs.mu.freeBatches, b)
	ready := bs.startLocked()
	bs.mu.Unlock()
	postAll(ready, nil)
}

// markLate marks the batch that contains req as overdue, so that the read queues of other nodes
// stop waiting for it.
func (bs *batchScheduler) markLate(req *readRequest) {
	bs.mu.Lock()
	var ready *readBatch
	b := req.batch
	if b != nil && !b.late {
		b.late = true
		bs.mu.batches--
		bs.mu.requests -= len(b.requests)
		ready = bs.startLocked()
	}
	bs.mu.Unlock()
	postAll(ready, nil)
}

// A readBatch is an ordered chain of READs to one node. Exactly one goroutine, its watcher, waits
// for it and calls finish. The watcher is normally one of the batch's gets, which avoids a
// goroutine handoff.
type readBatch struct {
	reader   *Reader
	s        *session.Session
	chain    rdma.Batch
	requests []*readRequest
	records  recordSet
	bytes    int       // total bytes requested
	posted   time.Time // time just before the batch was posted; all its READs execute later

	// Guarded by the scheduler's mutex.
	late bool
	next *readBatch // links batches that are ready to post
}

// A recordSet is a set of control records to read from one node.
type recordSet struct {
	slots []uint64 // one bit per slot
	spans []span   // the READs that cover the records; set by recordSet.plan
	raw   []byte   // concatenated records of all spans
}

// A span is one READ of consecutive control records, stored at raw[at:].
type span struct {
	first, count uint32
	at           int
}

// post builds and posts the batch's READs and then chooses the goroutine that waits for them.
func (b *readBatch) post(prefer *readRequest) {
	rd := b.reader
	b.chain.Reset()
	b.chain.Reads = b.chain.Reads[:0]
	clear(b.records.slots)
	for _, req := range b.requests {
		if len(req.dst) > 0 {
			b.chain.Reads = append(b.chain.Reads, rdma.Read{
				Region: rdma.RegionID(req.at.Region), Offset: req.at.Offset, Dst: req.dst,
			})
		}
		if req.leader {
			b.records.add(req.slot)
		}
	}
	rd.count.objectReads.Add(uint64(len(b.chain.Reads)))
	rd.count.confirmations.Add(b.records.count())
	for _, req := range b.requests {
		if !req.leader {
			b.records.add(req.slot)
		}
	}
	size := b.records.plan()
	b.records.raw = slices.Grow(b.records.raw[:0], size)[:size]
	for _, p := range b.records.spans {
		b.chain.Reads = session.AppendRead(b.chain.Reads, b.records.read(p))
	}
	rd.count.recordReads.Add(uint64(len(b.records.spans)))
	b.bytes = readBytes(b.chain.Reads)
	b.s.Conn.Post(&b.chain)
	b.assignWatcher(prefer)
}

func (rs *recordSet) add(slot uint32) {
	word := int(slot / 64)
	if missing := word + 1 - len(rs.slots); missing > 0 {
		rs.slots = append(rs.slots, make([]uint64, missing)...)
	}
	rs.slots[word] |= 1 << (slot % 64)
}

// count returns the number of records in the set.
func (rs *recordSet) count() (n uint64) {
	for _, word := range rs.slots {
		n += uint64(bits.OnesCount64(word))
	}
	return n
}

// plan groups nearby control records into spans, each fetched by one READ. It returns the number of
// bytes that the raw field must hold.
func (rs *recordSet) plan() (total int) {
	rs.spans = rs.spans[:0]
	for i, word := range rs.slots {
		if word == 0 {
			continue
		}
		// The slots of one word are never more than mergeGap apart.
		first := uint32(i*64 + bits.TrailingZeros64(word))
		end := uint32(i*64 + bits.Len64(word))
		if n := len(rs.spans); n == 0 || first >= rs.spans[n-1].end()+mergeGap {
			rs.spans = append(rs.spans, span{first: first, at: total})
		}
		last := &rs.spans[len(rs.spans)-1]
		total += int(end-last.end()) * layout.RecordSize
		last.count = end - last.first
	}
	return total
}

func (p *span) end() uint32 { return p.first + p.count }

func (rs *recordSet) read(p span) rdma.Read {
	return rdma.Read{
		Region: rdma.ControlRegion, Offset: uint64(p.first) * layout.RecordSize,
		Dst: rs.raw[p.at:][:p.count*layout.RecordSize],
	}
}

// record returns the control record that was read for slot.
func (rs *recordSet) record(slot uint32) layout.Record {
	i, exact := slices.BinarySearchFunc(rs.spans, slot, func(p span, slot uint32) int { return int(p.first) - int(slot) })
	if !exact {
		i--
	}
	p := rs.spans[i]
	rec, _ := layout.DecodeRecord(rs.raw[p.at+int(slot-p.first)*layout.RecordSize:])
	return rec
}

// assignWatcher chooses the goroutine that waits for the batch. It tries the get that submitted the
// preferred request, then any other waiting get, then a background goroutine.
func (b *readBatch) assignWatcher(prefer *readRequest) {
	if prefer != nil && prefer.s == b.s && b.tryWatcher(prefer) {
		return
	}
	for _, req := range b.requests {
		if req != prefer && b.tryWatcher(req) {
			req.g.signal()
			return
		}
	}
	b.abandon()
}

func (b *readBatch) tryWatcher(req *readRequest) bool {
	return req.state.CompareAndSwap(requestWaiting, requestWatched)
}

// abandon starts a background goroutine that waits for the batch and finishes it.
func (b *readBatch) abandon() {
	if !b.reader.cluster.Go(b.reap) {
		b.reap() // does not block for long: the Client is closing, which aborts the batch
	}
}

// reap waits for an abandoned batch and finishes it.
func (b *readBatch) reap() {
	b.s.DrainAbandonedBatch(&b.chain, b.bytes)
	b.finish()
}

// finish delivers a completed batch's results and starts the next batches. Only the goroutine
// chosen by assignWatcher may call it.
func (b *readBatch) finish() {
	s, err := b.s, b.chain.Err()
	if err == nil {
		s.RecordLatency(time.Since(b.posted))
	} else {
		s.ReadFailed(err)
	}
	bs := &b.reader.scheduler
	bs.mu.Lock()
	for _, req := range b.requests {
		req.batch = nil
	}
	bs.mu.Unlock()
	posted := b.reader.cluster.NanosAt(b.posted)
	n := len(b.requests)
	for i, req := range b.requests {
		b.requests[i] = nil
		req.err = err
		if err == nil {
			req.rec = b.records.record(req.slot)
			b.observe(req, posted)
		}
		// Wake the goroutine that is waiting for this request. A request in state requestWatched
		// belongs to the current goroutine, which needs no signal.
		if req.state.Swap(requestDone) == requestWaiting {
			req.g.signal()
		}
		req.g.unref()
	}
	b.requests = b.requests[:0]
	if n > 1 {
		// Yield so that the callers just woken can queue their next gets, which makes the next
		// batch larger.
		runtime.Gosched()
	}
	bs.batchDone(b, n)
}

// observe updates what the session knows about a replica, provided that the control record belongs
// to the expected shard, node and boot.
func (b *readBatch) observe(req *readRequest, posted int64) {
	if id := req.g.sh.ID; b.s.Identifies(&req.rec, id) {
		b.s.Replica(id).Observe(&req.rec, posted)
	}
}

// readBytes returns the total size of reads. It must be called before they are posted.
func readBytes(reads []rdma.Read) (n int) {
	for i := range reads {
		n += len(reads[i].Dst)
	}
	return n
}
