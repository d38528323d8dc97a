// Package nodehealth records whether a node, or one connection to it, is fit to take requests.
//
// A [Record] is a circuit breaker. It only advises: a caller that has no other node still uses one
// that has failed.
package nodehealth

import (
	"sync"
	"sync/atomic"
	"time"
)

// State is the health of a node. Lower is better.
type State int32

const (
	// Healthy means that nothing speaks against the node.
	Healthy State = iota
	// Slow means that a response is late, or that the node answers but has failed repeatedly. It
	// should get only the requests that no healthy node can serve.
	Slow
	// Failed means that a request has failed and the node has not answered since.
	Failed
)

const (
	// Penalty is how long a record remembers bad news. The next request then tests the node.
	Penalty = 5 * time.Second
	// relapseTime is how long after a recovery another failure starts a probation.
	relapseTime = 30 * time.Second
)

// A Record holds the health of one node. The zero value is Healthy. It is safe for concurrent use,
// and while it is Healthy, State and Answered cost one atomic load.
type Record struct {
	state atomic.Int32 // written under mu

	mu        sync.Mutex
	until     time.Time // when the state returns to Healthy by itself
	failed    bool      // a request has failed since the state was last Healthy
	recovered time.Time // when the state last became Healthy after a failure
	probation bool      // an answer does not end the penalty
}

// State returns the current state.
func (r *Record) State() State {
	if State(r.state.Load()) == Healthy {
		return Healthy
	}
	return r.update(func(time.Time) {})
}

// Late records that a response is overdue. The node is Slow until it answers.
func (r *Record) Late() {
	r.update(func(now time.Time) {
		if State(r.state.Load()) == Healthy {
			r.until = now.Add(Penalty)
			r.state.Store(int32(Slow))
		}
	})
}

// Fail records that a request has failed because of the node.
func (r *Record) Fail() {
	r.update(func(now time.Time) {
		r.failed = true
		r.probation = r.probation || now.Sub(r.recovered) < relapseTime
		r.until = now.Add(Penalty)
		r.state.Store(int32(Failed))
	})
}

// Answered records a response. After a single pause, that makes the node Healthy. One that fails
// again soon after recovering stays Slow until it has not failed for Penalty.
func (r *Record) Answered() {
	if State(r.state.Load()) == Healthy {
		return
	}
	r.update(func(now time.Time) {
		if r.probation {
			r.state.Store(int32(Slow))
		} else {
			r.restore(now)
		}
	})
}

// update ends an expired penalty, calls f under the lock and returns the resulting state.
func (r *Record) update(f func(now time.Time)) State {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	if State(r.state.Load()) != Healthy && !now.Before(r.until) {
		r.restore(r.until)
	}
	f(now)
	return State(r.state.Load())
}

func (r *Record) restore(at time.Time) {
	if r.failed {
		r.recovered = at
	}
	r.failed = false
	r.probation = false
	r.state.Store(int32(Healthy))
}

// A Table holds a Record for each node ID. The zero value is empty. It is safe for concurrent use.
type Table struct{ records sync.Map }

// Of returns the record of a node.
func (t *Table) Of(node uint64) *Record {
	r, ok := t.records.Load(node)
	if !ok {
		r, _ = t.records.LoadOrStore(node, new(Record))
	}
	return r.(*Record)
}
