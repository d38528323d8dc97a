package main

import (
	"sync"

	"github.com/kvd-io/kvd/jepsen/history"
)

// A goal stops a run once its minimum duration has elapsed and every fault kind has had an
// observable effect.
type goal struct {
	mu     sync.Mutex
	unseen map[string]bool
	enough bool // the minimum duration has elapsed
	stop   func()
}

func newGoal(kinds []string, stop func()) *goal {
	g := &goal{unseen: map[string]bool{}, stop: stop}
	for _, k := range kinds {
		g.unseen[k] = true
	}
	return g
}

func (g *goal) record(f history.Fault) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if f.Seen {
		delete(g.unseen, f.Kind)
	}
	g.endIfReached()
}

func (g *goal) longEnough() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.enough = true
	g.endIfReached()
}

func (g *goal) endIfReached() {
	if g.enough && len(g.unseen) == 0 {
		g.stop()
	}
}
