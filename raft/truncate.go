package raft

import (
	"errors"
	"fmt"
	"sync"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// truncateEveryTicks is how often a group checks the size of its log.
const truncateEveryTicks = 8

// logSize estimates how many bytes of the log follow a given index. It groups consecutive entries
// into runs of at least markBytes and keeps one logMark per run. Entries written before the process
// started are not counted.
type logSize struct {
	mu struct {
		sync.Mutex
		marks []logMark // sorted by index
	}
}

type logMark struct {
	last  uint64 // index of the last entry that this mark covers
	bytes uint64
}

const (
	markBytes = 256 << 10
	// entryBytes is the approximate size of a log entry, excluding its data.
	entryBytes = 32
)

func (s *logSize) add(entries []*raftpb.Entry) {
	bytes := uint64(0)
	for _, e := range entries {
		bytes += uint64(len(e.GetData())) + entryBytes
	}
	first := entries[0].GetIndex()
	last := entries[len(entries)-1].GetIndex()
	s.mu.Lock()
	defer s.mu.Unlock()
	for n := len(s.mu.marks); n > 0 && s.mu.marks[n-1].last >= first; n = len(s.mu.marks) {
		s.mu.marks = s.mu.marks[:n-1] // the new entries overwrite ones counted in this mark
	}
	if n := len(s.mu.marks); n > 0 && s.mu.marks[n-1].bytes < markBytes {
		s.mu.marks[n-1].last = last
		s.mu.marks[n-1].bytes += bytes
		return
	}
	s.mu.marks = append(s.mu.marks, logMark{last, bytes})
}

func (s *logSize) reset() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.marks = nil
}

func (s *logSize) truncate(index uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := 0
	for n < len(s.mu.marks) && s.mu.marks[n].last <= index {
		n++
	}
	s.mu.marks = append([]logMark(nil), s.mu.marks[n:]...)
}

// keep returns the index up to which the log can be truncated so that the remaining entries still
// total at least the given number of bytes, or 0 if there is no such index. Sizes are tracked per
// run of entries, so the result is always the last index of a run.
func (s *logSize) keep(limit uint64) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	sum := uint64(0)
	for i := len(s.mu.marks) - 1; i >= 0; i-- {
		if sum >= limit {
			return s.mu.marks[i].last
		}
		sum += s.mu.marks[i].bytes
	}
	return 0
}

// after estimates the size in bytes of the entries that follow the given index.
func (s *logSize) after(index uint64) (sum uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := len(s.mu.marks) - 1; i >= 0 && s.mu.marks[i].last > index; i-- {
		sum += s.mu.marks[i].bytes
	}
	return sum
}

// logHolds tracks the followers that are catching up from a snapshot. They need the log from the
// snapshot's index on, regardless of their match index. A hold lasts until the ordinary retention
// covers its follower, which is furthest behind just after it has installed the snapshot.
type logHolds struct {
	mu struct {
		sync.Mutex
		at map[NodeID]logHold
	}
}

type logHold struct {
	index uint64
	sent  bool // the snapshot was delivered
	// exceeded means that entries which followed this or the previous snapshot had to be truncated.
	exceeded bool
}

// holdRetentionFactor is the multiple of LogRetainBytes by which a held log may exceed the size of the
// state. A new snapshot would be smaller than such a log, but would end just as far behind.
const holdRetentionFactor = 16

// KeepLog retains the log entries after the given index for a node that is receiving a snapshot at
// that index, or may resume receiving one. See Config.LogRetainBytes for the limit. The call
// replaces any earlier one for the node and stays in effect until ReleaseLog.
func (g *Group) KeepLog(to NodeID, index uint64) {
	g.holds.mu.Lock()
	defer g.holds.mu.Unlock()
	if g.holds.mu.at == nil {
		g.holds.mu.at = map[NodeID]logHold{}
	}
	g.holds.mu.at[to] = logHold{index: index, exceeded: g.holds.mu.at[to].exceeded}
}

// ReleaseLog undoes KeepLog. If the snapshot was delivered, the log is retained until the node
// has caught up or becomes inactive.
func (g *Group) ReleaseLog(to NodeID, delivered bool) {
	g.holds.mu.Lock()
	defer g.holds.mu.Unlock()
	need, ok := g.holds.mu.at[to]
	need.sent = true
	if ok && delivered {
		g.holds.mu.at[to] = need
		return
	}
	delete(g.holds.mu.at, to)
}

// A logPosition is the index after which a follower needs the log.
type logPosition struct {
	node  NodeID
	index uint64
	held  bool
}

