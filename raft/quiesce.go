package raft

import (
	"slices"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
)

// An idle group quiesces: its replicas stop ticking and sending messages, and per-node heartbeats
// replace the group's Raft heartbeats.
//
//  1. A leader that has been idle for Config.QuiesceTicks, and whose followers are all live and
//     caught up, marks its heartbeats with its last log index, which is committed.
//  2. A follower that has the same last and commit index, and receives the leader's node
//     heartbeats, quiesces and marks its response.
//  3. The leader quiesces once all followers have agreed in the same heartbeat round.
//
// A replica wakes on a proposal, a read, any other message or a broken connection, or when a node
// it depends on times out or restarts. An awake leader sends unmarked heartbeats, which wake its
// followers. A follower that wakes for any other reason wakes its leader in turn.
//
// Safety does not depend on this: to Raft, a quiesced replica just has a slow clock.

// quiesceState tracks the quiescence handshake. It is guarded by Group.mu.
type quiesceState struct {
	busyAt uint64 // leader only: tick of the last activity
	// offer is the log index at which the leader offers to quiesce in this tick's heartbeats, or 0
	// if it makes no offer.
	offer  uint64
	boots  uint64 // number of peer starts seen before checking that the followers are live
	agreed []NodeID

	received quiesceMark // follower only: the leader's latest offer to quiesce
}

type quiesceMark struct{ from, index uint64 }

// noteActivityLocked resets the idle timer and wakes the group if its pending messages or requests
// require it.
func (g *Group) noteActivityLocked(p *pass, in *work) {
	q := &g.mu.quiesce
	if g.isActivityLocked(in) {
		q.busyAt, q.offer = g.mu.core.ticks, 0
	}
	if g.quiesced.Load() != 0 && (in.wake || g.shouldWakeLocked(in)) {
		g.wakeLocked()
		if c := &g.mu.core; c.leadTerm == 0 && !in.hasMessageFrom(c.lead) {
			g.wakeLeaderLocked(p)
		}
	}
}

// wakeLeaderLocked repeats the follower's last heartbeat response without its mark. A quiesced
// leader would otherwise stay silent, and a majority of awake followers would elect another. The
// response confirms no read, and Raft tolerates duplicates.
func (g *Group) wakeLeaderLocked(p *pass) {
	c := &g.mu.core
	m := &raftpb.Message{
		Type: raftpb.MsgHeartbeatResp.Enum(),
		From: new(uint64(g.h.cfg.NodeID)),
		To:   new(c.lead),
		Term: new(c.term),
	}
	p.out.add(NodeID(c.lead), GroupMessage{Group: g.id, Message: m})
}

// isActivityLocked reports whether the group's pending work should reset the leader's idle timer.
// Heartbeat responses do not count.
func (g *Group) isActivityLocked(in *work) bool {
	for _, gm := range in.messages {
		if m := gm.Message; m.GetType() != raftpb.MsgHeartbeatResp || m.GetTerm() != g.mu.core.leadTerm {
			return true
		}
	}
	return len(in.applied) > 0 || in.hasRequests()
}

// hasRequests reports whether w holds requests from callers or the transport.
func (w *work) hasRequests() bool {
	return len(w.ops)+len(w.unreachable)+len(w.transfers)+len(w.reads)+len(w.proposals) > 0
}

func (w *work) hasMessageFrom(node uint64) bool {
	return slices.ContainsFunc(w.messages, func(gm GroupMessage) bool { return gm.Message.GetFrom() == node })
}

func (g *Group) shouldWakeLocked(in *work) bool {
	c := &g.mu.core
	for _, gm := range in.messages {
		m := gm.Message
		switch agrees := gm.Quiesce != 0 && gm.Quiesce == c.last && m.GetTerm() == c.term; {
		case agrees && m.GetType() == raftpb.MsgHeartbeatResp && c.leadTerm != 0:
		case agrees && m.GetType() == raftpb.MsgHeartbeat:
		default:
			return true
		}
	}
	return in.hasRequests()
}

// isLive reports whether n sent a heartbeat within the last election timeout.
func (h *Host) isLive(n NodeID) bool { return h.live.silence(n) < uint64(h.cfg.ElectionTicks) }

