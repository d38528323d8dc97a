package chunk

import (
	"container/list"
	"sync"
	"time"
)

const (
	// yieldAfter is how long a stream may be idle before it must give its memory to another stream
	// that needs it. Streams that take turns thus waste at most one budget of transfers per second.
	yieldAfter = time.Second
	// releaseAfter is how long an idle stream keeps memory that no other stream needs. It outlasts
	// the pauses of a job that computes between reads.
	releaseAfter = 10 * time.Second
)

// Budget limits the memory that a set of streams holds for read-ahead. The streams that are being
// read get equal shares. It is safe for concurrent use.
type Budget struct {
	limit int // in bytes

	mu      sync.Mutex // acquired after Stream.mu
	used    int
	members list.List // of *member, least recently read first
}

// A member is a stream that reads ahead.
type member struct {
	// yield makes the stream drop its read-ahead and leave the budget. It does not block, and
	// returns false if the stream is being read.
	yield func() bool

	// Guarded by Budget.mu.
	element  *list.Element // nil if the stream is not a member
	lastRead time.Time
}

// NewBudget returns a Budget of the given number of bytes.
func NewBudget(limit int) *Budget { return &Budget{limit: limit} }

// Used returns the number of bytes that the streams hold.
func (b *Budget) Used() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.used
}

// share records that m is being read, and returns the number of bytes that it may hold.
func (b *Budget) share(m *member) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	if m.element == nil {
		m.element = b.members.PushBack(m)
	}
	b.members.MoveToBack(m.element)
	m.lastRead = time.Now()
	return b.limit / b.members.Len()
}

func (b *Budget) leave(m *member) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if m.element != nil {
		b.members.Remove(m.element)
		m.element = nil
	}
}

// evictIdle asks the least recently read member other than m to yield. It returns false if no such
// member is idle.
func (b *Budget) evictIdle(m *member) bool {
	var idle *member
	b.mu.Lock()
	for e := b.members.Front(); e != nil && idle == nil; e = e.Next() {
		other := e.Value.(*member)
		if time.Since(other.lastRead) < yieldAfter {
			break
		}
		if other != m {
			idle = other
		}
	}
	b.mu.Unlock()
	if idle == nil {
		return false
	}
	if !idle.yield() {
		b.busy(idle)
	}
	return true
}

// busy records that a member is in the middle of a long read.
func (b *Budget) busy(m *member) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if m.element != nil {
		b.members.MoveToBack(m.element)
		m.lastRead = time.Now()
	}
}

// reserve takes n bytes, or returns false if all streams together would then hold more than limit.
func (b *Budget) reserve(n, limit int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.used+n > limit {
		return false
	}
	b.used += n
	return true
}

func (b *Budget) release(n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.used -= n
}
