package health

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// replica is the state of a replica as reported by its node.
type replica struct {
	node uint64
	*kvdv1.ShardReplica
}

// checkShards checks the meta group and every data shard.
func (c *checker) checkShards() {
	byShard := map[uint32][]replica{}
	last := uint32(0)
	replication := uint32(0)
	wanted := uint32(0)
	complete := false // whether any node reported its replicas
	for _, n := range c.cluster.Nodes {
		last = max(last, n.Status.GetShardCount())
		complete = complete || (n.Err == nil && n.ReplicasErr == nil)
		replication = max(replication, n.Status.GetReplication())
		wanted = max(wanted, n.Status.GetTargetReplication())
		for _, r := range n.Replicas {
			byShard[r.GetShard()] = append(byShard[r.GetShard()], replica{n.NodeID, r})
			last = max(last, r.GetShard())
		}
	}
	c.report.Shards = int(last)
	if !complete {
		c.add(Unavailable, NoQuorum, nil,
			"shard state is unknown because no node reported its replicas; resolve the node problems first")
		return
	}
	behind := map[uint64]*nodeLag{}
	for shard := range last + 1 {
		if c.checkDivergence(shard, byShard[shard]) && c.checkShard(shard, byShard[shard], replication, behind) &&
			shard != 0 {
			c.report.Serving++
		}
	}
	c.reportLagging(behind)
	c.checkShardCount()
	if wanted > replication && replication > 0 {
		level := Degraded
		if c.report.Servers == 1 {
			level = Info // a single node is not expected to tolerate failures
		}
		c.add(level, UnderReplicated, nil, fmt.Sprintf(
			"the active servers can hold only %d of the configured %d replicas per shard; add some with kvd start --join",
			replication, wanted))
	}
}

// checkShardCount reports a cluster in which some nodes cannot lead any shard. Only leaders keep
// large replicated values in memory.
func (c *checker) checkShardCount() {
	// A node that is not a member yet may be a cache node.
	servers := 0
	for id, m := range c.members {
		if !c.caches[id] && m.GetNode().GetState() != kvdv1.NodeState_NODE_STATE_REMOVED {
			servers++
		}
	}
	shards := c.report.Shards
	if shards == 0 || shards >= servers {
		return
	}
	c.add(Info, TooFewShards, nil, fmt.Sprintf(
		"the cluster has more servers (%d) than shards (%d), "+
			"so some lead no shard and serve no large replicated values; "+
			"cache namespaces are not affected; "+
			"to use all servers, restore a backup into a new cluster started with --shards %d",
		servers, shards, 4*servers))
}

// outageImpact returns the severity and effect of a group's outage. Data remains available without
// the meta group.
func outageImpact(shard uint32) (level Verdict, impact string) {
	if shard == 0 {
		return Degraded, "membership, namespaces and tokens cannot be changed"
	}
	return Unavailable, "only stale reads are possible"
}

// checkDivergence reports the replicas of a group that were halted because their data differs from
// that of the other replicas. It returns false if the remaining replicas are not a quorum. The
// caller then skips the group's other checks, whose results would be misleading.
func (c *checker) checkDivergence(shard uint32, all []replica) bool {
	var halted, voters []uint64
	for _, r := range all {
		if r.GetDivergence() != "" {
			halted = append(halted, r.node)
			voters = r.GetVoters()
		}
	}
	if len(halted) == 0 {
		return true
	}
	level := Degraded
	quorum := len(without(voters, halted)) > len(voters)/2
	if !quorum {
		level, _ = outageImpact(shard)
	}
	c.addShard(level, Diverged, shard, halted, fmt.Sprintf(
		"replicas hold different data and are halted on %s; "+
			"choose the copy to keep as described in docs/reference/integrity.md",
		formatNodes(halted)))
	return quorum
}

