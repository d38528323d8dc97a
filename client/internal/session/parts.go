package session

import (
	"slices"
	"sync"
	"sync/atomic"
)

// WritableParts returns, in order, the prefixes of those keys of a read-only cache namespace that a
// writable namespace covers too. The caller must not modify the result.
//
// A prefix stays even if its namespace is dropped. Nodes learn of changes at different times, so its
// absence from one node's list does not show that.
func (c *Cluster) WritableParts() []string { return c.connector.writableParts.sorted() }

// A prefixSet is a set that only grows, and that can be read without a lock.
type prefixSet struct {
	adding   sync.Mutex
	prefixes atomic.Pointer[[]string]
}

func (s *prefixSet) sorted() []string {
	if p := s.prefixes.Load(); p != nil {
		return *p
	}
	return nil
}

func (s *prefixSet) add(prefixes []string) {
	if len(prefixes) == 0 {
		return
	}
	s.adding.Lock()
	defer s.adding.Unlock()
	all := slices.Concat(s.sorted(), prefixes)
	slices.Sort(all)
	all = slices.Compact(all)
	s.prefixes.Store(&all)
}
