package kv

import (
	"maps"
	"sync"
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

// readerTable remembers the values in pieces whose readers have lately called HoldValue on this node. It is
// not replicated, because readers repeat that call, and a new leader waits for them. See sweeper/unread.go.
type readerTable struct {
	mu       sync.Mutex
	heldAt   map[layout.ValueID]time.Time
	prunedAt time.Time
}

// readerLifetime returns how long a call of HoldValue shows that a value has a reader. That is twice the
// interval between a reader's calls.
func (s *Shards) readerLifetime() time.Duration { return s.blobTTL / 2 }

func (s *Shards) noteReader(id layout.ValueID) {
	t := &s.readers
	now := s.clock.Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	if now.Sub(t.prunedAt).Abs() > s.readerLifetime() {
		t.prunedAt = now
		maps.DeleteFunc(t.heldAt, func(_ layout.ValueID, at time.Time) bool { return now.Sub(at) > s.readerLifetime() })
	}
	if t.heldAt == nil {
		t.heldAt = map[layout.ValueID]time.Time{}
	}
	t.heldAt[id] = now
}

// HasReader reports whether a client has lately told this node that it is reading a value in pieces.
func (s *Shards) HasReader(id layout.ValueID) bool {
	t := &s.readers
	t.mu.Lock()
	defer t.mu.Unlock()
	at, ok := t.heldAt[id]
	return ok && s.clock.Now().Sub(at) <= s.readerLifetime()
}