// checkShard checks one group and reports whether it is serving.
func (c *checker) checkShard(shard uint32, all []replica, replication uint32, behind map[uint64]*nodeLag) bool {
	level, impact := outageImpact(shard)
	if len(all) == 0 {
		c.addShard(level, NoQuorum, shard, nil,
			fmt.Sprintf("no reachable node has a replica; %s; start the unreachable nodes", impact))
		return false
	}
	best := slices.MaxFunc(all, func(a, b replica) int {
		leads := func(s replica) int {
			if s.GetLeading() {
				return 1
			}
			return 0
		}
		return cmp.Or(cmp.Compare(a.GetTerm(), b.GetTerm()), cmp.Compare(leads(a), leads(b)),
			cmp.Compare(a.GetConfigId(), b.GetConfigId()), cmp.Compare(a.GetApplied(), b.GetApplied()))
	})
	if !best.GetLeading() {
		c.reportNoLeader(shard, best, all)
		return false
	}
	active := []uint64{best.node}
	for _, o := range best.GetFollowers() {
		if o.GetActive() {
			active = append(active, o.GetNodeId())
		}
	}
	voters := union(best.GetVoters(), best.GetVotersOutgoing())
	missing := without(voters, active)
	spare := spareVoters(best.ShardReplica, active)
	switch {
	case spare < 0:
		remedy := fmt.Sprintf("check the network to node %d", best.node)
		if down := c.stopped(missing); len(down) > 0 {
			remedy = fmt.Sprintf("start %s or %s", formatNodes(down), remedy)
		}
		c.addShard(level, NoQuorum, shard, missing,
			fmt.Sprintf("the leader (node %d) has lost contact with %s (voters %s) and has no quorum; %s; %s",
				best.node, formatNodes(missing), ranges(voters), impact, remedy))
		return false
	case shard != 0 && best.GetServedTerm() != best.GetTerm():
		c.addShard(level, NoLeader, shard, []uint64{best.node}, fmt.Sprintf(
			"node %d was elected leader but is still applying committed entries; check its log if this persists", best.node))
		return false
	case spare == 0 && len(voters) > 1 && len(missing) > 0:
		remedy := fmt.Sprintf("start %[1]s, or add a server and decommission %[1]s", formatNodes(missing))
		if len(missing) == 1 && c.members[missing[0]].GetNode().GetReplacedBy() != 0 {
			remedy = "wait for the rebuild of " + formatNodes(missing)
		}
		c.addShard(Degraded, QuorumAtRisk, shard, missing,
			fmt.Sprintf("one more failure would lose quorum: the leader (node %d) has lost contact with %s (voters %s); %s",
				best.node, formatNodes(missing), ranges(voters), remedy))
	default:
		for _, id := range missing {
			if n := c.nodes[id]; n != nil && n.Err == nil {
				c.addShard(Degraded, NodeDisconnected, shard, []uint64{id}, fmt.Sprintf("the leader (node %d) has lost contact "+
					"with node %d, which is running; check the network between them and the log of node %d", best.node, id, id))
			}
		}
	}
	c.checkConfiguration(shard, best)
	c.checkVoters(shard, best, all, replication)
	c.checkLag(shard, best, all, active, behind)
	return true
}

func (c *checker) reportNoLeader(shard uint32, best replica, all []replica) {
	level, impact := outageImpact(shard)
	voters := union(best.GetVoters(), best.GetVotersOutgoing())
	var reachable []uint64
	for _, r := range all {
		if slices.Contains(voters, r.node) {
			reachable = append(reachable, r.node)
		}
	}
	absent := without(voters, reachable)
	quorum := spareVoters(best.ShardReplica, reachable) >= 0
	certain := slices.DeleteFunc(slices.Clone(reachable), func(id uint64) bool {
		return slices.Contains(c.status(id).GetShardsInDoubt(), shard)
	})
	if quorum && len(absent) > 0 && spareVoters(best.ShardReplica, certain) < 0 {
		inDoubt := without(reachable, certain)
		remedy := "see docs/reference/integrity.md"
		if down := c.stopped(absent); len(down) > 0 {
			remedy = fmt.Sprintf("start %s, or %s if the data is lost", formatNodes(down), remedy)
		}
		c.addShard(level, LogInDoubt, shard, inDoubt, fmt.Sprintf(
			"no leader, because %s could not read the last write to the log and must hear from %s before voting; %s; %s",
			formatNodes(inDoubt), formatNodes(absent), impact, remedy))
		return
	}
	if named := best.GetLeaderNode(); slices.Contains(absent, named) && !c.lost(named) {
		c.addShard(level, NoLeader, shard, absent, fmt.Sprintf("the leader according to %s is node %d, "+
			"which is unreachable; %s; wait for voters %s to elect a new leader, start node %d or check the network",
			formatNodes(nodesOf(all)), named, impact, ranges(voters), named))
		return
	}
	if !quorum {
		intact := slices.DeleteFunc(slices.Clone(absent), c.lost)
		var remedy string
		switch down := c.stopped(absent); {
		case len(down) > 0:
			remedy = fmt.Sprintf("start %s, or see kvd recover if the data is lost", formatNodes(down))
		case spareVoters(best.ShardReplica, union(reachable, intact)) >= 0:
			remedy = fmt.Sprintf("wait for %s to load the shard, and check the node logs if this persists", formatNodes(intact))
		default:
			remedy = fmt.Sprintf("the data of %s is damaged or gone; see kvd recover", formatNodes(without(absent, intact)))
		}
		c.addShard(level, NoQuorum, shard, absent, fmt.Sprintf("no leader and no quorum (voters %s; reachable: %s); %s; %s",
			ranges(voters), formatNodes(reachable), impact, remedy))
		return
	}
	c.addShard(level, NoLeader, shard, nil, fmt.Sprintf("no leader despite a quorum (voters %s; "+
		"reachable: %s); %s; retry in a few seconds, then check the network and the node logs",
		ranges(voters), formatNodes(reachable), impact))
}

