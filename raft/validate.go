package raft

import (
	"cmp"
	"errors"
	"fmt"
	"math"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

const maxNodeID = math.MaxUint64 - 1 // etcd/raft reserves the two highest IDs

var (
	// ErrLogLost means that this replica lacks entries it acknowledged, because its disk was wiped
	// or restored from an old copy. It may also have forgotten votes, so it must not continue under
	// the same node ID.
	ErrLogLost = errors.New("raft: log was lost")
	// ErrDiverged means that two replicas have committed different entries, which is possible only if
	// a voter lost data without noticing.
	ErrDiverged = errors.New("raft: replicas have diverged")
	// ErrConfChangeRefused means that a configuration change is invalid or another is in progress.
	// The configuration is unchanged.
	ErrConfChangeRefused = errors.New("raft: configuration change refused")
	// ErrTransfer means that the target of a leadership transfer did not become leader.
	ErrTransfer = errors.New("raft: leadership transfer failed")

	errNilMessage = errors.New("raft: nil message")
	errNeedsReady = errors.New("raft: cannot validate message until the pending Ready is handled")
)

// checkMessageLocked rejects messages that would crash etcd/raft or corrupt its state. The message
// must already have passed checkEnvelope.
func (g *Group) checkMessageLocked(m *raftpb.Message) error {
	switch m.GetType() {
	case raftpb.MsgApp:
		return cmp.Or(checkAppend(m), g.checkHistoryLocked(m))
	case raftpb.MsgHeartbeat:
		return g.checkHeartbeatLocked(m)
	case raftpb.MsgAppResp:
		return g.checkAppendRespLocked(m)
	case raftpb.MsgHeartbeatResp:
		return g.checkHeartbeatRespLocked(m)
	case raftpb.MsgSnap:
		return g.checkSnapshotLocked(m)
	case raftpb.MsgVote, raftpb.MsgPreVote:
		return g.checkVoteLocked(m)
	}
	return nil
}

// checkVoteLocked prevents a replica with an empty log from voting. An earlier replica on this node
// may have acknowledged entries, and a candidate with an outdated configuration may still count the
// node as a voter. An empty replica would vote for that candidate even if it lacked those entries.
// Voting is safe after the first snapshot, which contains those entries; see checkSnapshotLocked.
func (g *Group) checkVoteLocked(m *raftpb.Message) error {
	if c := &g.mu.core; c.last > 0 || chaos.Broken(chaos.EmptyReplicaVotes) {
		return nil
	}
	if g.core.HasReady() {
		return errNeedsReady
	}
	return fmt.Errorf("vote request from node %d in term %d: replica is not initialized", m.GetFrom(), m.GetTerm())
}

// checkAppend checks that entry indexes are consecutive and that terms are in order.
func checkAppend(m *raftpb.Message) error {
	index := m.GetIndex()
	term := m.GetLogTerm()
	for i, e := range m.GetEntries() {
		switch {
		case e == nil:
			return fmt.Errorf("append from node %d: entry %d of the message is missing", m.GetFrom(), i)
		case e.GetIndex() != index+1:
			return fmt.Errorf("append from node %d: indexes are not consecutive: entry %d follows entry %d",
				m.GetFrom(), e.GetIndex(), index)
		case e.GetTerm() < term || e.GetTerm() > m.GetTerm():
			return fmt.Errorf("append from node %d has terms out of order: entry %d has term "+
				"%d, the previous entry has term %d and the message has term %d",
				m.GetFrom(), e.GetIndex(), e.GetTerm(), term, m.GetTerm())
		}
		index, term = e.GetIndex(), e.GetTerm()
	}
	return nil
}

// checkHistoryLocked returns ErrDiverged if an append proves that the leader's log lacks this
// replica's last committed entry. Terms never decrease along a log, so no earlier entry may have a
// higher term than that one, and no later entry a lower term.
func (g *Group) checkHistoryLocked(m *raftpb.Message) error {
	if m.GetTerm() < g.mu.core.term {
		return nil
	}
	committed := g.lastCommitted()
	check := func(index, term uint64) error {
		if (index <= committed.Index && term > committed.Term) || (index >= committed.Index && term < committed.Term) {
			return fmt.Errorf("%w: node %d committed entry %d of term %d, but its leader, node %d, has entry %d of term %d",
				ErrDiverged, g.h.cfg.NodeID, committed.Index, committed.Term, m.GetFrom(), index, term)
		}
		return nil
	}
	err := check(m.GetIndex(), m.GetLogTerm())
	for _, e := range m.GetEntries() {
		err = cmp.Or(err, check(e.GetIndex(), e.GetTerm()))
	}
	return err
}

// Halt permanently stops the replica from voting, leading and accepting entries. Unlike a fatal
// error, it does not affect other groups.
func (g *Group) Halt(reason error) {
	g.halted.CompareAndSwap(nil, &reason)
	g.stop(reason)
}

func (g *Group) diverged(err error) {
	g.Halt(err)
	if f := g.h.cfg.Hooks.OnDiverged; f != nil {
		f(g.id, err)
	}
}

// checkHeartbeatLocked returns ErrLogLost if a heartbeat's commit index is past the end of the
// local log. A leader never sends a commit index above what the follower acknowledged, so this
// replica must have lost entries.
func (g *Group) checkHeartbeatLocked(m *raftpb.Message) error {
	c := &g.mu.core
	if m.GetTerm() < c.term || m.GetCommit() <= c.last {
		return nil
	}
	if g.core.HasReady() {
		return errNeedsReady
	}
	if c.last == 0 {
		// An uninitialized replica has lost nothing. The heartbeat was meant for an earlier replica
		// on this node.
		return fmt.Errorf("heartbeat from node %d commits entry %d, but the replica is not initialized",
			m.GetFrom(), m.GetCommit())
	}
	return fmt.Errorf("%w: node %d, leader of group %d in term %d, reports that this node (%d) acknowledged entry %d, "+
		"but the local log ends at %d",
		ErrLogLost, m.GetFrom(), g.id, m.GetTerm(), g.h.cfg.NodeID, m.GetCommit(), c.last)
}

func (g *Group) checkAppendRespLocked(m *raftpb.Message) error {
	c := &g.mu.core
	if joined := g.mu.joined[NodeID(m.GetFrom())]; m.GetTerm() == c.term && !m.GetReject() && m.GetIndex() < joined {
		// The acknowledgment is from an earlier replica on that node. If it were accepted,
		// etcd/raft would assume that the new replica has these entries and never send them.
		return fmt.Errorf("stale acknowledgment from node %d: it acknowledges entry %d, "+
			"but its current replica was added later, by entry %d", m.GetFrom(), m.GetIndex(), joined)
	}
	if m.GetTerm() != c.term || m.GetReject() || m.GetIndex() <= c.last {
		return nil
	}
	if g.core.HasReady() {
		return errNeedsReady
	}
	err := fmt.Errorf("node %d acknowledges entry %d in term %d, but the log of node %d ends at %d",
		m.GetFrom(), m.GetIndex(), m.GetTerm(), g.h.cfg.NodeID, c.last)
	if c.leadTerm == 0 {
		// This is not proof of divergence: this node may have sent the entries as leader and
		// crashed before it synced them.
		return err
	}
	return fmt.Errorf("%w: %w", ErrDiverged, err)
}

func (g *Group) checkHeartbeatRespLocked(m *raftpb.Message) error {
	ctx := m.GetContext()
	if len(ctx) == 0 || m.GetTerm() != g.mu.core.term {
		return nil
	}
	if len(ctx) != 8 {
		return fmt.Errorf("heartbeat response from node %d has a context of %d bytes, want 8", m.GetFrom(), len(ctx))
	}
	// The message's context is the sequence number of a ReadIndex request. etcd/raft uses it as a
	// slice index, so it would panic on a number that was never issued.
	var n uint64
	for i := range ctx {
		n |= uint64(ctx[i]) << (8 * i)
	}
	if n > g.mu.core.readSeq {
		return fmt.Errorf("heartbeat response from node %d confirms ReadIndex request %d, but "+
			"only %d were started in this term", m.GetFrom(), n, g.mu.core.readSeq)
	}
	return nil
}

// checkSnapshotLocked requires an uninitialized replica's first snapshot to end in the sender's
// term, which proves that it includes everything committed in earlier terms. A newly elected
// leader's applied state may lack entries that an earlier replica on this node acknowledged, and
// voting with that state could lose them.
func (g *Group) checkSnapshotLocked(m *raftpb.Message) error {
	if err := checkSnapshot(m); err != nil {
		return err
	}
	if term := m.GetSnapshot().GetMetadata().GetTerm(); g.mu.core.last > 0 || term == m.GetTerm() {
		return nil
	}
	if g.core.HasReady() {
		return errNeedsReady
	}
	return fmt.Errorf("snapshot from node %d ends in term %d, but an uninitialized replica requires the leader's term %d",
		m.GetFrom(), m.GetSnapshot().GetMetadata().GetTerm(), m.GetTerm())
}

func checkSnapshot(m *raftpb.Message) error {
	meta := m.GetSnapshot().GetMetadata()
	if meta.GetIndex() == 0 || meta.GetTerm() == 0 || meta.GetTerm() > m.GetTerm() {
		return fmt.Errorf("snapshot from node %d has invalid index %d or term %d for message term %d",
			m.GetFrom(), meta.GetIndex(), meta.GetTerm(), m.GetTerm())
	}
	if meta.GetConfState() == nil {
		return fmt.Errorf("snapshot from node %d has no configuration", m.GetFrom())
	}
	if err := checkConfState(meta.GetConfState()); err != nil {
		return fmt.Errorf("snapshot from node %d has an invalid configuration: %w", m.GetFrom(), err)
	}
	return nil
}
