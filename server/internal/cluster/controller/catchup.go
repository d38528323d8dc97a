package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// catchingUp returns the responding nodes that must not be made leaders, because a voter of theirs
// lacks entries or any of their replicas has a backlog to apply.
//
// It is not enough that the one shard has caught up. All groups of a node share its streams, log
// writer and appliers, so a new leader's writes would wait behind the other groups' backlog. Learners
// that lack entries do not count, because a move can take hours and its snapshot is throttled.
func (p *poll) catchingUp() []uint64 {
	var nodes []uint64
	for node, stats := range p.stats {
		if isApplying(stats) {
			nodes = append(nodes, node)
		}
		for _, r := range stats.GetReplicas() {
			for _, follower := range r.GetLagging() {
				if p.responded(follower) && !slices.Contains(r.GetReport().GetLearners(), follower) {
					nodes = append(nodes, follower)
				}
			}
		}
	}
	slices.Sort(nodes)
	return slices.Compact(nodes)
}

func isApplying(node *kvdv1.GetReplicaStatsResponse) bool {
	return slices.ContainsFunc(node.GetReplicas(), (*kvdv1.ReplicaStats).GetApplying)
}

// CatchingUp asks all servers which of them are still catching up, and so should not be made leaders.
func (c *Controller) CatchingUp(ctx context.Context) []uint64 { return c.poll(ctx).catchingUp() }

// CheckCaughtUp returns nil if all of this server's replicas have caught up with their leaders, so
// that a rolling restart can go on to the next server. It asks the shards' leaders, because only
// they know. Once it has succeeded it always does, so that a later failure of another node does not
// make this one unready.
func (c *Controller) CheckCaughtUp(ctx context.Context) error {
	if c.caughtUp.Load() {
		return nil
	}
	self := c.cfg.Members.NodeID()
	// A server that has lost its data rejoins under a new node ID. While a shard still lists the old
	// ID as a voter, the new ID has not taken over that replica, so the server does not count as
	// caught up.
	isPredecessor := func(id uint64) bool { return c.cfg.Registry.Find(id).GetReplacedBy() == self }
	lacksSelf := func(s *kvdv1.ReplicaStats) bool {
		return slices.Contains(s.GetLagging(), self) || slices.Contains(s.GetReport().GetLearners(), self) ||
			slices.ContainsFunc(s.GetReport().GetVoters(), isPredecessor)
	}
	done := map[uint32]bool{}
	p := c.poll(ctx)
	for _, node := range p.stats {
		for _, s := range node.GetReplicas() {
			if s.GetIsLeader() && !lacksSelf(s) {
				done[s.GetReport().GetShard()] = true
			}
		}
	}
	if shards := int(c.cfg.Members.Spec().GetShards()); len(done) < shards {
		return fmt.Errorf("the node is catching up: the leaders of %d of %d shards confirm that it is current",
			len(done), shards)
	}
	if isApplying(p.stats[self]) {
		return errors.New("the node is catching up: it is applying the writes that it has missed")
	}
	c.caughtUp.Store(true)
	return nil
}