// status returns a node's status, or nil if it did not respond.
func (c *checker) status(node uint64) *kvdv1.StatusResponse {
	if n := c.nodes[node]; n != nil && n.Err == nil {
		return n.Status
	}
	return nil
}

// stopped returns those of the nodes that it would help to start.
func (c *checker) stopped(nodes []uint64) []uint64 {
	return slices.DeleteFunc(slices.Clone(nodes), func(id uint64) bool { return c.status(id) != nil || c.lost(id) })
}

// lost reports whether a member's data is damaged or gone: the member has been replaced, or the node
// at its address is damaged or has another ID. A node that was emptied or has set its data aside has
// no ID until it joins again.
func (c *checker) lost(node uint64) bool {
	if c.members[node].GetNode().GetReplacedBy() != 0 {
		return true
	}
	for _, observer := range c.cluster.Nodes {
		for _, m := range observer.Status.GetMembers() {
			if m.GetNodeId() == node {
				return slices.ContainsFunc(c.cluster.Nodes, func(n admin.NodeReport) bool {
					st := n.Status
					return st != nil && st.GetAddress() == m.GetAddress() && (st.GetDamage() != "" || st.GetNodeId() != node)
				})
			}
		}
	}
	return false
}

// checkConfiguration reports configuration changes in progress.
func (c *checker) checkConfiguration(shard uint32, best replica) {
	switch {
	case len(best.GetVotersOutgoing()) > 0:
		c.reportMove(shard, best,
			fmt.Sprintf("changing voters from %s to %s", ranges(best.GetVotersOutgoing()), ranges(best.GetVoters())))
	case shard != 0 && len(best.GetLearners()) > 0:
		what := fmt.Sprintf("adding a replica on %s", formatNodes(best.GetLearners()))
		c.reportMove(shard, best, what)
	}
}

// maxMetaVoters is the largest number of voters that the meta group grows to.
const maxMetaVoters = 5

// smallestVoterSet returns the voters that determine how many failures a group tolerates. A joint
// configuration needs a quorum of both its sets. A follower that has yet to apply the leader's
// configuration needs a quorum of its own to replace that leader.
func smallestVoterSet(leader replica, all []replica) []uint64 {
	smallest := leader.GetVoters()
	for _, r := range all {
		if r.node != leader.node && !slices.Contains(leader.GetVoters(), r.node) {
			continue
		}
		for _, voters := range [][]uint64{r.GetVoters(), r.GetVotersOutgoing()} {
			if len(voters) > 0 && len(voters) < len(smallest) {
				smallest = voters
			}
		}
	}
	return smallest
}

// checkVoters reports a group that tolerates fewer failures than it should.
func (c *checker) checkVoters(shard uint32, best replica, all []replica, replication uint32) {
	if shard == 0 {
		replication = min(replication, maxMetaVoters)
	}
	voters := smallestVoterSet(best, all)
	if len(voters) >= int(replication) {
		return
	}
	remedy := "replicas are being added automatically"
	if c.age(best) > c.limits.MoveTime {
		remedy = fmt.Sprintf("no change for more than %s; run kvctl cluster rebalance --dry-run for details",
			formatDuration(c.limits.MoveTime))
	}
	c.addShard(Degraded, UnderReplicated, shard, nil, fmt.Sprintf("under-replicated: voters on %s, expected %s; %s",
		formatNodes(voters), count(uint64(replication), "voter"), remedy))
}

func (c *checker) age(best replica) time.Duration {
	return time.Duration(best.GetConfigAgeMs()) * time.Millisecond
}

