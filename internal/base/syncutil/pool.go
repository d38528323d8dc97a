package syncutil

import (
	"slices"
	"sync"
)

// maxPooledLen is the length of the longest slice that a SlicePool keeps.
const maxPooledLen = 4096

// A SlicePool reuses the per-item state of calls that handle batches. The zero value is ready to use,
// and it is safe for concurrent use.
type SlicePool[T any] struct{ pool sync.Pool }

// Get returns an empty slice whose capacity is at least n. The caller may append to it, and must store
// the result through the pointer.
func (p *SlicePool[T]) Get(n int) *[]T {
	s, ok := p.pool.Get().(*[]T)
	if !ok {
		s = new([]T)
	}
	*s = slices.Grow(*s, n)
	return s
}

// Put ends the use of a slice from Get and of its elements.
func (p *SlicePool[T]) Put(s *[]T) {
	if cap(*s) > maxPooledLen {
		return
	}
	clear(*s)
	*s = (*s)[:0]
	p.pool.Put(s)
}
