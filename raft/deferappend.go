package raft

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
)

// An entry commits once a quorum stores it. When only one entry is in flight, the leader sends it
// immediately to the fastest followers that complete a quorum, and defers it for the rest. Later
// entries are merged into the deferred append, so those followers sync less often and off the
// critical path.
//
// To Raft, a deferred append is just a delayed message. It is sent, ahead of any later message from
// the group to that follower, as soon as:
//
//   - Config.AppendDelay elapses, which also covers the failure of a chosen follower;
//   - the group sends that follower another message, such as a heartbeat; or
//   - a peer is reported unreachable or a leadership transfer is requested.
//
// It is dropped if the leader steps down.

// appendDeferrer tracks the groups with deferred appends and each peer's acknowledgment latency.
type appendDeferrer struct {
	wake chan struct{} // signaled when a group is added
	mu   struct {
		sync.Mutex
		groups  []*Group
		latency map[NodeID]time.Duration
	}
}

func (h *appendDeferrer) init() {
	h.wake = make(chan struct{}, 1)
	h.mu.latency = make(map[NodeID]time.Duration)
}

func (h *appendDeferrer) add(g *Group) {
	h.mu.Lock()
	h.mu.groups = append(h.mu.groups, g)
	h.mu.Unlock()
	signal(h.wake)
}

// take removes and returns all groups, sorted by ID.
func (h *appendDeferrer) take() []*Group {
	h.mu.Lock()
	groups := h.mu.groups
	h.mu.groups = nil
	h.mu.Unlock()
	slices.SortFunc(groups, byID)
	return groups
}

// observeLatency adds a sample to the moving average of a node's latency.
func (h *appendDeferrer) observeLatency(n NodeID, took time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if old, ok := h.mu.latency[n]; ok {
		took = old + (took-old)/8
	}
	h.mu.latency[n] = took
}

// sortByLatency sorts nodes from fastest to slowest. A preferred node wins unless another is much
// faster, because switching followers costs one slow write.
func (h *appendDeferrer) sortByLatency(nodes, preferred []NodeID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	expected := func(n NodeID) time.Duration {
		d := h.mu.latency[n]
		if !slices.Contains(preferred, n) {
			d += d / 2
		}
		return d
	}
	byPreference := func(a, b NodeID) int {
		switch fa, fb := slices.Contains(preferred, a), slices.Contains(preferred, b); {
		case fa && !fb:
			return 1
		case fb && !fa:
			return -1
		}
		return 0
	}
	slices.SortFunc(nodes, func(a, b NodeID) int {
		return cmp.Or(cmp.Compare(expected(a), expected(b)), -byPreference(a, b), cmp.Compare(a, b))
	})
}

// deferredAppends holds one leader's deferred appends. It is guarded by Group.mu.
type deferredAppends struct {
	appends map[NodeID]*raftpb.Message
	chosen  []NodeID // followers that last received an append immediately
	// sampled holds, per follower, the append whose latency is being measured.
	sampled map[NodeID]sampledAppend
	listed  bool // the group is registered with the appendDeferrer
}

type sampledAppend struct {
	index uint64
	at    time.Time
}

func (s *deferredAppends) clear() {
	clear(s.appends)
	clear(s.sampled)
	s.chosen = nil
}

// deferrableLocked returns the followers that are not needed to commit the entry in rd. It returns
// nil unless that entry is the only one in flight.
func (g *Group) deferrableLocked(rd *etcdraft.Ready) []NodeID {
	n := len(rd.Entries)
	if n != 1 || g.h.cfg.AppendDelay <= 0 || g.mu.core.leadTerm == 0 {
		return nil
	}
	last := rd.Entries[0].GetIndex()
	before := last - 1
	conf := g.config.Load().conf
	if before != g.commit.Load() || len(conf.GetVotersOutgoing()) > 0 {
		return nil
	}
	self := uint64(g.h.cfg.NodeID)
	need := len(conf.GetVoters())/2 + 1
	if slices.Contains(conf.GetVoters(), self) {
		need--
	}
	s := &g.mu.deferred
	var eligible, ready []NodeID
	g.core.WithProgress(func(id uint64, t etcdraft.ProgressType, pr tracker.Progress) {
		if id == self || t != etcdraft.ProgressTypePeer || pr.State != tracker.StateReplicate || pr.Next != last+1 {
			return
		}
		eligible = append(eligible, NodeID(id))
		sent := before
		if m := s.appends[NodeID(id)]; m != nil {
			sent = m.GetIndex()
		}
		if pr.Match == sent { // the follower has acknowledged everything sent to it
			ready = append(ready, NodeID(id))
		}
	})
	if len(ready) < need || len(eligible) == need {
		return nil
	}
	g.h.deferrer.sortByLatency(ready, s.chosen)
	s.chosen = ready[:need]
	return slices.DeleteFunc(eligible, func(n NodeID) bool { return slices.Contains(s.chosen, n) })
}

