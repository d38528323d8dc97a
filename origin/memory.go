package origin

import (
	"sync/atomic"
)

// Memory limits the data that a node's origins have in flight.
//
// An origin may hold only as much as remains free for the others, as in the dynamic thresholds of
// Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches". One
// origin can thus use half of the limit, and origins that hang never use all of it. An origin that
// holds nothing is always granted a reservation, so it never waits for another origin.
type Memory struct {
	free atomic.Int64
}

// NewMemory returns a Memory with the given limit in bytes.
func NewMemory(limit int64) *Memory {
	m := &Memory{}
	m.free.Store(limit)
	return m
}

// share is one origin's part of a Memory.
type share struct {
	queue
	pool *Memory
	held int64
}

func newShare(pool *Memory) *share {
	s := &share{pool: pool}
	s.take = s.takeLocked
	return s
}

func (s *share) takeLocked(n int64) bool {
	if s.held > 0 && s.held+n > s.pool.free.Load()-n {
		return false
	}
	s.held += n
	s.pool.free.Add(-n)
	return true
}

// add changes what the share holds by n bytes, whatever its limit.
func (s *share) add(n int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.held += n
	s.pool.free.Add(-n)
	s.grantLocked()
}
