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

// logHolds tracks followers with an in-flight or resumable snapshot. They need the log from the
// snapshot's index on, regardless of their match index.
type logHolds struct {
	mu struct {
		sync.Mutex
		at map[NodeID]logHold
	}
}

type logHold struct {
	index uint64
	sent  bool // the snapshot was delivered but is not yet acknowledged
}

// KeepLog retains the log entries after the given index for a node that is receiving a snapshot at
// that index, or may resume receiving one. The retained log has the same size limits as the log
// retained for an active follower. The call replaces any earlier one for the node and stays in
// effect until ReleaseLog.
func (g *Group) KeepLog(to NodeID, index uint64) {
	g.holds.mu.Lock()
	defer g.holds.mu.Unlock()
	if g.holds.mu.at == nil {
		g.holds.mu.at = map[NodeID]logHold{}
	}
	g.holds.mu.at[to] = logHold{index: index}
}

// ReleaseLog undoes KeepLog. If the snapshot was delivered, the log is retained until the node
// acknowledges it or becomes inactive.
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

// positions returns, for each follower that is active or has a KeepLog call in effect, the index
// after which it needs the log. It also removes the KeepLog requests that are no longer needed.
func (n *logHolds) positions(followers []FollowerProgress) (all []uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	isMember := map[NodeID]bool{}
	for _, f := range followers {
		isMember[f.Node] = true
		need, ok := n.mu.at[f.Node]
		if ok && need.sent && (f.Match >= need.index || !f.Active) {
			delete(n.mu.at, f.Node)
			ok = false
		}
		switch {
		case ok:
			all = append(all, max(f.Match, need.index))
		case f.Active:
			all = append(all, f.Match)
		}
	}
	for node, need := range n.mu.at {
		if need.sent && !isMember[node] {
			delete(n.mu.at, node)
		}
	}
	return all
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
// durable applied index. Entries that a follower needs are kept unless they are larger than the
// applied state, in which case a snapshot is cheaper.
func (g *Group) truncationIndex(durable, first, last, stateBytes uint64) uint64 {
	cfg := &g.h.cfg
	cut := g.logSize.keep(cfg.LogRetainBytes)
	if n := cfg.LogRetainEntries; last > n {
		cut = max(cut, last-n)
	}
	if cfg.DiskLow != nil && cfg.DiskLow() {
		stateBytes = 0
	}
	var followers []FollowerProgress
	if ps := g.progress.Load(); ps != nil {
		followers = *ps
	}
	trim := min(g.trimIndex.Load(), last)
	for _, at := range g.holds.positions(followers) {
		if at+1 < first {
			continue // the entries that this follower needs are already truncated
		}
		if at < max(cut, trim) && g.logSize.after(at) <= stateBytes {
			cut = min(cut, at)
			trim = min(trim, at)
		}
	}
	return min(max(cut, trim), durable)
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
