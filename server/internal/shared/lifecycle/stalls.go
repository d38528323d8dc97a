package lifecycle

import (
	"context"
	"slices"
	"sync"
	"time"
)

const (
	stallProbeInterval = 100 * time.Millisecond
	// minStall is the shortest delay of a timer that counts as a stall. A busy scheduler or the
	// garbage collector causes far shorter delays.
	minStall = 300 * time.Millisecond
	// A node counts as slow only if it has stalled minStalls times within stallWindow. A single
	// pause is not worth reporting, because it has ended by the time that the node can report it.
	minStalls   = 3
	stallWindow = 15 * time.Second
)

// Stalls measures how much of the time the process does not run, as under a tight CPU limit or on a
// host that swaps. The zero value is ready to use, and is safe for concurrent use.
type Stalls struct {
	mu     sync.Mutex
	recent []stall
}

type stall struct{ from, to time.Time }

// Run records a stall whenever a timer fires much too late, until ctx is done.
func (s *Stalls) Run(ctx context.Context) {
	for {
		due := time.Now().Add(stallProbeInterval)
		select {
		case <-time.After(stallProbeInterval):
			s.Add(due, time.Now())
		case <-ctx.Done():
			return
		}
	}
}

// Add records that the process did not run between two times. It ignores intervals shorter than
// minStall.
func (s *Stalls) Add(from, to time.Time) {
	if to.Sub(from) < minStall {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.forgetLocked(to)
	s.recent = append(s.recent, stall{from, to})
}

func (s *Stalls) forgetLocked(now time.Time) {
	s.recent = slices.DeleteFunc(s.recent, func(x stall) bool { return now.Sub(x.to) > stallWindow })
}

// Share returns the fraction of time for which the process did not run, measured from the start of
// the oldest stall within stallWindow. It returns 0 if that window has fewer than minStalls stalls.
func (s *Stalls) Share() float64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	s.forgetLocked(now)
	if len(s.recent) < minStalls {
		return 0
	}
	var stalled time.Duration
	for _, x := range s.recent {
		stalled += x.to.Sub(x.from)
	}
	return float64(stalled) / float64(now.Sub(s.recent[0].from))
}
