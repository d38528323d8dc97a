// Package peerhealth records how the other nodes have answered this node's requests. It is the only
// place where a node keeps that knowledge, so that reads, uploads and the repair of pieces do not
// each discover a failure by themselves.
//
// Gossip and heartbeats say whether a node is alive; see package membership. A node that is
// alive can still be unreachable from here, have a full drive, or be about to stop.
//
// A [Table] holds three views of each node, because they lead to different decisions:
//
//   - [Table.Of] is a circuit breaker for requests that any of several nodes can serve. It reacts
//     to a single failed request and forgets it within seconds, since the cost of a wrong answer is
//     only that another node is asked first.
//   - [Table.Uploader] is a circuit breaker for a node's requests to one namespace's bucket. A node
//     with expired credentials or a missing mount cannot upload there, but still serves reads.
//   - [Table.HolderStates] says whether a node can be trusted with copies of pieces. It is based on
//     polls, and waits much longer before it gives a node up, since replacing the node's copies
//     moves gigabytes. A node that refuses a copy can still serve reads.
package peerhealth

import (
	"maps"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/nodehealth"
)

const (
	// DeadAfter is how long a node may be unreachable before the write-back data that it stores is
	// copied to other nodes. It is longer than a restart takes, so that a restart moves no data.
	DeadAfter = 30 * time.Second
	// penalty is how long other nodes are preferred over one that has failed to store or confirm a
	// copy of data that awaits upload to the bucket.
	penalty = 10 * time.Second
)

// HolderState says how fit a node is to store copies of pieces. A higher value is worse.
type HolderState int

const (
	// Healthy means that the node has had no recent failure.
	Healthy HolderState = iota
	// Penalized means that the node has recently failed to store or confirm a copy. It gets new
	// copies only if no healthy node can take them.
	Penalized
	// ShuttingDown means that the node is about to stop. It still takes the copies that no other node
	// can take.
	ShuttingDown
	// Stopping means that the node is about to stop, and takes no more copies.
	Stopping
	// Down means that the node did not answer the latest poll.
	Down
	// Dead means that the node has answered no poll for DeadAfter.
	Dead
)

// A Table holds the health of nodes by their IDs. The zero value is empty. It is safe for
// concurrent use.
type Table struct {
	requests nodehealth.Table

	mu        sync.Mutex
	holders   map[uint64]holder
	uploaders map[uint32]*nodehealth.Table // by namespace ID
}

type holder struct {
	shutdown  HolderState // Healthy, ShuttingDown or Stopping, as the node has last said
	announced time.Time   // when Announce last set shutdown, on the monotonic clock
	failedAt  time.Time   // when the node last failed to store or confirm a copy
	downSince time.Time   // zero if the node answered the latest poll
}

// Of returns the circuit breaker for this node's requests to another node.
func (t *Table) Of(node uint64) *nodehealth.Record { return t.requests.Of(node) }

// Uploader returns the circuit breaker for a node's uploads to the origin of a namespace.
func (t *Table) Uploader(namespace uint32, node uint64) *nodehealth.Record {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.uploaders == nil {
		t.uploaders = map[uint32]*nodehealth.Table{}
	}
	if t.uploaders[namespace] == nil {
		t.uploaders[namespace] = new(nodehealth.Table)
	}
	return t.uploaders[namespace].Of(node)
}

// ForgetUploaders discards the recorded failures of all nodes' uploads to the origin of a
// namespace.
func (t *Table) ForgetUploaders(namespace uint32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.uploaders, namespace)
}

// HolderStates returns the state of each node that is not fully fit to store copies of write-back
// data.
func (t *Table) HolderStates(now time.Time) map[uint64]HolderState {
	states := map[uint64]HolderState{}
	t.mu.Lock()
	defer t.mu.Unlock()
	for node, h := range t.holders {
		switch {
		case !h.downSince.IsZero() && now.Sub(h.downSince) >= DeadAfter:
			states[node] = Dead
		case !h.downSince.IsZero():
			states[node] = Down
		case h.shutdown != Healthy:
			states[node] = h.shutdown
		case now.Sub(h.failedAt).Abs() < penalty:
			states[node] = Penalized
		}
	}
	return states
}

// ShutdownState returns the state that a node describes by saying whether it is shutting down and stopping.
func ShutdownState(shuttingDown, stopping bool) HolderState {
	switch {
	case stopping:
		return Stopping
	case shuttingDown:
		return ShuttingDown
	}
	return Healthy
}

// Announce records that a node has said that it is ShuttingDown or Stopping, and reports whether that
// is news. Only a later poll takes it back.
func (t *Table) Announce(node uint64, shutdown HolderState) (changed bool) {
	t.update(node, func(h *holder) {
		changed = shutdown > h.shutdown
		h.shutdown = max(h.shutdown, shutdown)
		h.announced = time.Now()
	})
	return changed
}

// PollAnswered records that a node has answered a poll with a result of ShutdownState. sent is the
// value of time.Now before the poll, whose answer a later announcement may have overtaken.
func (t *Table) PollAnswered(node uint64, shutdown HolderState, sent time.Time) {
	t.update(node, func(h *holder) {
		if !h.downSince.IsZero() {
			// The node is back after an outage, which explains any recent failure to store data on
			// it. Forget those failures, so that the node is no longer avoided.
			h.downSince = time.Time{}
			h.failedAt = time.Time{}
		}
		if sent.After(h.announced) || shutdown > h.shutdown {
			h.shutdown = shutdown
		}
	})
}

// PollFailed records that a node has not answered a poll.
func (t *Table) PollFailed(node uint64, now time.Time) {
	t.update(node, func(h *holder) {
		if h.downSince.IsZero() {
			h.downSince = now
		}
	})
}

// Penalize records that a node has failed to store or confirm a copy, so that other nodes are
// preferred for a while.
func (t *Table) Penalize(node uint64, now time.Time) {
	t.update(node, func(h *holder) { h.failedAt = now })
}

func (t *Table) update(node uint64, change func(*holder)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.holders == nil {
		t.holders = map[uint64]holder{}
	}
	h := t.holders[node]
	change(&h)
	t.holders[node] = h
}

// RetainHolders forgets the failed polls and penalties of each node for which isMember returns
// false.
func (t *Table) RetainHolders(isMember func(node uint64) bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.holders, func(node uint64, _ holder) bool { return !isMember(node) })
}
