package health

import (
	"fmt"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
)

// stuck tells why what a node is to give away has nowhere to go as the cluster is now, and
// what to do; "": nothing is known to stand in the way. It looks at all nodes, as the leader
// of group 0 does where it plans: a node that does not answer, has no room on its disk or
// gives away what it has itself gets nothing. For as long as that is so, waiting is in vain.
func (j *judge) stuck(node uint64) (why, do string) {
	replication := uint32(0)
	for _, n := range j.s.Nodes {
		replication = max(replication, n.Status.GetReplication())
	}
	record := j.members[node].GetNode()
	if replication == 0 {
		return "", "" // nobody says how many replicas there should be
	}
	// lacking: what has it is away. room: there is no place for it.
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
			what = fmt.Sprintf("too few of those that vote there answer (%s), and without most of them nothing can be moved", ranges(r.GetVoters()))
		case record.GetLeadersOnly():
			if !j.leads(node, number) {
				continue
			}
			free := slices.ContainsFunc(others, func(id uint64) bool { return j.unfit(id) == "" })
			switch {
			case free:
				continue
			case len(others) == 0:
				what = "no other node votes there, and so none can lead"
			default:
				what = fmt.Sprintf("none of the others that vote there (%s) can lead", nameNodes(others))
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
			what = fmt.Sprintf("%s %s wanted, and without node %d there %s %s for them", count(uint64(replication), "replica"), are(uint64(replication)), node, are(uint64(len(stay)+free)), count(uint64(len(stay)+free), "node"))
		}
		blocked[what] = append(blocked[what], number)
		room = room || spareVoters(r, j.answer()) >= 0
	}
	n := j.nodes[node]
	silent := n == nil || n.Err != nil
	if nowhere := j.heldNowhere(); silent && len(nowhere) > 0 && j.members[node].GetReplicas() > 0 && !record.GetLeadersOnly() {
		blocked["no node that answers has a replica, and so there is nothing to copy"] = nowhere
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
	if silent && lacking { // what it has may be what is lacking
		causes, cures = append([]string{fmt.Sprintf("node %d does not answer", node)}, causes...), append([]string{fmt.Sprintf("start node %d", node)}, cures...)
	}
	why = strings.Join(reasons, "; ")
	if len(causes) > 0 {
		why += " (" + strings.Join(causes, ", ") + ")"
	}
	if room || len(cures) == 0 {
		cures = append(cures, "let another node join (kvd start --join)")
	}
	if record.GetState() == kvdv1.NodeState_NODE_STATE_DRAINING {
		cures = append(cures, fmt.Sprintf("undo the drain (kvctl drain %d --undo)", node))
	}
	return why, joinOr(cures)
}

// heldNowhere lists the shards of which no node that answers has a replica.
func (j *judge) heldNowhere() (shards []uint32) {
	count := uint32(0)
	for _, n := range j.s.Nodes {
		if n.Err == nil && n.ReplicasErr != nil {
			return nil // it may have what the others have not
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

// newestReplicas is each group's newest configuration of those that nodes told.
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

// answer lists the nodes that do.
func (j *judge) answer() (nodes []uint64) {
	for id, n := range j.nodes {
		if n.Err == nil {
			nodes = append(nodes, id)
		}
	}
	return nodes
}

// leads tells whether the node leads the shard, by its own word.
func (j *judge) leads(node uint64, number uint32) bool {
	n := j.nodes[node]
	return n != nil && slices.ContainsFunc(n.Replicas, func(r *kvdv1.ShardReplica) bool { return r.GetShard() == number && r.GetLeading() })
}

// leavesWithAll: what the node has is to go, its replicas too.
func leavesWithAll(r *kvdv1.NodeRecord) bool {
	switch r.GetState() {
	case kvdv1.NodeState_NODE_STATE_DRAINING:
		return !r.GetLeadersOnly()
	case kvdv1.NodeState_NODE_STATE_DECOMMISSIONING, kvdv1.NodeState_NODE_STATE_REMOVED:
		return true
	}
	return false
}

// unfit is why a node gets no replica and no leader; "": it may get some.
func (j *judge) unfit(id uint64) string {
	n, r := j.nodes[id], j.members[id].GetNode()
	switch {
	case r.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED:
		return "has left"
	case n == nil || n.Err != nil:
		return "does not answer"
	case leavesWithAll(r):
		return "gives away what it has, too"
	case r.GetState() == kvdv1.NodeState_NODE_STATE_DRAINING:
		return "is drained of its leaders"
	case n.Status.GetReadOnly() && !j.allReadOnly():
		return "has no room on its disk"
	}
	return ""
}

// allReadOnly: then no node is better than another, and things are moved all the same.
func (j *judge) allReadOnly() bool {
	return !slices.ContainsFunc(j.s.Nodes, func(n client.NodeSurvey) bool { return n.Err == nil && !n.Status.GetReadOnly() })
}

// unfitNodes tells of the other nodes which of them get nothing and why, and what would
// change that.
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
			cures = append(cures, fmt.Sprintf("make room on the disk of node %d", id))
		}
	}
	return causes, cures
}
