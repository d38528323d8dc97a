package simnic

import (
	"cmp"
	"container/heap"
	"runtime"
	"time"

	"github.com/kvd-io/kvd/internal/base/clock"
)

// event is a reusable timer owned by a connection or an endpoint.
type event struct {
	at time.Time
	// Simultaneous events are ordered by the ID of their connection or endpoint, and then by when
	// they were scheduled. This keeps random draws independent of the order in which goroutines
	// post to different connections.
	owner uint64 // connection or endpoint ID
	seq   uint64 // scheduling order
	pos   int    // heap index plus one; 0 if not scheduled
	run   func() // called with Fabric.mu held
}

type eventQueue []*event

func (q eventQueue) Len() int { return len(q) }
func (q eventQueue) Less(i, j int) bool {
	return cmp.Or(q[i].at.Compare(q[j].at), cmp.Compare(q[i].owner, q[j].owner), cmp.Compare(q[i].seq, q[j].seq)) < 0
}
func (q eventQueue) Swap(i, j int) {
	q[i], q[j] = q[j], q[i]
	q[i].pos, q[j].pos = i+1, j+1
}
func (q *eventQueue) Push(x any) {
	e := x.(*event)
	*q = append(*q, e)
	e.pos = len(*q)
}
func (q *eventQueue) Pop() any {
	old := *q
	e := old[len(old)-1]
	old[len(old)-1] = nil
	*q = old[:len(old)-1]
	e.pos = 0
	return e
}

// scheduleLocked schedules or reschedules e to run after d.
func (f *Fabric) scheduleLocked(e *event, d time.Duration) {
	f.cancelLocked(e)
	e.at = f.cfg.Clock.Now().Add(d)
	f.mu.seq++
	e.seq = f.mu.seq
	heap.Push(&f.mu.events, e)
	if e.pos == 1 { // e is now the earliest event, so wake the event loop
		select {
		case f.kick <- struct{}{}:
		default:
		}
	}
}

func (f *Fabric) cancelLocked(e *event) {
	if e.pos > 0 {
		heap.Remove(&f.mu.events, e.pos-1)
	}
}

// Step runs the next event if it is due and reports whether it did. See Config.Stepped.
func (f *Fabric) Step() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.mu.events) == 0 || f.mu.events[0].at.After(f.cfg.Clock.Now()) {
		return false
	}
	heap.Pop(&f.mu.events).(*event).run()
	return true
}

// Notifications returns the number of completions and disconnects delivered to clients. A change
// across Step means that a client goroutine may have been woken.
func (f *Fabric) Notifications() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.mu.notified
}

// Next returns the time of the next event, or false if there is none.
func (f *Fabric) Next() (time.Time, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.mu.events) == 0 {
		return time.Time{}, false
	}
	return f.mu.events[0].at, true
}

// spinBelow is the delay below which the event loop busy-waits, because timers can fire a
// millisecond late.
const spinBelow = 30 * time.Microsecond

// serve runs the events as they come due, until Close.
func (f *Fabric) serve() {
	defer close(f.served)
	timer := f.cfg.Clock.NewTimer(time.Hour)
	defer timer.Stop()
	for {
		for f.Step() {
		}
		timer.Stop()
		if at, ok := f.Next(); ok {
			if f.cfg.Clock == clock.System && time.Until(at) < spinBelow {
				runtime.Gosched()
				continue
			}
			f.arm(timer, at)
		}
		select {
		case <-f.quit:
			return
		case <-f.kick:
		case <-timer.C():
		}
	}
}

// arm sets timer to fire at the given time. It retries if a manual clock advanced concurrently,
// which would make the timer fire late.
func (f *Fabric) arm(timer clock.Timer, at time.Time) {
	for {
		now := f.cfg.Clock.Now()
		timer.Reset(at.Sub(now))
		if f.cfg.Clock == clock.System || f.cfg.Clock.Now().Equal(now) {
			return
		}
	}
}
