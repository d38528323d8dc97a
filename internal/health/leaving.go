package health

import (
	"fmt"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
)

// drainBlocker explains why the drain of node cannot finish and how to fix that, or returns empty
// strings if nothing blocks it. It mirrors the scheduler, which assigns nothing to nodes that are
// unreachable, low on disk space or draining.
func (j *judge) stuck(node uint64) (why, do string) {
	replication := uint32(0)
	for _, n := range j.s.Nodes {
		replication = max(replication, n.Status.GetReplication())
	}
	record := j.members[node].GetNode()
	if replication == 0 {
		return "", "" // no node reported the replication factor
	}
	// noSource means that too few replicas are reachable. noTarget means that no node can accept
	// one.
	blocked, lacking, room := map[string][]uint32{}, false, false
	for number, r := range newestReplicas(j.s) {
		voters := union(r.GetVoters(), r.GetVotersOutgoing())
		others := without(voters, []uint64{node})
		var what string
		switch {
		case number == 0 || !slices.Contains(voters, node):
			continue
		case spareVoters(r, j.answer()) < 0:
			lacking = true
			what = fmt.Sprintf("a move requires a quorum of voters %s", ranges(r.GetVoters()))
		case record.GetLeadersOnly():
			if !j.leads(node, number) {
				continue
			}
			free := slices.ContainsFunc(others, func(id uint64) bool { return j.unfit(id) == "" })
			switch {
			case free:
				continue
			case len(others) == 0:
				what = "there is no other voter to become leader"
			default:
				what = fmt.Sprintf("no other voter (%s) can become leader", nameNodes(others))
			}
		default:
			stay := slices.DeleteFunc(slices.Clone(others), func(id uint64) bool { return leavesWithAll(j.members[id].GetNode()) })
			free := 0
			for id := range j.members {
				if id != node && !slices.Contains(others, id) && j.unfit(id) == "" {
					free++
				}
			}
			if len(stay)+free >= int(replication) {
				continue
			}
			what = fmt.Sprintf("replication is %d with only %s", replication, count(uint64(len(stay)+free), "eligible node"))
		}
		blocked[what] = append(blocked[what], number)
		room = room || spareVoters(r, j.answer()) >= 0
	}
	n := j.nodes[node]
	silent := n == nil || n.Err != nil
	if nowhere := j.heldNowhere(); silent && len(nowhere) > 0 && j.members[node].GetReplicas() > 0 && !record.GetLeadersOnly() {
		blocked["no reachable replica to copy from"] = nowhere
		lacking = true
	}
	if len(blocked) == 0 {
		return "", ""
	}
	var reasons []string
	for what, shards := range blocked {
		slices.Sort(shards)
		reasons = append(reasons, NameShards(shards)+": "+what)
	}
	slices.Sort(reasons)
	causes, cures := j.unfitNodes(node)
	if silent && lacking { // the draining node may hold the missing replicas
		causes, cures = append([]string{fmt.Sprintf("node %d is unreachable", node)}, causes...), append([]string{fmt.Sprintf("start node %d", node)}, cures...)
	}
	why = strings.Join(reasons, "; ")
	if len(causes) > 0 {
		why += " (" + strings.Join(causes, ", ") + ")"
	}
	if room || len(cures) == 0 {
		cures = append(cures, "add a node (kvd start --join)")
	}
	if record.GetState() == kvdv1.NodeState_NODE_STATE_DRAINING {
		cures = append(cures, fmt.Sprintf("undo the drain (kvctl drain %d --undo)", node))
	}
	return why, joinOr(cures)
}

// missingShards returns the shards that have no replica on a reachable node.
func (j *judge) heldNowhere() (shards []uint32) {
	count := uint32(0)
	for _, n := range j.s.Nodes {
		if n.Err == nil && n.ReplicasErr != nil {
			return nil // this node may hold any of the shards
		}
		count = max(count, n.Status.GetShardCount())
	}
	held := newestReplicas(j.s)
	for number := uint32(1); number <= count; number++ {
		if held[number] == nil {
			shards = append(shards, number)
		}
	}
	return shards
}

func joinOr(words []string) string {
	if n := len(words) - 1; n > 0 {
		return strings.Join(words[:n], ", ") + ", or " + words[n]
	}
	return strings.Join(words, "")
}

// newestReplicas returns, for each group, the replica with the newest configuration.
func newestReplicas(s client.Survey) map[uint32]*kvdv1.ShardReplica {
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
func (j *judge) answer() (nodes []uint64) {
	for id, n := range j.nodes {
		if n.Err == nil {
			nodes = append(nodes, id)
		}
	}
	return nodes
}

// leads reports whether node considers itself the leader of the shard.
func (j *judge) leads(node uint64, number uint32) bool {
	n := j.nodes[node]
	return n != nil && slices.ContainsFunc(n.Replicas, func(r *kvdv1.ShardReplica) bool { return r.GetShard() == number && r.GetLeading() })
}

// shedsReplicas reports whether the node is giving up its replicas as well as its leaders.
func leavesWithAll(r *kvdv1.NodeRecord) bool {
	switch r.GetState() {
	case kvdv1.NodeState_NODE_STATE_DRAINING:
		return !r.GetLeadersOnly()
	case kvdv1.NodeState_NODE_STATE_DECOMMISSIONING, kvdv1.NodeState_NODE_STATE_REMOVED:
		return true
	}
	return false
}

// ineligible returns why a node cannot accept replicas or leaders, or "" if it can.
func (j *judge) unfit(id uint64) string {
	n, r := j.nodes[id], j.members[id].GetNode()
	switch {
	case r.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED:
		return "has been removed"
	case n == nil || n.Err != nil:
		return "is unreachable"
	case leavesWithAll(r):
		return "is also draining"
	case r.GetState() == kvdv1.NodeState_NODE_STATE_DRAINING:
		return "is draining its leaders"
	case n.Status.GetReadOnly() && !j.allReadOnly():
		return "is low on disk space"
	}
	return ""
}

// allReadOnly reports whether every reachable node is low on disk space, in which case the
// scheduler ignores disk space.
func (j *judge) allReadOnly() bool {
	return !slices.ContainsFunc(j.s.Nodes, func(n client.NodeSurvey) bool { return n.Err == nil && !n.Status.GetReadOnly() })
}

// ineligibleNodes returns why other nodes cannot take over from node, and the remedies.
func (j *judge) unfitNodes(node uint64) (causes, cures []string) {
	var ids []uint64
	for id := range j.members {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	for _, id := range ids {
		r := j.members[id].GetNode()
		why := j.unfit(id)
		if id == node || why == "" || r.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
			continue
		}
		causes = append(causes, fmt.Sprintf("node %d %s", id, why))
		switch n := j.nodes[id]; {
		case n == nil || n.Err != nil:
			cures = append(cures, fmt.Sprintf("start node %d", id))
		case r.GetState() == kvdv1.NodeState_NODE_STATE_DRAINING:
			cures = append(cures, fmt.Sprintf("undo the drain of node %d (kvctl drain %d --undo)", id, id))
		case r.GetState() == kvdv1.NodeState_NODE_STATE_DECOMMISSIONING:
		default:
			cures = append(cures, fmt.Sprintf("free disk space on node %d", id))
		}
	}
	return causes, cures
}
