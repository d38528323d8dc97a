package arena

import (
	"slices"

	"github.com/kvd-io/kvd/storage/layout"
)

// touchBatch is the number of reported reads that are processed per lock acquisition.
const touchBatch = 128

// Touch records a read of a key that is in memory, for the eviction policy.
func (s *Shard) Touch(key []byte) {
	h := s.hash(key)
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	if b, ok := s.findLocked(h, key); ok {
		s.n.touchLocked(b)
	}
}

// Release makes a key that is in memory cold until its next read, so that any miss may replace it.
func (s *Shard) Release(key []byte) {
	h := s.hash(key)
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	if b, ok := s.findLocked(h, key); ok {
		b.slab.accessed[b.i] = s.n.a.accesses.Load() - maxIdle - 1
	}
}

// RecordReads records the READs that a client reported. keys has the layout.KeyTag of each, which
// need not be valid. It returns whether the namespace has had enough memory recently.
func (n *Namespace) RecordReads(keys []uint64) (spare bool) {
	for batch := range slices.Chunk(keys, touchBatch) {
		n.mu.Lock()
		for _, key := range batch {
			n.touchTagLocked(layout.KeyTag(key))
		}
		n.mu.Unlock()
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.history == nil
}

func (n *Namespace) touchTagLocked(tag layout.KeyTag) {
	s := n.mu.shards[tag.Shard()]
	if s == nil || s.table == nil || s.hidden {
		return
	}
	t, h := s.table, layout.KeyHash{Hi: uint64(tag)}
	for bucket, ok := h.HomeBucket(t.Buckets), true; ok; bucket, ok = t.next(bucket) {
		for i := range layout.SlotsPerBucket {
			if slot := t.slot(slotRef{bucket, i}); slot != 0 && slot.Fingerprint() == h.Fingerprint() {
				n.touchLocked(n.blockLocked(slot.Place()))
				return
			}
		}
	}
}

func (n *Namespace) touchLocked(b block) {
	b.slab.accessed[b.i] = n.accessLocked()
	if h := n.mu.history; h != nil {
		h.counts.add(b.slab.hashes[b.i])
		h.gaps.forget(b.slab.hashes[b.i])
	}
}

// accessLocked increments the arena's access counter, which serves as the eviction policy's clock,
// and returns its new value.
func (n *Namespace) accessLocked() uint32 {
	n.mu.idleTicks = 0
	return n.a.accesses.Add(1)
}

// idleLocked returns the number of accesses to the arena since the object was last read or written.
// The count wraps around, so a long-unused object looks recently used for a short while.
func (n *Namespace) idleLocked(b block) uint32 { return n.a.accesses.Load() - b.slab.accessed[b.i] }

// randomLocked returns a number in [0, limit) from a fixed sequence, which keeps simulations
// deterministic.
func (n *Namespace) randomLocked(limit int) int {
	n.mu.draws++
	return int(splitMix(n.mu.draws) % uint64(limit))
}
