package arena

import (
	"container/list"

	"github.com/kvd-io/kvd/storage/layout"
)

// AdmitCopy keeps an item that is cheap to get again, unless the key is in memory already. A copy takes
// only spare memory or the place of an older copy. It is evicted before any other object of its size
// class, and never keeps its memory from moving to another class or namespace.
func (s *Shard) AdmitCopy(it Item) (resident bool) {
	h := s.hash(it.Key)
	s.beginWrite()
	defer s.endWrite()
	if s.dropped {
		return false
	}
	if _, ok := s.findLocked(h, it.Key); ok {
		return true
	}
	_, ok := s.insertLocked(&s.table, h, it, request{miss: true, copy: true})
	return ok
}

func (n *Namespace) recordCopyLocked(b block) {
	if n.mu.copies == nil {
		n.mu.copies = map[block]*list.Element{}
	}
	n.mu.copies[b] = n.mu.pools[b.slab.class].copies.PushBack(b)
	n.mu.copyBytes += b.footprint()
}

func (n *Namespace) isCopyLocked(b block) bool { return n.mu.copies[b] != nil }

// forgetCopyLocked is called for every block that is freed.
func (n *Namespace) forgetCopyLocked(b block) {
	if e := n.mu.copies[b]; e != nil {
		n.mu.pools[b.slab.class].copies.Remove(e)
		delete(n.mu.copies, b)
		n.mu.copyBytes -= b.footprint()
	}
}

// oldestCopy returns the pool's oldest copy whose block can be reused.
func (p *pool) oldestCopy() (block, bool) {
	for e := p.copies.Front(); e != nil; e = e.Next() {
		if b := e.Value.(block); !b.slab.draining {
			return b, true
		}
	}
	return block{}, false
}

// replaceCopyLocked evicts the oldest copy of a size class, and returns a block of that class.
func (n *Namespace) replaceCopyLocked(c layout.Class) (block, bool) {
	if oldest, ok := n.poolLocked(c).oldestCopy(); ok && n.evictLocked(oldest) {
		return n.allocBlockLocked(c)
	}
	return block{}, false
}
