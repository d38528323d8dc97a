package raft

import (
	"cmp"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// A replica is in doubt if the last write to its log could not be read at startup. The write may
// have been interrupted, or it may have been acknowledged and then damaged. The replica cannot
// tell, so it must not help to elect a leader that lacks the write. It asks its peers instead, as in
// Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018:
//
//   - Without a leader, every voter sends pre-vote requests, which state where its log ends. If the
//     lost write was committed, the rest of some quorum has it. Once the replica has heard from a
//     member of every such rest, it supports only candidates, including itself, whose logs are as up
//     to date as all that it has heard of.
//   - The doubt ends when the replica has an entry that the current leader committed in its own
//     term, because it then has everything that was committed before.

// EntryID identifies a log entry.
type EntryID struct{ Index, Term uint64 }

// compare orders the ends of two logs by how up to date they are.
func (a EntryID) compare(b EntryID) int {
	return cmp.Or(cmp.Compare(a.Term, b.Term), cmp.Compare(a.Index, b.Index))
}

// logEnds holds the last entry of each peer's log, as of its latest request for a vote.
type logEnds map[uint64]EntryID

// covers reports whether every quorum that includes self also includes a peer in e.
func (e logEnds) covers(self uint64, voters []uint64) bool {
	if !slices.Contains(voters, self) || len(voters) == 1 {
		return true
	}
	unknown := 0
	for _, id := range voters {
		if _, known := e[id]; !known {
			unknown++
		}
	}
	return unknown <= len(voters)/2
}

// completeLocked reports whether a log that ends with the given entry is known to have every
// committed entry that this replica may have lost.
func (g *Group) completeLocked(last EntryID) bool {
	if !g.inDoubt.Load() {
		return true
	}
	self := uint64(g.h.cfg.NodeID)
	conf := g.config.Load().conf
	if !g.mu.ends.covers(self, conf.GetVoters()) || !g.mu.ends.covers(self, conf.GetVotersOutgoing()) {
		return false
	}
	for _, end := range g.mu.ends {
		if last.compare(end) < 0 {
			return false
		}
	}
	return true
}

// mayLeadLocked reports whether the replica may stand for election.
func (g *Group) mayLeadLocked() bool {
	if !g.inDoubt.Load() {
		return true
	}
	_, last := g.storage.bounds()
	term, err := g.storage.Term(last)
	return err == nil && g.completeLocked(EntryID{last, term})
}

// abstainsLocked reports whether the replica must ignore the valid message m, because m would let
// it vote for a candidate that it cannot vouch for, or become one.
func (g *Group) abstainsLocked(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgPreVote, raftpb.MsgVote:
		last := EntryID{m.GetIndex(), m.GetLogTerm()}
		if g.inDoubt.Load() {
			g.mu.ends[m.GetFrom()] = last
		}
		return !g.completeLocked(last)
	case raftpb.MsgPreVoteResp:
		return !m.GetReject() && !g.mayLeadLocked()
	case raftpb.MsgTimeoutNow:
		return g.damaged.Load() || !g.mayLeadLocked()
	}
	return false
}

// resolveDoubtLocked ends the doubt if the valid message m shows that nothing committed is missing.
// If the sender itself counted the lost write, checkHeartbeatLocked has already rejected m.
func (g *Group) resolveDoubtLocked(m *raftpb.Message) {
	if !g.inDoubt.Load() || m.GetType() != raftpb.MsgHeartbeat || m.GetTerm() != g.mu.core.term {
		return
	}
	committed := max(m.GetCommit(), g.storage.appliedState().Index)
	if term, err := g.storage.Term(committed); err == nil && term == m.GetTerm() {
		g.inDoubt.Store(false)
	}
}
