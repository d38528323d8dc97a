package controller

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/cluster/placement"
)

// MaxMoves is the number of shards that may move at the same time.
const MaxMoves = 4

// limits bounds the moves and leadership transfers in flight.
var limits = placement.Limits{Moves: MaxMoves, MovesPerNode: 3, Transfers: 4}

// decision holds the actions that one run of the scheduler has chosen.
type decision struct {
	reports   []*kvdv1.ShardReport // observed Raft memberships to record in the shard map
	moves     []move
	transfers []placement.Transfer
	problems  []string
}

// move is a new desired placement for a shard.
type move struct {
	shard  uint32
	nodes  []uint64
	reason string
}

func (d decision) empty() bool { return len(d.reports)+len(d.moves)+len(d.transfers) == 0 }

// schedule decides which replicas and leaders to move next. If the balance parameter is false, it
// plans only repairs and drains, and no moves to even out load.
func (v *view) schedule(balance bool) decision {
	plan := v.plan(balance)
	d := decision{moves: v.cancelStalledMoves(), problems: plan.Problems}
	for _, s := range v.shards {
		if s.config() != s.recorded {
			d.reports = append(d.reports, s.reported)
		}
	}
	for _, m := range plan.Moves {
		if slices.ContainsFunc(d.moves, func(canceled move) bool { return canceled.shard == m.Shard }) {
			// The planner assumed that this shard's move in flight would complete, but that move
			// has just been canceled, so the planned move no longer applies.
			continue
		}
		nodes := slices.DeleteFunc(slices.Clone(v.shards[m.Shard-1].target()), func(id uint64) bool {
			return id == m.Remove || id == m.Add
		})
		if m.Add != 0 {
			nodes = append(nodes, m.Add)
		}
		slices.Sort(nodes)
		d.moves = append(d.moves, move{m.Shard, nodes, m.Reason})
	}
	// Drop the planned leadership transfers of shards whose replicas are moving. The leader of such
	// a shard transfers leadership itself when the move requires it.
	d.transfers = slices.DeleteFunc(plan.Transfers, func(t placement.Transfer) bool {
		return v.shards[t.Shard-1].moving()
	})
	d.transfers = append(d.transfers, v.urgentTransfers()...)
	return d
}

// plan returns the replica moves and leadership transfers from placement.Plan that can start now.
// It assigns nothing to a node that did not respond to the latest request for statistics. It
// redirects a shard that is already moving only to restore a lost replica or to drain a node.
func (v *view) plan(balance bool) placement.Result {
	budget := MaxMoves
	for _, s := range v.movingShards() {
		// MaxMoves limits the number of concurrent replica moves. A move in a shard without a leader
		// may never finish, so it is not counted, or it could block other moves forever.
		if s.leader != 0 {
			budget--
		}
	}
	plan := placement.Plan(v.placementInput(), limits)
	var moves []placement.Move
	for _, m := range plan.Moves {
		switch {
		case m.Add != 0 && !v.responded(m.Add):
		case m.Kind == placement.Drain && v.shedsLeadersOnly(m.Remove):
		case !balance && (m.Kind == placement.Spread || m.Kind == placement.Balance):
		case v.shards[m.Shard-1].moving():
			if m.Kind == placement.Repair || m.Kind == placement.Drain {
				moves = append(moves, m)
			}
		case budget > 0:
			budget--
			moves = append(moves, m)
		}
	}
	plan.Moves = moves
	plan.Transfers = slices.DeleteFunc(plan.Transfers, func(t placement.Transfer) bool {
		return !v.responded(t.To) || (!balance && v.healthy(t.From))
	})
	return plan
}

// placementInput describes the cluster as if all moves in flight had completed.
func (v *view) placementInput() placement.Cluster {
	c := placement.Cluster{Replication: v.replication}
	alive := map[uint64]bool{}
	catchingUp := v.catchingUp()
	for _, r := range v.nodes {
		if r.GetState() == meta.Removed || r.GetState() == meta.Joining {
			continue
		}
		n := placement.Node{ID: r.GetNodeId(), Zone: r.GetZone(), Rack: r.GetRack(), Host: r.GetHost()}
		n.CatchingUp = slices.Contains(catchingUp, n.ID)
		if !v.healthy(n.ID) {
			n.State = placement.Draining
			n.LeadersOnly = v.shedsLeadersOnly(n.ID)
		}
		if v.downFor(n.ID) > v.replaceAfter || v.replaced(n.ID) {
			n.State = placement.Dead
		}
		if s := v.stats[n.ID]; s != nil && s.AvailableBytes != nil {
			n.Full = s.GetAvailableBytes() == 0
			n.LimitBytes = v.bytesOn(n.ID) + s.GetAvailableBytes()
		}
		alive[n.ID] = n.State != placement.Dead
		c.Nodes = append(c.Nodes, n)
	}
	for _, s := range v.shards {
		ps := placement.Shard{ID: s.number, Voters: s.target(), Bytes: s.bytes}
		// The planner is normally given the nodes that a shard's replicas are moving to. A shard that
		// has lost its quorum cannot complete such a move, so the planner is given its actual voters
		// instead. Otherwise the planner would consider the shard healthy.
		for _, voters := range [][]uint64{s.config().GetVoters(), s.config().GetVotersOutgoing()} {
			if s.reported != nil && len(voters) > 0 && !majority(voters, func(id uint64) bool { return alive[id] }) {
				ps.Voters = voters
				break
			}
		}
		if slices.Contains(ps.Voters, s.leader) {
			ps.Leader = s.leader
		}
		c.Shards = append(c.Shards, ps)
	}
	return c
}