// positions returns the position of each follower that is active or has a hold. It also removes the
// holds that are no longer needed, given that the log after the index retained is kept in any case.
func (n *logHolds) positions(followers []FollowerProgress, retained uint64) (all []logPosition) {
	n.mu.Lock()
	defer n.mu.Unlock()
	isMember := map[NodeID]bool{}
	for _, f := range followers {
		isMember[f.Node] = true
		need, ok := n.mu.at[f.Node]
		if ok && need.sent && (f.Match >= max(need.index, retained) || !f.Active) {
			delete(n.mu.at, f.Node)
			ok = false
		}
		switch {
		case ok:
			all = append(all, logPosition{node: f.Node, index: max(f.Match, need.index), held: true})
		case f.Active:
			all = append(all, logPosition{node: f.Node, index: f.Match})
		}
	}
	for node, need := range n.mu.at {
		if need.sent && !isMember[node] {
			delete(n.mu.at, node)
		}
	}
	return all
}

// markExceeded records that the entries of a node's hold, if it has one, are being truncated.
func (n *logHolds) markExceeded(node NodeID) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if hold, ok := n.mu.at[node]; ok {
		hold.exceeded = true
		n.mu.at[node] = hold
	}
}

func (n *logHolds) exceeded(node NodeID) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.at[node].exceeded
}

// TrimLog allows the log to be truncated up to index even if LogRetainEntries and LogRetainBytes
// would keep those entries. Entries that are not durably applied are still kept, and so are those
// that an active follower needs, unless a snapshot is smaller. The log is truncated in the background.
func (g *Group) TrimLog(index uint64) { g.trimIndex.Store(index) }

// considerTruncation schedules a truncation if the log exceeds the retention limits. Truncation
// reads from disk, so it runs on a separate goroutine.
func (g *Group) considerTruncation() {
	first, last := g.storage.bounds()
	if last-first+1 <= g.h.cfg.LogRetainEntries &&
		max(g.logSize.keep(g.h.cfg.LogRetainBytes), g.trimIndex.Load()) < first {
		return
	}
	if g.wantTruncate.CompareAndSwap(false, true) {
		g.h.truncates.push(g)
	}
}

// truncationIndex returns the index up to which the log can be truncated. It never exceeds the
// durable applied index. Entries that a follower needs are kept up to its followerLimit.
func (g *Group) truncationIndex(durable, first, last, stateBytes uint64) uint64 {
	cfg := &g.h.cfg
	cut := g.logSize.keep(cfg.LogRetainBytes)
	if n := cfg.LogRetainEntries; last > n {
		cut = max(cut, last-n)
	}
	cut = max(cut, min(g.trimIndex.Load(), last))
	var followers []FollowerProgress
	if ps := g.progress.Load(); ps != nil {
		followers = *ps
	}
	positions := g.holds.positions(followers, cut)
	cut = min(cut, durable)
	for _, p := range positions {
		if p.index+1 < first {
			continue // the entries that this follower needs are already truncated
		}
		if p.index < cut && g.logSize.after(p.index) <= g.followerLimit(p, stateBytes) {
			cut = p.index
		}
	}
	for _, p := range positions {
		if p.index < cut {
			g.holds.markExceeded(p.node)
		}
	}
	return cut
}

// followerLimit returns how many bytes of the log may be kept for a follower.
func (g *Group) followerLimit(p logPosition, stateBytes uint64) uint64 {
	switch cfg := &g.h.cfg; {
	case cfg.DiskLow != nil && cfg.DiskLow():
		return 0
	case p.held:
		return stateBytes + holdRetentionFactor*cfg.LogRetainBytes
	}
	return stateBytes // beyond that, a snapshot is cheaper
}

func (h *Host) truncateLoop() {
	for h.truncateStep(true) {
	}
}

// truncateStep truncates one queued group's log. If no group is queued, it blocks if the wait flag
// is set and returns false otherwise. It also returns false if the host is closed.
func (h *Host) truncateStep(wait bool) bool {
	g := h.truncates.pop(wait, h.done)
	if g == nil {
		return false
	}
	g.wantTruncate.Store(false)
	g.truncate()
	return true
}

// truncate queues a truncation of the log. It runs without the group's lock.
func (g *Group) truncate() {
	durable, err := g.sm.DurableApplied()
	if err != nil {
		g.h.fail(g, fmt.Errorf("raft: group %d: read durable applied index: %w", g.id, err))
		return
	}
	state, err := g.sm.StateBytes()
	if err != nil {
		g.h.fail(g, fmt.Errorf("raft: group %d: estimate state machine size: %w", g.id, err))
		return
	}
	first, last := g.storage.bounds()
	cut := g.truncationIndex(min(durable, g.applied.Load()), first, last, state)
	if cut < first {
		return
	}
	term, err := g.storage.Term(cut)
	if err != nil {
		if errors.Is(err, etcdraft.ErrCompacted) || g.storage.mayBeDeleted(cut) {
			return // a snapshot was installed concurrently
		}
		g.h.fail(g, fmt.Errorf("raft: group %d: read term of entry %d: %w", g.id, cut, err))
		return
	}
	g.logSize.truncate(cut)
	g.h.count.truncations.Add(1)
	// Do not wake the writer: truncation can wait for the next batch.
	g.h.writer.queue(&logWork{g: g, truncate: cut, truncateTerm: term})
}
