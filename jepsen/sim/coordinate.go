package sim

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/server"
)

const (
	// lockTTL is the shortest that a node accepts.
	lockTTL = time.Second
	// briefWait limits a random wait for a key or a lock, so that the clients do not spend the run waiting.
	briefWait = 30*time.Millisecond + 59*time.Microsecond
	// promptTicks is how long a waiter may take to finish on a healthy cluster. It allows for an election,
	// but not for any timeout of a poll.
	promptTicks = 100

	counterKey = "counter"
)

var expireLeasesTask = task{"expire leases", (*server.Core).ExpireLeases}

// coordinationKinds lists the operations of a run with Options.Coordinate, each as often as it is drawn.
var coordinationKinds = []history.Kind{
	history.Increment, history.Increment, history.Increment, history.Count, history.Wait, history.Lock, history.Lock,
}

// coordinationOperation returns a random operation on the counter or one of two locks.
func (s *sim) coordinationOperation() *history.Op {
	kind, _ := pick(s, coordinationKinds)
	if kind != history.Lock {
		return &history.Op{Kind: kind, Key: counterKey}
	}
	return &history.Op{Kind: kind, Key: fmt.Sprint("leased/", s.rnd.IntN(2)), Duration: time.Millisecond}
}

// coordinate executes an operation for which history.Kind.Coordinates is true. A scenario's operations
// wait for as long as it takes.
func (a *actor) coordinate(ctx context.Context, op *history.Op) {
	timeout, patience := callTimeout, briefWait
	if a.s.run.Focus != "" {
		timeout, patience = 2*patientTimeout, patientTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	a.opCtx = ctx
	worker.RunCoordination(ctx, a.c, op, patience, func() int64 { return time.Now().UnixNano() })
}

// isPollFrom returns a function that selects the packets that start a's long polls.
func isPollFrom(a *actor) func(*packet) bool {
	return func(p *packet) bool { return p.from == a.id && strings.HasPrefix(p.label, "call Wait") }
}

// startWaiting starts an operation that waits, and runs the cluster until its long poll has been sent. The
// poll is held back until the caller clears s.held.
func (s *sim) startWaiting(a *actor, op *history.Op) bool {
	s.held = isPollFrom(a)
	s.call(a, op)
	return s.tickUntil(promptTicks, func() bool { return slices.ContainsFunc(s.net, s.held) })
}

// deliverPoll ends the delay that startWaiting has begun.
func (s *sim) deliverPoll() {
	s.held = nil
	s.drain()
	s.tickUntil(2, func() bool { return false })
}

// requireSuccess runs the cluster until a's operation op has ended, which must take at most the given ticks.
func (s *sim) requireSuccess(a *actor, op *history.Op, ticks int) {
	if !s.tickUntil(ticks, func() bool { return a.busy != op }) || op.Outcome != history.OK {
		s.violation("no progress: %s(%s) of client %d has not succeeded within %d ticks: %s",
			op.Kind, op.Key, a.id, ticks, op.Err)
	}
}

// wakeWaiter increments the counter while a client waits for that. The increment either overtakes the long
// poll, or follows it. In the second case, the leader n may be paused first, so that it wakes nobody.
func (s *sim) wakeWaiter(n *node) {
	s.scripted = true
	defer func() { s.scripted, s.held = false, nil }()
	waiter, writer := s.clients[0], s.clients[1]
	wait := &history.Op{Kind: history.Wait, Key: counterKey}
	if !s.startWaiting(waiter, wait) {
		return
	}
	if s.chance(2) {
		s.deliverPoll()
		if s.chance(2) {
			s.recordFault("pause", "node %d", n.id)
			s.freeze(n, true)
		}
	}
	increment := &history.Op{Kind: history.Increment, Key: counterKey}
	s.call(writer, increment)
	s.requireSuccess(writer, increment, healBound)
	s.held = nil
	for _, o := range s.live() {
		o.boot.core.AnnounceRoutes()
		s.settle()
	}
	s.requireSuccess(waiter, wait, promptTicks)
}

// queueForLock has two clients wait for the lock of a third. They must get it in the order of their calls,
// unless the first waiter is cut off. The lock holder may be cut off instead, so that its lease expires.
func (s *sim) queueForLock(n *node) {
	const hold = 30 * tickInterval
	s.scripted = true
	defer func() { s.scripted, s.held = false, nil }()
	holder := s.clients[0]
	first, second := s.clients[1], s.clients[2]
	s.fresh++ // an earlier round may have left a poll whose cancellation was lost
	key := fmt.Sprint("leased/fresh-", s.fresh)
	var ops []*history.Op
	for _, a := range s.clients {
		op := &history.Op{Kind: history.Lock, Key: key, Duration: time.Millisecond}
		if a == holder {
			op.Duration = hold
		}
		ops = append(ops, op)
		if !s.startWaiting(a, op) {
			return
		}
		s.deliverPoll()
	}
	lost, _ := pick(s, []*actor{nil, nil, holder, first})
	if lost != nil {
		s.recordFault("cut off", "client %d", lost.id)
		s.held = func(p *packet) bool { return p.from == lost.id || p.to == lost.id }
		s.tickUntil(int(2*lockTTL/tickInterval), func() bool {
			s.startTask(n, expireLeasesTask)
			return second.idle()
		})
	}
	s.requireSuccess(second, ops[2], promptTicks)
	if lost != first && len(s.res.Violations) == 0 && (!first.idle() || ops[1].Token > ops[2].Token) {
		s.violation("client %d got the lock before client %d, which had waited longer", second.id, first.id)
	}
}
