package arena

import (
	"errors"

	"github.com/kvd-io/kvd/storage/layout"
)

// ErrDamaged means that a value no longer matches the checksum with which it was stored.
var ErrDamaged = errors.New("arena: a value is damaged in memory")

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
// nothing.
func (s *Shard) HasSpareMemory() bool {
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	return s.n.mu.history == nil
}

// ReadAt copies len(dst) bytes at offset off of the key's value to dst, and records the read for the
// eviction policy. It returns false unless the value is in memory and has exactly size bytes. The
// range must lie within that size. The only error is ErrDamaged. A damaged value is evicted if its
// shard allows that.
func (s *Shard) ReadAt(key []byte, size int, dst []byte, off int) (found bool, err error) {
	h := s.hash(key)
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	for unlock := len(dst) > lockedCopy; ; unlock = false {
		b, ok := s.findLocked(h, key)
		if !ok || b.header().ValueLen != size {
			return false, nil
		}
		head := b.bytes()[:layout.HeaderSize+len(key)]
		bodyLen := size + b.header().AttributesLen
		body := b.bytes()[len(head):][:bodyLen:bodyLen]
		sums := b.bytes()[len(head)+bodyLen:][:layout.BlockSumsSize(bodyLen)]
		var intact bool
		if len(sums) == 0 {
			intact = layout.VerifyObject(head, body, s.n.a.cfg.HashSeed, b.place())
		} else {
			intact = layout.VerifyBlockSums(head, sums, s.n.a.cfg.HashSeed, b.place())
		}
		read := func() {
			copy(dst, body[off:off+len(dst)])
			if intact && len(sums) > 0 {
				start, end := layout.BlockRange(bodyLen, off, len(dst))
				intact = layout.VerifyBlocks(sums, body[start:end], start)
			}
		}
		if !unlock {
			read()
		} else if !s.n.readUnlocked(b, read) {
			continue // repeat under the lock, which cannot fail this way
		}
		if !intact {
			s.n.evictLocked(b)
			return false, ErrDamaged
		}
		s.n.touchLocked(b)
		return true, nil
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

// readUnlocked calls read, which reads block b, while the caller's lock is released. It returns false
// if b may have been freed meanwhile, in which case read has seen garbage.
func (n *Namespace) readUnlocked(b block, read func()) bool {
	frees := b.slab.frees
	b.slab.region.readers++
	n.mu.Unlock()
	read()
	n.mu.Lock()
	b.slab.region.readers--
	return b.slab.frees == frees
}
