package write

import (
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// Sequencer numbers a client's writes to one shard. The shard keeps the result of each write until
// the client acknowledges that result, so a retry is never applied twice. The zero value is ready
// to use, and it is safe for concurrent use.
type Sequencer struct {
	epoch uint32 // see session.Cluster.Epoch

	mu struct {
		sync.Mutex
		id       uint64 // writer ID, or zero if unregistered
		openedAt uint64
		next     uint64
		// open holds the sequence numbers of writes that may still be retried, in ascending order.
		// All are less than the next field.
		open []uint64
	}
}

// check fails if r leads to a successor cluster. That would take the writer ID for another client's,
// and could answer with the result of one of its writes.
func (w *Sequencer) check(r *conn.Remote) error {
	if r.Epoch != w.epoch {
		return conn.ErrWriterLost
	}
	return nil
}

// Ticket identifies one write across retries.
type Ticket struct {
	WriterID, OpenedAt, Sequence uint64
}

// Next returns the writer ID and sequence number for a new write. ok is false if no writer ID is
// registered.
func (w *Sequencer) Next() (t Ticket, ok bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mu.id == 0 {
		return Ticket{}, false
	}
	t = Ticket{w.mu.id, w.mu.openedAt, w.mu.next}
	w.mu.next++
	w.mu.open = append(w.mu.open, t.Sequence)
	return t, true
}

// Stamp returns the deduplication fields to send with one attempt of t's write. They also
// acknowledge all writes before the oldest one that may still be retried, so that the shard can
// discard their results.
func (w *Sequencer) Stamp(t Ticket) *kvdv1.WriterStamp {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := &kvdv1.WriterStamp{WriterId: t.WriterID, OpenedAt: t.OpenedAt, Sequence: t.Sequence, AckedBelow: t.Sequence}
	if t.WriterID == w.mu.id && len(w.mu.open) > 0 {
		s.AckedBelow = w.mu.open[0]
	}
	return s
}

// Release records that the write with t's sequence number will not be retried.
func (w *Sequencer) Release(t Ticket) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if t.WriterID != w.mu.id {
		return
	}
	if i, ok := slices.BinarySearch(w.mu.open, t.Sequence); ok {
		w.mu.open = slices.Delete(w.mu.open, i, i+1)
	}
}

// Expire forgets the given writer ID, unless another ID has already replaced it.
func (w *Sequencer) Expire(id uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mu.id == id {
		w.mu.id = 0
	}
}

// Register sets the writer ID unless one is already registered.
func (w *Sequencer) Register(id, openedAt uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mu.id == 0 {
		w.mu.id, w.mu.next = id, 1
		w.mu.openedAt = openedAt
		w.mu.open = w.mu.open[:0]
	}
}