// deferAppendLocked defers m. It returns false if the merged append would be too large.
func (g *Group) deferAppendLocked(m *raftpb.Message) bool {
	s, to := &g.mu.deferred, NodeID(m.GetTo())
	g.h.commits.drop(to, g.id) // m carries the commit index, so no notification is needed
	switch old := s.appends[to]; {
	case old == nil || !continues(old, m):
		// If m does not start where the deferred append ends, etcd/raft is resending from another
		// index. In that case m replaces the deferred append.
		if s.appends == nil {
			s.appends = make(map[NodeID]*raftpb.Message)
		}
		s.appends[to] = m
	case entriesSize(old.GetEntries())+entriesSize(m.GetEntries()) > g.h.cfg.MaxMessageBytes:
		return false
	default:
		// Copy instead of appending: the slices share memory with the core.
		old.Entries = slices.Concat(old.GetEntries(), m.GetEntries())
		old.Commit = m.Commit
	}
	if !s.listed {
		s.listed = true
		g.h.deferrer.add(g)
	}
	return true
}

// continues reports whether m starts where the entries of old end.
func continues(old, m *raftpb.Message) bool {
	return old.GetTerm() == m.GetTerm() && old.GetIndex()+uint64(len(old.GetEntries())) == m.GetIndex()
}

func entriesSize(entries []*raftpb.Entry) (size uint64) {
	for _, e := range entries {
		size += uint64(len(e.GetData()))
	}
	return size
}

// addCommitLocked merges the commit index of the empty append m into the append deferred for the
// same follower. It returns false if there is no matching append.
func (g *Group) addCommitLocked(m *raftpb.Message) bool {
	old := g.mu.deferred.appends[NodeID(m.GetTo())]
	if old == nil || !continues(old, m) {
		return false
	}
	old.Commit = m.Commit
	return true
}

// sendDeferredLocked sends the append deferred for a follower, if any.
func (g *Group) sendDeferredLocked(p *pass, to NodeID) {
	s := &g.mu.deferred
	m := s.appends[to]
	if m == nil {
		return
	}
	delete(s.appends, to)
	g.startSampleLocked(m)
	p.out.add(to, GroupMessage{Group: g.id, Message: m})
}

// flushDeferredLocked sends all of the group's deferred appends.
func (g *Group) flushDeferredLocked(p *pass) {
	for _, to := range slices.Sorted(maps.Keys(g.mu.deferred.appends)) {
		g.sendDeferredLocked(p, to)
	}
}

// startSampleLocked starts timing the acknowledgment of m, unless another append to the same
// follower is being timed.
func (g *Group) startSampleLocked(m *raftpb.Message) {
	n, s, to := len(m.GetEntries()), &g.mu.deferred, NodeID(m.GetTo())
	if _, ok := s.sampled[to]; ok || n == 0 || g.h.cfg.AppendDelay <= 0 {
		return
	}
	if s.sampled == nil {
		s.sampled = make(map[NodeID]sampledAppend)
	}
	s.sampled[to] = sampledAppend{m.GetEntries()[n-1].GetIndex(), g.h.cfg.Clock.Now()}
}

// endSampleLocked records the follower's latency if m acknowledges the append being timed.
func (g *Group) endSampleLocked(m *raftpb.Message) {
	from := NodeID(m.GetFrom())
	a, ok := g.mu.deferred.sampled[from]
	if !ok || m.GetType() != raftpb.MsgAppResp || m.GetTerm() != g.mu.core.term {
		return
	}
	if m.GetReject() || m.GetIndex() >= a.index {
		delete(g.mu.deferred.sampled, from)
	}
	if !m.GetReject() && m.GetIndex() >= a.index {
		g.h.deferrer.observeLatency(from, g.h.cfg.Clock.Now().Sub(a.at))
	}
}

// flushAppends sends all deferred appends and reports whether any group had registered one. It goes
// through each group's inbox to preserve message order.
func (h *Host) flushAppends() bool {
	groups := h.deferrer.take()
	p := h.newPass()
	for _, g := range groups {
		g.inbox.addFlush()
		p.add(g)
	}
	p.run()
	return len(groups) > 0
}
