package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

const reconcileInterval = 500 * time.Millisecond

func (c *Controller) runReconciler(ctx context.Context) {
	ticker := c.cfg.Clock.NewTicker(reconcileInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C():
		case <-c.wake:
		case <-ctx.Done():
			return
		}
		var err error
		for more := true; more && err == nil && c.metaStatus().Leading; {
			more, err = c.reconcileOnce(ctx)
		}
		for _, err := range []error{err, c.shedMetaLeadership(ctx)} {
			expected := errors.Is(err, raft.ErrNotLeader) || errors.Is(err, raft.ErrConfChangeRefused)
			if err != nil && !expected && ctx.Err() == nil {
				c.cfg.Logger.Info("failed to reconcile the meta group's membership; will retry", "err", err)
			}
		}
	}
}

// reconcileOnce makes at most one change to the meta group's membership and reports whether more
// changes may be needed.
func (c *Controller) reconcileOnce(ctx context.Context) (more bool, err error) {
	if c.nextMetaChange(c.metaStatus()).none() {
		return false, nil
	}
	ctx, cancel := context.WithTimeout(ctx, meta.Timeout)
	defer cancel()
	if err := c.cfg.Meta.Barrier(ctx); err != nil {
		return false, err
	}
	st := c.metaStatus()
	change := c.nextMetaChange(st)
	switch leaving := slices.Concat(change.demote, change.remove); {
	case change.none() || !st.Leading:
		return false, nil
	case change.activate != 0:
		r, err := c.cfg.Meta.ProposeNode(ctx, meta.StateChange(change.activate, meta.Active))
		if err == nil && r.Rejected == "" {
			c.cfg.Logger.Info("node joined", "member", change.activate, "address", r.Node.GetAddress())
		}
		return true, err
	case slices.Contains(leaving, c.cfg.Members.NodeID()):
		// The planned membership change would take away this leader's own vote. The leader instead
		// transfers leadership to a node that will remain a voter, and leaves the change to that node.
		// If there is no such node, it proposes only the promotions, so that there will be one.
		if to := st.BestFollowerOf(func(id uint64) bool { return !slices.Contains(leaving, id) }); to != 0 {
			return false, c.cfg.Host.Group(0).TransferLeader(ctx, to)
		}
		change.demote, change.remove = nil, nil
		if change.none() {
			return false, nil
		}
	}
	if err := c.cfg.Host.Group(0).ProposeConfChange(ctx, change.confChange()); err != nil {
		return false, err
	}
	c.cfg.Logger.Info("changed meta group membership",
		"added", change.addLearner, "promoted", change.promote, "demoted", change.demote, "removed", change.remove)
	return true, nil
}

func (c *Controller) nextMetaChange(st raft.Status) metaChange {
	p := c.lastPoll.Load()
	return planMeta(meta.Servers(c.cfg.Registry.Nodes()), st.Conf, func(id uint64) metaMember {
		if id == c.cfg.Members.NodeID() {
			return metaMember{live: true, caughtUp: true}
		}
		live := progress(st, id).Active
		dead := !live && p != nil && p.downFor(id) > c.cfg.ReplaceAfter
		return metaMember{live: live, caughtUp: st.CaughtUp(id), dead: dead}
	})
}

// shedMetaLeadership moves the meta group's leadership away if this node is being drained or
// decommissioned, so that stopping the node causes no election. It does nothing if no active node
// can take over.
func (c *Controller) shedMetaLeadership(ctx context.Context) error {
	st := c.metaStatus()
	state := c.cfg.Registry.Find(c.cfg.Members.NodeID()).GetState()
	if !st.Leading || (state != meta.Draining && state != meta.Decommissioning) {
		return nil
	}
	to := st.BestFollowerOf(func(id uint64) bool { return c.cfg.Registry.Find(id).GetState() == meta.Active })
	if to == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, meta.Timeout)
	defer cancel()
	if err := c.cfg.Host.Group(0).TransferLeader(ctx, to); err != nil {
		return fmt.Errorf("transfer leadership to node %d: %w", to, err)
	}
	c.cfg.Logger.Info("transferred meta group leadership because this node is draining", "to", uint64(to))
	return nil
}

// metaChange is one change to the meta group's membership. It either adds a learner, activates a
// joining node, or promotes, demotes and removes nodes in one joint configuration change.
type metaChange struct {
	addLearner              uint64
	activate                uint64 // ID of a caught-up joining node to mark as active
	promote, demote, remove []uint64
}

func (c metaChange) none() bool {
	return c.addLearner == 0 && c.activate == 0 && len(c.promote)+len(c.demote)+len(c.remove) == 0
}

func (c metaChange) confChange() *raftpb.ConfChangeV2 {
	cc := &raftpb.ConfChangeV2{Transition: raftpb.ConfChangeTransitionAuto.Enum()}
	add := func(kind raftpb.ConfChangeType, ids ...uint64) {
		for _, id := range ids {
			cc.Changes = append(cc.Changes, &raftpb.ConfChangeSingle{Type: kind.Enum(), NodeId: new(id)})
		}
	}
	if c.addLearner != 0 {
		add(raftpb.ConfChangeAddLearnerNode, c.addLearner)
	}
	add(raftpb.ConfChangeAddNode, c.promote...)
	add(raftpb.ConfChangeAddLearnerNode, c.demote...)
	add(raftpb.ConfChangeRemoveNode, c.remove...)
	return cc
}