// reportMove records a replica move, which degrades the cluster only if it takes longer than
// Limits.MoveTime.
func (c *checker) reportMove(shard uint32, best replica, what string) {
	if c.age(best) > c.limits.MoveTime {
		c.addShard(Degraded, Moving, shard, nil, fmt.Sprintf("%s has taken more than %s; "+
			"check that the target nodes are running and have disk space, and see kvctl cluster shards for progress",
			what, formatDuration(c.limits.MoveTime)))
		return
	}
	c.addShard(Info, Moving, shard, nil, fmt.Sprintf("move in progress: %s", what))
}

// nodeLag records the shards in which one node's replicas are behind their leaders, and the largest
// such lag.
type nodeLag struct {
	shards   []uint32
	snapshot []uint32
	repeated []uint32 // one snapshot has not been enough
	worst    uint64
	at       uint32
}

// checkLag records the lag of active voters. Learners are expected to be behind, as long as
// they can catch up.
func (c *checker) checkLag(shard uint32, best replica, all []replica, active []uint64, behind map[uint64]*nodeLag) {
	of := func(node uint64) *nodeLag {
		if behind[node] == nil {
			behind[node] = &nodeLag{}
		}
		return behind[node]
	}
	for _, o := range best.GetFollowers() {
		if o.GetSnapshotRepeated() && o.GetActive() {
			l := of(o.GetNodeId())
			l.repeated = append(l.repeated, shard)
			continue
		}
		if o.GetLearner() || !slices.Contains(active, o.GetNodeId()) {
			continue
		}
		lag := uint64(0)
		if o.GetMatch() > 0 { // a match index of 0 means that the voter's progress is unknown
			lag = minus(best.GetApplied(), o.GetMatch())
		}
		for _, r := range all {
			if r.node == o.GetNodeId() {
				lag = max(lag, minus(best.GetApplied(), r.GetApplied()))
			}
		}
		switch {
		case o.GetSnapshot() && shard != 0 && c.status(o.GetNodeId()).GetNoRoomReason() != "":
			// Waiting would not help. checkRoom reports the cause.
		case o.GetSnapshot():
			l := of(o.GetNodeId())
			l.snapshot = append(l.snapshot, shard)
		case lag > c.limits.LagEntries:
			l := of(o.GetNodeId())
			l.shards = append(l.shards, shard)
			if lag > l.worst {
				l.worst, l.at = lag, shard
			}
		}
	}
}

func (c *checker) reportLagging(behind map[uint64]*nodeLag) {
	for _, id := range slices.Sorted(maps.Keys(behind)) {
		l := behind[id]
		if len(l.shards) > 0 {
			c.add(Degraded, ReplicaLagging, []uint64{id}, fmt.Sprintf(
				"node %d is behind in %s by up to %d log entries (%s; limit %d); check its disk, CPU and network if this persists",
				id, FormatShards(l.shards), l.worst, FormatShards([]uint32{l.at}), c.limits.LagEntries), l.shards...)
		}
		if len(l.repeated) > 0 {
			c.add(Degraded, ReplicaLagging, []uint64{id}, fmt.Sprintf("node %d cannot catch up on %s, because more is "+
				"written during a snapshot than the leader can keep in its log; raise --snapshot-rate, pause the writers, "+
				"or free space if the leader's disk is low", id, FormatShards(l.repeated)), l.repeated...)
		}
		if len(l.snapshot) > 0 {
			c.add(Degraded, ReplicaLagging, []uint64{id}, fmt.Sprintf("node %d is catching up on %s from a snapshot; "+
				"wait for it to finish before stopping another node", id, FormatShards(l.snapshot)), l.snapshot...)
		}
	}
}

func minus(a, b uint64) uint64 { return a - min(a, b) }

// spareVoters returns how many of the active voters can fail without losing quorum. It is negative
// if there is no quorum. A joint configuration needs a majority of both voter sets.
func spareVoters(r *kvdv1.ShardReplica, active []uint64) int {
	spare := func(half []uint64) int {
		n := 0
		for _, id := range half {
			if slices.Contains(active, id) {
				n++
			}
		}
		return n - (len(half)/2 + 1)
	}
	least := spare(r.GetVoters())
	if len(r.GetVotersOutgoing()) > 0 {
		least = min(least, spare(r.GetVotersOutgoing()))
	}
	return least
}

func union(a, b []uint64) []uint64 {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(a, b))))
}

func without(all, some []uint64) []uint64 {
	return slices.DeleteFunc(slices.Clone(all), func(id uint64) bool { return slices.Contains(some, id) })
}

func nodesOf(all []replica) (nodes []uint64) {
	for _, r := range all {
		nodes = append(nodes, r.node)
	}
	return nodes
}
