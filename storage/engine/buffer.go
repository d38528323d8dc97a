package engine

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/zeebo/xxh3"
)

// With many groups, a Batch rarely holds more than one put, and the Meta and auxiliary records that
// accompany it cost Pebble more than the put itself. Committed batches therefore collect in a write
// buffer per group, and only the last record of each key reaches Pebble. Like the memtable, the
// buffer is recovered from the Raft log.
//
// Point reads consult the buffer, and everything else drains it first. A batch that adds or removes
// a value log pointer is drained before it releases the group's write lock, so reference counting
// and relocation can ignore the buffer.

const (
	// bufferBytes is how much may be written to a group's buffer before it is drained. It spans
	// the writes of hundreds of callers, so that most of their deduplication records are deleted
	// before they reach Pebble.
	bufferBytes = 256 << 10
	// Buffers that grew beyond these limits are not returned to their pool.
	maxPooledBytes = 4 * bufferBytes
	maxPooledKeys  = 4096
)

// writeBuffer holds committed writes in order. It has no index, because a group's buffer is rarely
// in the CPU cache and is written more often than it is read.
type writeBuffer struct {
	records []bufferedRecord
	data    []byte
}

var writeBuffers = sync.Pool{New: func() any { return new(writeBuffer) }}

// bufferedRecord locates a key and its value, which is empty for a deletion, in writeBuffer.data.
type bufferedRecord struct {
	key, value, end int
	hash            uint32 // hash of the key
	isNew           bool   // the key did not exist before this write
}

func (w *writeBuffer) key(r bufferedRecord) []byte { return w.data[r.key:r.value] }

// buffered returns a copy of the buffered value of a raw key. It is nil if the key was deleted.
func (g *Group) buffered(raw []byte) (value []byte, ok bool) {
	g.state.mu.Lock()
	defer g.state.mu.Unlock()
	if w := g.state.mu.buffer; w != nil {
		hash := uint32(xxh3.Hash(raw))
		for _, r := range slices.Backward(w.records) {
			if r.hash == hash && bytes.Equal(w.key(r), raw) {
				return append(value, w.data[r.value:r.end]...), true
			}
		}
	}
	return nil, false
}

// buffer atomically adds the writes of b to the group's write buffer, where readers can see them,
// and reports whether the buffer is full.
func (g *Group) buffer(b *Batch) (full bool) {
	s := g.state
	s.drainMu.Lock()
	defer s.drainMu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.buffer == nil {
		s.mu.buffer = writeBuffers.Get().(*writeBuffer)
	}
	w := s.mu.buffer
	for i := range b.known.pairs {
		if p, at := &b.known.pairs[i], len(w.data); p.written {
			w.data = append(append(w.data, p.key...), p.raw...)
			hash := uint32(xxh3.HashString(p.key))
			w.records = append(w.records, bufferedRecord{at, at + len(p.key), len(w.data), hash, p.isNew})
		}
	}
	*s.mu.meta = b.meta
	return len(w.data) >= bufferBytes
}

// drain moves the buffered records and Meta to Pebble in one atomic batch.
func (g *Group) drain() error {
	s := g.state
	s.drainMu.Lock()
	defer s.drainMu.Unlock()
	w := s.mu.buffer
	if w == nil {
		return nil
	}
	b := asDB(g.e.state).NewBatch()
	defer func() { _ = b.Close() }() // only frees memory, so the error does not matter
	raw := appendGroup(nil, g.id, stateMeta)
	meta, err := encodeMeta(raw, *s.mu.meta)
	if err != nil {
		return err
	}
	// Adding to a Pebble batch without an index never fails.
	_ = b.Set(raw, meta, nil)
	s.mu.Lock()
	slices.SortFunc(w.records, func(x, y bufferedRecord) int {
		return cmp.Or(bytes.Compare(w.key(x), w.key(y)), x.key-y.key)
	})
	s.mu.Unlock()
	first := 0 // the oldest record of the current key
	for i, r := range w.records {
		switch {
		case i+1 < len(w.records) && bytes.Equal(w.key(r), w.key(w.records[i+1])):
			continue
		case r.end > r.value:
			_ = b.Set(w.key(r), w.data[r.value:r.end], nil)
		case !w.records[first].isNew: // a new key never reached Pebble, so it needs no tombstone
			_ = b.Delete(w.key(r), nil)
		}
		first = i + 1
	}
	if err := commit(g.e, b, pebble.NoSync); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.buffer = nil
	if len(w.data) <= maxPooledBytes {
		w.records, w.data = w.records[:0], w.data[:0]
		writeBuffers.Put(w)
	}
	return nil
}

// drain moves the buffered writes of all groups to Pebble.
func (e *Engine) drain() error {
	e.mu.Lock()
	ids := slices.Sorted(maps.Keys(e.mu.groups))
	e.mu.Unlock()
	for _, id := range ids {
		if err := e.Group(id).drain(); err != nil {
			return err
		}
	}
	return nil
}

// flushState makes all committed batches durable.
func (e *Engine) flushState() error {
	if err := e.drain(); err != nil {
		return err
	}
	return e.flushStore(e.state, "state")
}

// iterate is like Engine.iterate for a range of the group's state.
func (g *Group) iterate(lower, upper []byte, f func(key, value []byte) (bool, error)) error {
	if err := g.drain(); err != nil {
		return err
	}
	return g.e.iterate(g.e.state, lower, upper, func(key, value []byte) (bool, error) {
		g.e.keysRead.Add(1)
		return f(key, value)
	})
}