// wakeLocked resumes a quiesced group. It updates the group's timers as if the group had kept
// ticking, treating each NodeHeartbeat as one of the group's own Raft heartbeats.
func (g *Group) wakeLocked() {
	c := &g.mu.core
	g.quiesced.Store(0)
	g.h.count.wakes.Add(1)
	g.mu.quiesce.busyAt, g.mu.quiesce.offer = c.ticks, 0
	if c.leadTerm != 0 {
		// A new leader assumes for one election timeout that all followers are active. End that
		// period now, because every follower responded before the group quiesced.
		c.leadSince = min(c.leadSince, c.ticks-uint64(g.h.cfg.ElectionTicks)-1)
		g.config.Load().eachOther(g.h.cfg.NodeID, func(n NodeID) {
			g.mu.lastSeen[n] = c.ticks - min(g.h.live.silence(n), uint64(g.h.cfg.ElectionTicks)+1)
		})
		return
	}
	// Advance the follower's election timer by the ticks since the leader's last node heartbeat.
	// Stop one tick short of an election, because the group may have been woken by a message from
	// the leader that is not processed yet.
	for range min(g.h.live.silence(NodeID(c.lead)), uint64(g.h.cfg.ElectionTicks)-1) {
		g.core.Tick()
	}
}

// offerLocked decides whether the leader offers to quiesce in this tick's heartbeats.
func (g *Group) offerLocked() {
	q := &g.mu.quiesce
	q.offer, q.agreed = 0, q.agreed[:0]
	q.boots = g.h.live.boots()
	if !g.idleLocked() {
		return
	}
	q.offer = g.mu.core.last
	g.quiesceIfAgreedLocked() // a group without followers quiesces immediately
}

// idleLocked reports whether the leader is idle and all followers are live and caught up.
func (g *Group) idleLocked() bool {
	c, ticks := &g.mu.core, uint64(g.h.cfg.QuiesceTicks)
	if g.h.cfg.QuiesceTicks <= 0 || c.leadTerm == 0 || c.ticks-c.leadSince < ticks || c.ticks-g.mu.quiesce.busyAt < ticks {
		return false
	}
	// A fully applied log implies that no proposal is in flight and the leader's no-op has
	// committed.
	if g.applied.Load() != c.last || len(g.mu.transfers) > 0 || g.core.BasicStatus().LeadTransferee != 0 ||
		g.config.Load().autoLeaves() {
		return false
	}
	idle := true
	g.core.WithProgress(func(id uint64, _ etcdraft.ProgressType, pr tracker.Progress) {
		if pr.Match != c.last {
			idle = false
		}
		if id != uint64(g.h.cfg.NodeID) && (pr.State != tracker.StateReplicate || !g.h.isLive(NodeID(id))) {
			idle = false
		}
	})
	return idle
}

// agreedLocked records a follower's agreement to quiesce at the given log index. Zero means that the
// follower is awake, even if it has agreed earlier in this round.
func (g *Group) agreedLocked(from NodeID, index uint64) {
	q := &g.mu.quiesce
	if index == 0 {
		q.offer = 0
		if g.quiesced.Load() != 0 {
			g.wakeLocked()
		}
	}
	if q.offer == 0 || index != q.offer {
		return
	}
	q.agreed = append(q.agreed, from)
	g.quiesceIfAgreedLocked()
}

func (g *Group) quiesceIfAgreedLocked() {
	q, all := &g.mu.quiesce, true
	g.config.Load().eachOther(g.h.cfg.NodeID, func(n NodeID) {
		found := false
		for _, a := range q.agreed {
			found = found || a == n
		}
		all = all && found
	})
	if all {
		g.publishProgressLocked() // update Status.Followers now, because ticks are about to stop
		g.quiesced.Store(q.boots + 1)
	}
}

// markLocked returns the value of GroupMessage.Quiesce for the outgoing message m. If m is a
// follower's response that accepts the leader's offer, markLocked also quiesces the follower. It
// cannot do so when the offer arrives, because coreState is not yet up to date then.
func (g *Group) markLocked(m *raftpb.Message) uint64 {
	q := &g.mu.quiesce
	switch {
	case m.GetType() == raftpb.MsgHeartbeat:
		return q.offer
	case m.GetType() == raftpb.MsgHeartbeatResp && m.GetTo() == q.received.from && g.agreesLocked():
		return q.received.index
	}
	return 0
}

func (g *Group) agreesLocked() bool {
	c, a := &g.mu.core, g.mu.quiesce.received
	boots := g.h.live.boots()
	if g.h.cfg.QuiesceTicks <= 0 || a.index == 0 || c.lead != a.from || c.leadTerm != 0 || c.last != a.index ||
		g.commit.Load() != a.index || !g.h.isLive(NodeID(a.from)) {
		return false
	}
	g.quiesced.Store(boots + 1)
	return true
}

// eachOther calls f for every member except self. In a joint configuration it may visit a node
// twice.
func (c *config) eachOther(self NodeID, f func(NodeID)) {
	for _, ids := range [...][]uint64{
		c.conf.GetVoters(), c.conf.GetVotersOutgoing(), c.conf.GetLearners(), c.conf.GetLearnersNext(),
	} {
		for _, id := range ids {
			if NodeID(id) != self {
				f(NodeID(id))
			}
		}
	}
}

func (c *config) has(n NodeID) (found bool) {
	c.eachOther(0, func(m NodeID) { found = found || m == n })
	return found
}