// metaMember is the meta leader's view of a node.
type metaMember struct {
	live     bool // recently active in the Raft group
	caughtUp bool // live and close to the commit index
	dead     bool // not live, and has missed all polls for Config.ReplaceAfter
}

// planMeta returns the next change to the meta group. Every server is a member, and:
//
//  1. Healthy voters keep their vote. Learners are promoted in ID order, up to meta.MaxVoters and
//     only to an odd total, because an even total adds no fault tolerance.
//  2. Draining and dead voters are demoted. One may stay if the total would otherwise be even: the
//     healthy voters still form a quorum without it.
//  3. The new voters must have a live quorum. Otherwise the group would be stuck in the joint
//     configuration.
//  4. A learner takes a voter's place if that spreads the voters better over zones, racks and
//     hosts.
func planMeta(nodes []*kvdv1.NodeRecord, conf *raftpb.ConfState, status func(uint64) metaMember) metaChange {
	voters := conf.GetVoters()
	learners := conf.GetLearners()
	if len(conf.GetVotersOutgoing()) > 0 {
		return metaChange{} // the previous membership change is still in flight
	}
	member := func(id uint64) bool { return slices.Contains(voters, id) || slices.Contains(learners, id) }
	for _, r := range nodes {
		id := r.GetNodeId()
		switch {
		case r.GetState() == meta.Removed:
		case !member(id):
			return metaChange{addLearner: id}
		case r.GetState() == meta.Joining && status(id).caughtUp:
			return metaChange{activate: id}
		}
	}
	var keep, spare, demote, remove, candidates []uint64
	for _, id := range voters {
		switch r := meta.FindNode(nodes, id); {
		case r.GetState() == meta.Removed:
			remove = append(remove, id)
		case r.GetState() == meta.Decommissioning:
			demote = append(demote, id)
		case status(id).dead, r.GetState() == meta.Draining && !r.GetLeadersOnly():
			spare = append(spare, id)
		default:
			keep = append(keep, id)
		}
	}
	for _, id := range learners {
		switch r := meta.FindNode(nodes, id); {
		case r.GetState() == meta.Removed:
			remove = append(remove, id)
		case r.GetState() == meta.Active && status(id).caughtUp && !status(id).dead:
			candidates = append(candidates, id)
		}
	}
	slices.Sort(candidates)
	slices.SortStableFunc(spare, func(a, b uint64) int {
		switch x, y := status(a).live, status(b).live; {
		case x == y:
			return cmp.Compare(a, b)
		case x:
			return -1
		}
		return 1
	})
	promote := candidates[:min(len(candidates), max(0, meta.MaxVoters-len(keep)))]
	total := len(keep) + len(promote)
	switch {
	case total == 0 && len(spare) > 0:
		keep, spare = spare, nil // keep the current voters, since no healthy node can replace them
	case total%2 == 0 && len(spare) > 0 && (len(promote) == 0 || total == 2):
		keep = append(keep, spare[0])
		spare = spare[1:]
	case total%2 == 0 && len(promote) > 0:
		promote = promote[:len(promote)-1]
	}
	next := spreadVoters(nodes, slices.Concat(keep, promote), candidates)
	if !majority(next, func(id uint64) bool { return status(id).live }) {
		// A Raft membership change needs a majority of the new voters to complete, so none is proposed
		// unless such a majority is live. An empty set has no majority, so this check also prevents the
		// removal of the last voter.
		return metaChange{}
	}
	return metaChange{
		promote: without(next, voters),
		demote:  slices.Concat(demote, spare, without(keep, next)),
		remove:  remove,
	}
}

// spreadVoters swaps voters for candidates for as long as a swap reduces the number of voters that
// share a failure domain. It returns the resulting voters.
func spreadVoters(nodes []*kvdv1.NodeRecord, voters, candidates []uint64) []uint64 {
	for improved := true; improved; {
		improved = false
		for _, candidate := range candidates {
			// voters lists the current voters first, and then the learners that are about to be
			// promoted. Iterating backward tries to replace those learners first, which avoids
			// demoting a current voter.
			for i := range slices.Backward(voters) {
				next := slices.Clone(voters)
				next[i] = candidate
				sharesLess := slices.Compare(sharedDomains(nodes, next), sharedDomains(nodes, voters)) < 0
				if !slices.Contains(voters, candidate) && sharesLess {
					voters = next
					improved = true
				}
			}
		}
	}
	return voters
}

// sharedDomains returns how many pairs of the given nodes share a zone, a rack and a host, in that
// order. Nodes share a rack only if they share a zone, and a host only if they share a rack.
func sharedDomains(nodes []*kvdv1.NodeRecord, ids []uint64) []int {
	var zones, racks, hosts int
	for i, id := range ids {
		a := meta.FindNode(nodes, id)
		for _, other := range ids[:i] {
			b := meta.FindNode(nodes, other)
			if a.GetZone() != b.GetZone() {
				continue
			}
			zones++
			if a.GetRack() != b.GetRack() {
				continue
			}
			racks++
			if a.GetHost() != "" && a.GetHost() == b.GetHost() {
				hosts++
			}
		}
	}
	return []int{zones, racks, hosts}
}

// without returns the IDs that are not excluded.
func without(ids, excluded []uint64) (rest []uint64) {
	for _, id := range ids {
		if !slices.Contains(excluded, id) {
			rest = append(rest, id)
		}
	}
	return rest
}
