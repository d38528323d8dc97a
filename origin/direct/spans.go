package direct

import (
	"cmp"
	"math/rand/v2"
	"sync"

	"github.com/kvd-io/kvd/origin"
)

// Spans of direct writes
//
// Without a cluster, no log orders the writes of different clients, but a client knows which of its own writes were
// concurrent. A Direct numbers them as they begin, and stores a [origin.WriteSpan] with each object. Its Committed
// is the write's number, and its Began is the highest number of a write that had returned by then.
//
// For example, writes 2 and 3 are in flight together, so both have Began 1. A marker that is written after they
// have returned has Began 3, and so overlaps neither.
//
// The span is appended to the writer's part of the ID, which older builds do not interpret.

// A directLog numbers the writes of a Direct. It is safe for concurrent use.
type directLog struct {
	id uint64

	mu           sync.Mutex
	last         uint64 // the number of the latest write to begin
	acknowledged uint64 // the highest number of a write that has returned
}

// newDirectLog skips the first number, so that a Write.Began of zero can mean that it is not set.
func newDirectLog() *directLog { return &directLog{id: rand.Uint64(), last: 1, acknowledged: 1} }

// begin returns the span of a new write. began is its Write.Began.
func (l *directLog) begin(began uint64) origin.WriteSpan {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.last++
	return origin.WriteSpan{Log: l.id, Began: cmp.Or(began, l.acknowledged), Committed: l.last}
}

// acknowledge must be called before a write returns. That includes a write that fails, which may have taken effect.
func (l *directLog) acknowledge(index uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.acknowledged = max(l.acknowledged, index)
}

// Acknowledged returns the [origin.Write.Began] for the writes of a bulk operation that begins now. It is never zero.
func (d *Direct) Acknowledged() uint64 {
	d.log.mu.Lock()
	defer d.log.mu.Unlock()
	return d.log.acknowledged
}

// newWriteID returns the ID of a write that begins now, and its number if it has a span. A directory marker has
// none, because a file system cannot remove a directory together with its files.
func (d *Direct) newWriteID(w origin.Write) (id string, index uint64) {
	if w.NoSpan || origin.IsHidden(w.Key) || origin.IsMarker(w.Key) {
		return origin.NewDirectWriteID(), 0
	}
	span := d.log.begin(w.Began)
	return origin.NewDirectSpanID(span, d.URL()+w.Key), span.Committed
}
