package raft

import (
	"slices"
	"sync"

	"go.etcd.io/raft/v3/raftpb"
)

// inbox holds a group's unprocessed input. No other lock is acquired while its lock is held.
type inbox struct {
	mu struct {
		sync.Mutex
		work
		proposalBytes uint64
	}
}

// work is a batch of input for a group.
type work struct {
	local       []*raftpb.Message // log writer responses; never dropped
	applied     []*appliedBatch
	messages    []GroupMessage // received from peers
	ticks       int
	wake        bool           // wake the group if it is quiesced
	ops         []func(*Group) // run under the group's lock
	unreachable []NodeID       // peers reported unreachable, without duplicates
	transfers   []*transfer
	reads       []*read
	proposals   []*Proposal
}

// maxTicks limits a group's pending ticks. After a stall, a burst of ticks would trigger an
// election even though the leader's messages may be about to arrive.
const maxTicks = 2

func (b *inbox) take() work {
	b.mu.Lock()
	defer b.mu.Unlock()
	w := b.mu.work
	b.mu.work = work{}
	b.mu.proposalBytes = 0
	return w
}

func (b *inbox) addLocal(m *raftpb.Message) {
	b.mu.Lock()
	b.mu.local = append(b.mu.local, m)
	b.mu.Unlock()
}

func (b *inbox) addApplied(a *appliedBatch) {
	b.mu.Lock()
	b.mu.applied = append(b.mu.applied, a)
	b.mu.Unlock()
}

func (b *inbox) addMessage(m GroupMessage, limit int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.mu.messages) >= limit {
		return false
	}
	b.mu.messages = append(b.mu.messages, m)
	return true
}

func (b *inbox) addTick() {
	b.mu.Lock()
	b.mu.ticks = min(b.mu.ticks+1, maxTicks)
	b.mu.Unlock()
}

func (b *inbox) addWake() {
	b.mu.Lock()
	b.mu.wake = true
	b.mu.Unlock()
}

func (b *inbox) addOp(f func(*Group)) {
	b.mu.Lock()
	b.mu.ops = append(b.mu.ops, f)
	b.mu.Unlock()
}

// addUnreachable records an unreachable peer and returns false if it is already recorded.
// Duplicates are common, because a disconnected transport reports every failed send.
func (b *inbox) addUnreachable(n NodeID) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if slices.Contains(b.mu.unreachable, n) {
		return false
	}
	b.mu.unreachable = append(b.mu.unreachable, n)
	return true
}

func (b *inbox) addTransfer(t *transfer) {
	b.mu.Lock()
	b.mu.transfers = append(b.mu.transfers, t)
	b.mu.Unlock()
}

func (b *inbox) addRead(r *read) {
	b.mu.Lock()
	b.mu.reads = append(b.mu.reads, r)
	b.mu.Unlock()
}

// addProposal enqueues w. It returns false if the queued proposals would exceed limit bytes.
func (b *inbox) addProposal(w *Proposal, limit uint64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	size := uint64(len(w.entry.GetData()))
	if b.mu.proposalBytes > 0 && b.mu.proposalBytes+size > limit {
		return false
	}
	b.mu.proposalBytes += size
	b.mu.proposals = append(b.mu.proposals, w)
	return true
}