// majority reports whether the predicate ok returns true for more than half of the voters.
func majority(voters []uint64, ok func(uint64) bool) bool {
	n := 0
	for _, id := range voters {
		if ok(id) {
			n++
		}
	}
	return n > len(voters)/2
}

// cancelStalledMoves cancels moves to nodes that are full or unreachable, keeping the current
// voters instead. Such moves would otherwise count toward MaxMoves indefinitely.
func (v *view) cancelStalledMoves() (moves []move) {
	for _, s := range v.shards {
		if s.reported == nil {
			continue
		}
		nodes := slices.DeleteFunc(slices.Clone(s.desired), func(id uint64) bool { return v.stalled(s, id) })
		if len(nodes) == len(s.desired) {
			continue
		}
		for _, id := range s.config().GetVoters() {
			if len(nodes) < len(s.desired) && !slices.Contains(nodes, id) {
				nodes = append(nodes, id)
			}
		}
		slices.Sort(nodes)
		moves = append(moves, move{s.number, nodes, "the node chosen earlier for this replica is full or unreachable"})
	}
	return moves
}

// stalled reports whether the move of a replica of s to the target node should be given up, because
// the target is full, unreachable or replaced by a newer node.
func (v *view) stalled(s *shard, target uint64) bool {
	if slices.Contains(s.config().GetVoters(), target) {
		return false
	}
	if since, full := v.fullSince[target]; full {
		// The target's disk is full. If the target is already a learner of this shard, the shard's own
		// Raft snapshot may be what filled the disk, and the move may still succeed. A learner is
		// therefore given up only after it has been full for LearnerTimeout.
		return !slices.Contains(s.config().GetLearners(), target) || v.at.Sub(since) > meta.LearnerTimeout
	}
	return v.downFor(target) > meta.LearnerTimeout || v.replaced(target)
}

// urgentTransfers returns the leadership transfers that cannot wait until a shard's replica move
// has finished. A move can take hours, and a leader with a full disk would reject writes for that
// long.
func (v *view) urgentTransfers() (transfers []placement.Transfer) {
	catchingUp := v.catchingUp()
	mayLead := func(node uint64) bool { return v.healthy(node) && !slices.Contains(catchingUp, node) }
	for _, s := range v.movingShards() {
		urgent := v.shedsLeadersOnly(s.leader) || v.shortOfSpace(s.leader)
		if !urgent || len(s.reported.GetVotersOutgoing()) > 0 || len(transfers) == limits.Transfers {
			continue
		}
		voters := s.reported.GetVoters()
		if i := slices.IndexFunc(voters, mayLead); i >= 0 {
			transfers = append(transfers, placement.Transfer{Shard: s.number, From: s.leader, To: voters[i]})
		}
	}
	return transfers
}

// removable returns the decommissioning servers that hold no replica and no part of a write-back
// value, and are not voters of the meta group (metaConf). Removal is final, so every shard's leader
// must have responded to the latest poll. A follower's report is not enough, because it may not
// know that a replica was moved back to the node.
func (v *view) removable(metaConf *raftpb.ConfState) (ids []uint64) {
	for _, r := range v.nodes {
		id := r.GetNodeId()
		mayHaveReplica := func(s *shard) bool { return s.leader == 0 || s.involves(id) }
		// Ignore the copies of pieces on a dead node. They can no longer be read, and waiting for
		// them to move would block the node's removal forever.
		hasCopies := v.copiesOn(id) > 0 && v.downFor(id) < peerhealth.DeadAfter
		empty := !hasCopies && !slices.ContainsFunc(v.shards, mayHaveReplica)
		if r.GetState() == meta.Decommissioning && !isVoter(metaConf, id) && empty {
			ids = append(ids, id)
		}
	}
	return ids
}

func isVoter(conf *raftpb.ConfState, id uint64) bool {
	return slices.Contains(conf.GetVoters(), id) || slices.Contains(conf.GetVotersOutgoing(), id)
}
