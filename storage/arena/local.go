package arena

import "github.com/kvd-io/kvd/storage/layout"

// OpenLocal returns the index of the chunks that this node caches for the namespace, creating it if
// needed. Its items must have layout.FlagLocal. A key's value must never change, which lets clients
// read it without checking a control record.
func (n *Namespace) OpenLocal() *Shard {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.shards[layout.LocalShard] == nil {
		n.mu.shards[layout.LocalShard] = &Shard{
			n: n, id: layout.LocalShard, rec: &Record{words: make([]byte, layout.RecordSize)},
		}
	}
	return n.mu.shards[layout.LocalShard]
}

// HasSpareMemory reports whether the namespace has not run out of memory, so that an item evicts
// nothing but may have to be written to pages that are not populated yet.
func (s *Shard) HasSpareMemory() bool {
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	return s.n.mu.history == nil
}

// ReadAt copies len(dst) bytes at offset off of the key's value to dst, and records the read for the
// eviction policy. It returns false unless the value is in memory and has exactly size bytes. The
// range must lie within that size.
func (s *Shard) ReadAt(key []byte, size int, dst []byte, off int) bool {
	h := s.hash(key)
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	for unlock := len(dst) > lockedCopy; ; unlock = false {
		b, ok := s.findLocked(h, key)
		if !ok || b.header().ValueLen != size {
			return false
		}
		value := b.bytes()[layout.HeaderSize+len(key):][:size:size]
		src := value[off : off+len(dst)]
		if !unlock {
			copy(dst, src)
		} else if !s.n.copyUnlocked(b, dst, src) {
			continue // repeat under the lock, which cannot fail this way
		}
		s.n.touchLocked(b)
		s.n.mu.stats.HitBytes += uint64(len(dst))
		return true
	}
}

// LocateValue returns the address and the layout.ValueSum of a value of exactly size bytes that is in
// memory, and records the read for the eviction policy. The value may be overwritten at any time.
func (s *Shard) LocateValue(key []byte, size int) (at layout.Place, checksum uint64, ok bool) {
	h := s.hash(key)
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	b, ok := s.findLocked(h, key)
	if !ok || b.header().ValueLen != size {
		return at, 0, false
	}
	start := layout.HeaderSize + len(key)
	if sums := b.bytes()[start+size:][:layout.BlockSumsSize(size)]; len(sums) > 0 {
		checksum = layout.SumOfBlockSums(sums)
	} else {
		checksum = layout.ValueSum(b.bytes()[start:][:size])
	}
	s.n.touchLocked(b)
	at = b.place()
	at.Offset += uint64(start)
	return at, checksum, true
}

// copyUnlocked copies src, which lies in block b, while the caller's lock is released. It returns
// false if b may have been freed meanwhile, in which case dst holds garbage.
func (n *Namespace) copyUnlocked(b block, dst, src []byte) bool {
	frees := b.slab.frees
	b.slab.region.readers++
	n.mu.Unlock()
	copy(dst, src)
	n.mu.Lock()
	b.slab.region.readers--
	return b.slab.frees == frees
}
