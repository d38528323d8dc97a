package arena

import "github.com/kvd-io/kvd/storage/layout"

// Load replaces a shard's contents, at startup or from a snapshot. Its objects stay pending in an
// unpublished table until Commit and cannot be evicted. Items that do not fit are recorded as
// existing only on disk.
type Load struct {
	s          *Shard
	table      *table
	incomplete bool // a key was left out of memory before the index table existed
	done       bool
}

// StartLoad starts replacing the shard's contents. The caller must not write to the Shard until it
// calls Commit or Abort.
func (s *Shard) StartLoad() *Load { return &Load{s: s} }

// Put adds or replaces an item in the load and reports whether it fit in memory.
func (l *Load) Put(it Item) (resident bool) {
	s := l.s
	h := s.hash(it.Key)
	s.beginWrite()
	defer s.endWrite()
	l.check()
	if _, ok := s.insertLocked(&l.table, h, it, request{}); ok {
		return true
	}
	s.countRejectedLocked()
	l.skipLocked(it.Key)
	return false
}

// Skip records that the key exists but its value is not in memory.
func (l *Load) Skip(key []byte) {
	l.s.n.mu.Lock()
	defer l.s.n.mu.Unlock()
	l.check()
	if l.table == nil {
		l.s.makeTableLocked(&l.table)
	}
	l.skipLocked(key)
}

func (l *Load) skipLocked(key []byte) {
	s := l.s
	if l.table != nil {
		s.nonResidentLocked(l.table, s.hash(key), key)
		return
	}
	l.incomplete = true
}

func (l *Load) check() {
	if l.done {
		panic("arena: Load used after Commit or Abort")
	}
}

// Commit publishes the loaded contents. In order, it increments layout_gen to invalidate cached
// addresses, drops the old objects, makes the new ones live and publishes the new table. The shard
// has no table in between.
func (l *Load) Commit() {
	s, n := l.s, l.s.n
	n.mu.Lock()
	defer n.mu.Unlock()
	l.check()
	l.done = true
	if s.dropped {
		l.discardLocked()
		return
	}
	s.discardTableLocked()
	s.incomplete = l.incomplete
	if l.table == nil {
		return
	}
	if l.incomplete {
		l.table.setIncomplete(0, l.table.Buckets-1)
		s.incomplete = false
	}
	s.table = l.table
	s.frozen = true
	s.hidden = true
	const batch = 64
	for from, end := uint32(0), l.table.Buckets+l.table.overflowUsed; from < end; from += batch {
		for bucket := from; bucket < min(from+batch, end); bucket++ {
			for i := range layout.SlotsPerBucket {
				if slot := l.table.slot(slotRef{bucket, i}); slot != 0 {
					s.setStateLocked(n.blockLocked(slot.Place()), layout.StateLive)
				}
			}
		}
		n.mu.Unlock()
		n.mu.Lock()
	}
	s.frozen, s.hidden = false, false
	s.publishTableLocked(l.table)
}

// Abort frees the loaded objects and leaves the shard unchanged.
func (l *Load) Abort() {
	l.s.n.mu.Lock()
	defer l.s.n.mu.Unlock()
	if !l.done {
		l.done = true
		l.discardLocked()
	}
}

// discardLocked frees the loaded objects and table. They were never published, so no reuse delay
// applies.
func (l *Load) discardLocked() {
	if t := l.table; t != nil {
		l.s.dropLocked(t, 0, t.Buckets+t.overflowUsed)
		l.s.n.freePagesLocked(t.region, t.page, t.pages)
	}
}
