package raft

import (
	"time"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
)

// Status is a recent view of a replica. Leader, Term and Leading are mutually consistent; the other
// fields are sampled separately.
type Status struct {
	ID         GroupID
	Leader     NodeID // 0 if unknown
	Term       uint64
	Leading    bool
	Quiesced   bool  // the replica is idle and has stopped ticking
	Halted     error // the reason passed to Halt, or nil
	InDoubt    bool  // see GroupConfig.InDoubt
	Commit     uint64
	Applied    uint64
	FirstIndex uint64 // first index in the log
	LastIndex  uint64 // last durable index in the log
	ConfigID   uint64
	Conf       *raftpb.ConfState // must not be modified
	// PriorCommit is the commit index at the tick before the last. Lag is measured against it, because
	// under load even a healthy replica is always many entries behind Commit.
	PriorCommit uint64
	// ConfigSince is when this replica applied or loaded the configuration.
	ConfigSince time.Time
	// Followers is the replication progress as of the last tick. It is set only on the leader and
	// must not be modified.
	Followers []FollowerProgress
}

// FollowerProgress is the leader's view of another replica.
type FollowerProgress struct {
	Node    NodeID
	Match   uint64 // highest index known to be replicated
	Next    uint64
	Learner bool
	// Active reports whether the replica responded within an election timeout. If the group is
	// quiesced, heartbeats from the replica's node count as responses.
	Active   bool
	Snapshot bool // a snapshot is being sent to the replica
	// SnapshotRepeated reports, while Snapshot is set, that the log has outgrown its limit before the
	// replica could catch up from a snapshot, so that one was not or will not be enough.
	SnapshotRepeated bool
}

// Status returns the replica's status without taking the group's lock.
func (g *Group) Status() Status {
	r := g.role.Load()
	conf := g.config.Load()
	s := Status{
		ID:          g.id,
		Quiesced:    g.quiesced.Load() != 0,
		Leader:      r.Leader,
		Term:        r.Term,
		Leading:     r.Leading,
		Commit:      g.commit.Load(),
		PriorCommit: g.priorCommit.Load(),
		Applied:     g.applied.Load(),
		InDoubt:     g.inDoubt.Load(),
		ConfigID:    conf.id,
		Conf:        conf.conf,
		ConfigSince: conf.since,
	}
	s.FirstIndex, s.LastIndex = g.storage.bounds()
	if reason := g.halted.Load(); reason != nil {
		s.Halted = *reason
	}
	if p := g.progress.Load(); p != nil && r.Leading {
		s.Followers = *p
	}
	return s
}

// publishRoleLocked makes the current leader and term visible to Status. If either changed and p is
// not nil, it queues a call to the OnLeaderChange hook in p.
func (g *Group) publishRoleLocked(p *pass) {
	c := &g.mu.core
	next := &role{Leader: NodeID(c.lead), Term: c.term, Leading: c.leadTerm != 0}
	old := g.role.Swap(next)
	if p == nil || (old.Leader == next.Leader && old.Term == next.Term) {
		return
	}
	if f := g.h.cfg.Hooks.OnLeaderChange; f != nil {
		p.events = append(p.events, func() { f(g.id, next.Leader, next.Term) })
	}
}

// recentlyActiveLocked reports whether n sent this leader a message within an election timeout. A
// new leader assumes that all followers are active. etcd/raft's RecentActive flag is unsuitable
// because every quorum check clears it.
func (g *Group) recentlyActiveLocked(n NodeID) bool {
	c := &g.mu.core
	return c.ticks-max(g.mu.lastSeen[n], c.leadSince) <= uint64(g.h.cfg.ElectionTicks)
}

func (g *Group) publishProgressLocked() {
	var all []FollowerProgress
	self := uint64(g.h.cfg.NodeID)
	g.core.WithProgress(func(id uint64, t etcdraft.ProgressType, pr tracker.Progress) {
		if id == self {
			return
		}
		snapshot := pr.State == tracker.StateSnapshot
		all = append(all, FollowerProgress{
			Node: NodeID(id), Match: pr.Match, Next: pr.Next,
			Learner:          t == etcdraft.ProgressTypeLearner,
			Active:           g.recentlyActiveLocked(NodeID(id)),
			Snapshot:         snapshot,
			SnapshotRepeated: snapshot && g.holds.exceeded(NodeID(id)),
		})
	})
	g.progress.Store(&all)
}
