package clock

import (
	"cmp"
	"slices"
	"sync"
	"time"
)

// Manual is a Clock that moves only when Advance is called.
type Manual struct {
	mu struct {
		sync.Mutex
		now    time.Time
		timers map[*manualTimer]struct{}
		armed  uint64 // sequence number of the last timer set
	}
}

// NewManual returns a clock set to start.
func NewManual(start time.Time) *Manual {
	m := &Manual{}
	m.mu.now = start
	m.mu.timers = make(map[*manualTimer]struct{})
	return m
}

// Now returns the clock's current time.
func (m *Manual) Now() time.Time {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.now
}

// Advance moves the clock forward by d and fires expired timers in deadline order. Timers with
// equal deadlines fire in the order they were set. A negative d is treated as zero.
func (m *Manual) Advance(d time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	end := m.mu.now.Add(max(0, d))
	for {
		due := m.dueLocked(end)
		if len(due) == 0 {
			break
		}
		// Fire one timer at a time, because a ticker may be due again before the next timer.
		t := due[0]
		m.mu.now = t.at
		select {
		case t.c <- t.at:
		default:
		}
		if t.every > 0 {
			t.at = t.at.Add(t.every)
		} else {
			delete(m.mu.timers, t)
		}
	}
	m.mu.now = end
}

// dueLocked lists the timers whose deadline is not after end, in the order in which
// they fire.
func (m *Manual) dueLocked(end time.Time) []*manualTimer {
	var due []*manualTimer
	for t := range m.mu.timers {
		if !t.at.After(end) {
			due = append(due, t)
		}
	}
	slices.SortFunc(due, func(a, b *manualTimer) int {
		return cmp.Or(a.at.Compare(b.at), cmp.Compare(a.order, b.order))
	})
	return due
}

// NewTimer returns a timer driven by Advance.
func (m *Manual) NewTimer(d time.Duration) Timer { return m.add(d, 0) }

// NewTicker returns a ticker driven by Advance. It panics if d is not positive.
func (m *Manual) NewTicker(d time.Duration) Ticker {
	if d <= 0 {
		// bug: the caller passed a non-positive interval, for which time.NewTicker also panics.
		panic("clock: ticker interval must be positive")
	}
	return manualTicker{m.add(d, d)}
}

func (m *Manual) add(d, every time.Duration) *manualTimer {
	m.mu.Lock()
	defer m.mu.Unlock()
	t := &manualTimer{clock: m, c: make(chan time.Time, 1), at: m.mu.now.Add(d), every: every}
	m.armLocked(t)
	return t
}

func (m *Manual) armLocked(t *manualTimer) {
	if t.every == 0 && !t.at.After(m.mu.now) {
		t.c <- m.mu.now
		return
	}
	m.mu.armed++
	t.order = m.mu.armed
	m.mu.timers[t] = struct{}{}
}

type manualTimer struct {
	clock *Manual
	c     chan time.Time
	at    time.Time     // deadline; guarded by clock.mu
	order uint64        // breaks ties between deadlines; guarded by clock.mu
	every time.Duration // ticker interval, or 0 for a timer
}

func (t *manualTimer) C() <-chan time.Time { return t.c }

func (t *manualTimer) Stop() bool {
	t.clock.mu.Lock()
	defer t.clock.mu.Unlock()
	return t.stopLocked()
}

func (t *manualTimer) stopLocked() bool {
	_, armed := t.clock.mu.timers[t]
	delete(t.clock.mu.timers, t)
	select {
	case <-t.c:
	default:
	}
	return armed
}

func (t *manualTimer) Reset(d time.Duration) bool {
	t.clock.mu.Lock()
	defer t.clock.mu.Unlock()
	armed := t.stopLocked()
	t.at = t.clock.mu.now.Add(d)
	t.clock.armLocked(t)
	return armed
}

type manualTicker struct{ t *manualTimer }

func (t manualTicker) C() <-chan time.Time { return t.t.c }
func (t manualTicker) Stop()               { t.t.Stop() }
