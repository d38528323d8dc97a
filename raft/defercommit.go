package raft

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"
)

// When the commit index advances, the core notifies each follower with an empty append, which the
// follower acknowledges. That doubles the messages per write, so the notification is deferred for
// up to Config.CommitDelay. It is dropped if the group sends a newer append first. To Raft, it is
// just a delayed or lost message.
//
// The notifications that remain are sent together, so that a follower wakes once to apply the
// entries of many groups, and does not do so while a writer waits for its acknowledgment. Its
// response is redundant, and therefore waits for the log writer's next batch.

// commitNotifier holds the pending commit notifications of all groups.
type commitNotifier struct {
	wake chan struct{} // signaled when a notification is added
	mu   struct {
		sync.Mutex
		to map[NodeID]map[GroupID]*raftpb.Message
	}
}

func (b *commitNotifier) init() {
	b.wake = make(chan struct{}, 1)
	b.mu.to = make(map[NodeID]map[GroupID]*raftpb.Message)
}

func (b *commitNotifier) put(g GroupID, m *raftpb.Message) {
	to := NodeID(m.GetTo())
	b.mu.Lock()
	if b.mu.to[to] == nil {
		b.mu.to[to] = make(map[GroupID]*raftpb.Message)
	}
	b.mu.to[to][g] = m
	b.mu.Unlock()
	signal(b.wake)
}

func (b *commitNotifier) drop(to NodeID, g GroupID) {
	b.mu.Lock()
	delete(b.mu.to[to], g)
	b.mu.Unlock()
}

// dropGroup discards a group's pending notifications.
func (b *commitNotifier) dropGroup(g GroupID) {
	b.mu.Lock()
	for _, byGroup := range b.mu.to {
		delete(byGroup, g)
	}
	b.mu.Unlock()
}

// take removes a node's pending notifications and returns them, sorted by group.
func (b *commitNotifier) take(to NodeID) (msgs []GroupMessage) {
	b.mu.Lock()
	defer b.mu.Unlock()
	byGroup := b.mu.to[to]
	for _, g := range slices.SortedFunc(maps.Keys(byGroup), cmp.Compare) {
		msgs = append(msgs, GroupMessage{Group: g, Message: byGroup[g]})
	}
	clear(byGroup)
	return msgs
}

func (b *commitNotifier) nodes() []NodeID {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.SortedFunc(maps.Keys(b.mu.to), cmp.Compare)
}

// deferCommitLocked defers m if it is an empty append, and reports whether it did. An append with
// entries supersedes the pending notification.
func (g *Group) deferCommitLocked(m *raftpb.Message) bool {
	if !g.defersCommits || m.GetType() != raftpb.MsgApp {
		return false
	}
	if len(m.GetEntries()) > 0 {
		g.h.commits.drop(NodeID(m.GetTo()), g.id)
		return false
	}
	g.h.commits.put(g.id, m)
	return true
}

// onlyDuplicateAcksLocked reports whether the given responses only repeat earlier acknowledgments
// and can therefore be delayed.
func (g *Group) onlyDuplicateAcksLocked(responses []*raftpb.Message) bool {
	if !g.defersCommits {
		return len(responses) == 0
	}
	c := &g.mu.core
	duplicates := true
	for _, m := range responses {
		if m.GetType() != raftpb.MsgAppResp || m.GetReject() || m.GetTo() == uint64(g.h.cfg.NodeID) {
			duplicates = false
			continue
		}
		ack := appendAck{to: m.GetTo(), term: m.GetTerm(), index: m.GetIndex()}
		if c.acked.to != ack.to || c.acked.term != ack.term || c.acked.index < ack.index {
			c.acked, duplicates = ack, false
		}
	}
	return duplicates
}

// appendAck identifies a follower's acknowledgment of an append.
type appendAck struct{ to, term, index uint64 }

// delayLoop waits for a signal on the wake channel, sleeps for the given delay, calls the step
// function, and repeats. That one call also sends any messages deferred during the sleep.
func (h *Host) delayLoop(wake <-chan struct{}, delay time.Duration, step func() bool) {
	for {
		select {
		case <-wake:
		case <-h.done:
			return
		}
		t := h.cfg.Clock.NewTimer(delay)
		select {
		case <-t.C():
		case <-h.done:
			t.Stop()
			return
		}
		step()
	}
}

// flushCommits sends all pending commit notifications and reports whether there were any.
func (h *Host) flushCommits() (sent bool) {
	for _, to := range h.commits.nodes() {
		if msgs := h.commits.take(to); len(msgs) > 0 {
			h.send(to, msgs)
			sent = true
		}
	}
	return sent
}

// send passes messages to the transport. The caller must not hold any lock.
func (h *Host) send(to NodeID, msgs []GroupMessage) {
	h.count.sendCalls.Add(1)
	h.count.messagesOut.Add(uint64(len(msgs)))
	h.cfg.Transport.Send(to, msgs)
}
