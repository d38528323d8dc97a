package controller

import (
	"context"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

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
	for _, node := range c.poll(ctx).stats {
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
	c.caughtUp.Store(true)
	return nil
}
