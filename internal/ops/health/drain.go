package health

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// drainBlocker explains why the drain of the given node cannot finish and how to fix that, or
// returns empty strings if nothing blocks it. It mirrors the scheduler, which assigns nothing to
// nodes that are unreachable, low on disk space or draining.
func (c *checker) drainBlocker(node uint64) (reason, remedy string) {
	replication := uint32(0)
	for _, n := range c.cluster.Nodes {
		replication = max(replication, n.Status.GetReplication())
	}
	record := c.members[node].GetNode()
	if replication == 0 {
		return "", "" // no node reported the replication factor
	}
	// noSource means that too few replicas are reachable to move a shard. noTarget means that no
	// node can take over a replica or its leadership.
	blocked := map[string][]uint32{}
	noSource := false
	noTarget := false
	for shard, r := range newestReplicas(c.cluster) {
		voters := union(r.GetVoters(), r.GetVotersOutgoing())
		others := without(voters, []uint64{node})
		var what string
		switch {
		case shard == 0 || !slices.Contains(voters, node):
			continue
		case spareVoters(r, c.reachable()) < 0:
			noSource = true
			what = fmt.Sprintf("a move requires a quorum of voters %s", ranges(r.GetVoters()))
		case record.GetLeadersOnly():
			if !c.leads(node, shard) {
				continue
			}
			free := slices.ContainsFunc(others, func(id uint64) bool { return c.ineligible(id) == "" })
			switch {
			case free:
				continue
			case len(others) == 0:
				what = "there is no other voter to become leader"
			default:
				what = fmt.Sprintf("no other voter (%s) can become leader", formatNodes(others))
			}
		default:
			stay := slices.DeleteFunc(slices.Clone(others), func(id uint64) bool {
				return shedsReplicas(c.members[id].GetNode())
			})
			free := 0
			for id := range c.members {
				if id != node && !slices.Contains(others, id) && c.ineligible(id) == "" {
					free++
				}
			}
			if len(stay)+free >= int(replication) {
				continue
			}
			what = fmt.Sprintf("cannot place %d replicas on only %s",
				replication, count(uint64(len(stay)+free), "eligible node"))
		}
		blocked[what] = append(blocked[what], shard)
		noTarget = noTarget || spareVoters(r, c.reachable()) >= 0
	}
	n := c.nodes[node]
	unreachable := n == nil || n.Err != nil
	missing := c.missingShards()
	if unreachable && len(missing) > 0 && c.members[node].GetReplicas() > 0 && !record.GetLeadersOnly() {
		blocked["no reachable replica to copy from"] = missing
		noSource = true
	}
	if len(blocked) == 0 {
		return "", ""
	}
	var reasons []string
	for what, shards := range blocked {
		slices.Sort(shards)
		reasons = append(reasons, FormatShards(shards)+": "+what)
	}
	slices.Sort(reasons)
	causes, remedies := c.ineligibleNodes(node)
	if unreachable && noSource { // the draining node may hold the missing replicas
		causes = append([]string{fmt.Sprintf("node %d is unreachable", node)}, causes...)
		remedies = append([]string{fmt.Sprintf("start node %d", node)}, remedies...)
	}
	reason = strings.Join(reasons, "; ")
	if len(causes) > 0 {
		reason += " (" + strings.Join(causes, ", ") + ")"
	}
	if noTarget || len(remedies) == 0 {
		remedies = append(remedies, "add a node (kvd start --join)")
	}
	if record.GetState() == kvdv1.NodeState_NODE_STATE_DRAINING {
		remedies = append(remedies, fmt.Sprintf("undo the drain (kvctl drain %d --undo)", node))
	}
	return reason, joinOr(remedies)
}

// missingShards returns the shards that have no replica on a reachable node.
func (c *checker) missingShards() (shards []uint32) {
	count := uint32(0)
	for _, n := range c.cluster.Nodes {
		if n.Err == nil && n.ReplicasErr != nil {
			return nil // this node's replica list is unavailable, so it may hold any shard
		}
		count = max(count, n.Status.GetShardCount())
	}
	held := newestReplicas(c.cluster)
	for shard := uint32(1); shard <= count; shard++ {
		if held[shard] == nil {
			shards = append(shards, shard)
		}
	}
	return shards
}

func joinOr(parts []string) string {
	if n := len(parts) - 1; n > 0 {
		return strings.Join(parts[:n], ", ") + ", or " + parts[n]
	}
	return strings.Join(parts, "")
}

// newestReplicas returns, for each group, the replica with the newest configuration.
func newestReplicas(s admin.ClusterReport) map[uint32]*kvdv1.ShardReplica {
	newest := map[uint32]*kvdv1.ShardReplica{}
	for _, n := range s.Nodes {
		for _, r := range n.Replicas {
			if have := newest[r.GetShard()]; have == nil || have.GetConfigId() < r.GetConfigId() {
				newest[r.GetShard()] = r
			}
		}
	}
	return newest
}

// reachable returns the IDs of the nodes that responded.
func (c *checker) reachable() (nodes []uint64) {
	for id, n := range c.nodes {
		if n.Err == nil {
			nodes = append(nodes, id)
		}
	}
	return nodes
}

// leads reports whether the given node considers itself the leader of the shard.
func (c *checker) leads(node uint64, shard uint32) bool {
	n := c.nodes[node]
	return n != nil &&
		slices.ContainsFunc(n.Replicas, func(r *kvdv1.ShardReplica) bool { return r.GetShard() == shard && r.GetLeading() })
}

// shedsReplicas reports whether the node is giving up its replicas, not just its leadership of
// shards.
func shedsReplicas(r *kvdv1.NodeRecord) bool {
	switch r.GetState() {
	case kvdv1.NodeState_NODE_STATE_DRAINING:
		return !r.GetLeadersOnly()
	case kvdv1.NodeState_NODE_STATE_DECOMMISSIONING, kvdv1.NodeState_NODE_STATE_REMOVED:
		return true
	}
	return false
}

// ineligible returns why a node cannot accept replicas or leaders, or "" if it can.
func (c *checker) ineligible(id uint64) string {
	n := c.nodes[id]
	r := c.members[id].GetNode()
	switch {
	case r.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED:
		return "has been removed"
	case c.caches[id]:
		return "is a cache node"
	case n == nil || n.Err != nil:
		return "is unreachable"
	case shedsReplicas(r):
		return "is also draining"
	case r.GetState() == kvdv1.NodeState_NODE_STATE_DRAINING:
		return "is draining its leaders"
	case n.Status.GetReadOnly() && !c.allReadOnly():
		return "is low on disk space"
	}
	return ""
}

// allReadOnly reports whether every reachable node is low on disk space, in which case the
// scheduler ignores disk space.
func (c *checker) allReadOnly() bool {
	return !slices.ContainsFunc(c.cluster.Nodes, func(n admin.NodeReport) bool {
		return n.Err == nil && !n.Status.GetReadOnly() && !c.caches[n.NodeID]
	})
}

// ineligibleNodes returns why other nodes cannot take over from the given node, and the remedies.
func (c *checker) ineligibleNodes(node uint64) (causes, remedies []string) {
	for _, id := range slices.Sorted(maps.Keys(c.members)) {
		r := c.members[id].GetNode()
		reason := c.ineligible(id)
		if id == node || reason == "" || c.caches[id] || r.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
			continue
		}
		causes = append(causes, fmt.Sprintf("node %d %s", id, reason))
		switch n := c.nodes[id]; {
		case n == nil || n.Err != nil:
			remedies = append(remedies, fmt.Sprintf("start node %d", id))
		case r.GetState() == kvdv1.NodeState_NODE_STATE_DRAINING:
			remedies = append(remedies, fmt.Sprintf("undo the drain of node %d (kvctl drain %d --undo)", id, id))
		case r.GetState() == kvdv1.NodeState_NODE_STATE_DECOMMISSIONING:
		default:
			remedies = append(remedies, fmt.Sprintf("free disk space on node %d", id))
		}
	}
	return causes, remedies
}

// checkDrained reports a drained node and whether it is safe to stop.
func (c *checker) checkDrained(node uint64) {
	level, text := Degraded, ""
	dirty := PiecesWithout(c.cluster, node)
	switch lost, catchingUp := QuorumWithout(c.cluster, node); {
	case len(lost) > 0:
		text = "but not safe to stop: " + FormatShards(lost) +
			" would lose quorum; start the other voters and undo the drain of any that have restarted"
	case len(catchingUp) > 0:
		text = "but not safe to stop until other voters of " + FormatShards(catchingUp) + " have received a snapshot"
	case len(dirty) > 0:
		text = "but not safe to stop while it has the last copy of writes to " + strings.Join(dirty, ", ") +
			"; wait until they are uploaded or copied, and undo the drain of any node that has restarted"
	default:
		level = Info
		text = fmt.Sprintf("and it is safe to stop; run kvctl drain %d --undo to return it to service", node)
	}
	c.add(level, NodeDraining, []uint64{node}, fmt.Sprintf("node %d is drained %s", node, text))
}

// QuorumWithout returns the groups that would have no quorum if the given node stopped now. It
// counts unreachable nodes as down. It also counts nodes in a leaders-only drain as down, because
// an operator may stop them at any time. Groups that would regain a quorum once a pending snapshot
// is installed are returned in the catchingUp result instead of the lost result.
func QuorumWithout(s admin.ClusterReport, node uint64) (lost, catchingUp []uint32) {
	stops := stoppingNodes(s, node)
	replicas := map[uint32]map[uint64]*kvdv1.ShardReplica{} // by shard and node
	leading := map[uint32]*kvdv1.ShardReplica{}
	for _, n := range s.Nodes {
		for _, r := range n.Replicas {
			shard := r.GetShard()
			if replicas[shard] == nil {
				replicas[shard] = map[uint64]*kvdv1.ShardReplica{}
			}
			replicas[shard][n.NodeID] = r
			if r.GetLeading() && r.GetTerm() >= leading[shard].GetTerm() {
				leading[shard] = r
			}
		}
	}
	for shard, newest := range newestReplicas(s) {
		short, waits := false, false
		for _, voters := range [][]uint64{newest.GetVoters(), newest.GetVotersOutgoing()} {
			if !slices.Contains(voters, node) {
				continue
			}
			left, behind := 0, 0
			for _, id := range voters {
				switch r := replicas[shard][id]; {
				case stops[id] || r == nil:
				case needsSnapshot(leading[shard], id, r):
					behind++
				default:
					left++
				}
			}
			short = short || 2*(left+behind) <= len(voters)
			waits = waits || 2*left <= len(voters)
		}
		switch {
		case short:
			lost = append(lost, shard)
		case waits:
			catchingUp = append(catchingUp, shard)
		}
	}
	slices.Sort(lost)
	slices.Sort(catchingUp)
	return lost, catchingUp
}

// stoppingNodes returns the given node and those in a leaders-only drain.
func stoppingNodes(s admin.ClusterReport, node uint64) map[uint64]bool {
	stops := map[uint64]bool{node: true}
	for _, m := range s.Members {
		if r := m.GetNode(); r.GetState() == kvdv1.NodeState_NODE_STATE_DRAINING && r.GetLeadersOnly() {
			stops[r.GetNodeId()] = true
		}
	}
	for _, node := range shuttingDownNodes(s) {
		stops[node] = true
	}
	return stops
}

// needsSnapshot reports whether replica r is too far behind to catch up from the leader's log. It
// also compares log indexes, because a new leader does not yet know its followers' progress.
func needsSnapshot(leader *kvdv1.ShardReplica, node uint64, r *kvdv1.ShardReplica) bool {
	return r.GetLastIndex()+1 < leader.GetFirstIndex() ||
		slices.ContainsFunc(leader.GetFollowers(), func(o *kvdv1.ReplicaProgress) bool {
			return o.GetNodeId() == node && o.GetSnapshot()
		})
}
