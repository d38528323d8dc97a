package health

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// replica is the state of a replica as reported by its node.
type said struct {
	node uint64
	*kvdv1.ShardReplica
}

// checkShards checks the meta group and every data shard.
func (j *judge) judgeShards() {
	byShard := map[uint32][]said{}
	last, replication, wanted := uint32(0), uint32(0), uint32(0)
	complete := false // whether any node reported its replicas
	for _, n := range j.s.Nodes {
		last = max(last, n.Status.GetShardCount())
		complete = complete || n.Err == nil && n.ReplicasErr == nil
		replication, wanted = max(replication, n.Status.GetReplication()), max(wanted, n.Status.GetTargetReplication())
		for _, r := range n.Replicas {
			byShard[r.GetShard()] = append(byShard[r.GetShard()], said{n.NodeID, r})
			last = max(last, r.GetShard())
		}
	}
	j.report.Shards = int(last)
	if !complete {
		j.add(Unavailable, NoReplica, nil, "shard state is unknown because no node reported its replicas; resolve the node problems first")
		return
	}
	behind := map[uint64]*lagging{}
	for number := range last + 1 {
		if j.judgeShard(number, byShard[number], replication, behind) && number != 0 {
			j.report.Serving++
		}
	}
	j.tellLagging(behind)
	if wanted > replication && replication > 0 {
		j.add(Info, TooFewVoters, nil, fmt.Sprintf(
			"the active nodes can hold only %d of the configured %d replicas per shard; add nodes with kvd start --join", replication, wanted))
	}
}

// outageImpact returns the severity and effect of a group's outage. Data remains available without
// the meta group.
func lost(number uint32) (level Verdict, means string) {
	if number == 0 {
		return Degraded, "membership, namespaces and tokens cannot be changed"
	}
	return Unavailable, "only stale reads are possible"
}

// checkShard checks one group and reports whether it is serving.
func (j *judge) judgeShard(number uint32, all []said, replication uint32, behind map[uint64]*lagging) bool {
	level, means := lost(number)
	if len(all) == 0 {
		j.addShard(level, NoReplica, number, nil, fmt.Sprintf("no reachable node has a replica; %s; start the unreachable nodes", means))
		return false
	}
	best := slices.MaxFunc(all, func(a, b said) int {
		leads := func(s said) int {
			if s.GetLeading() {
				return 1
			}
			return 0
		}
		return cmp.Or(cmp.Compare(a.GetTerm(), b.GetTerm()), cmp.Compare(leads(a), leads(b)), cmp.Compare(a.GetConfigId(), b.GetConfigId()), cmp.Compare(a.GetApplied(), b.GetApplied()))
	})
	if !best.GetLeading() {
		j.noLeader(number, best, all)
		return false
	}
	heard := []uint64{best.node}
	for _, o := range best.GetFollowers() {
		if o.GetActive() {
			heard = append(heard, o.GetNodeId())
		}
	}
	voters := union(best.GetVoters(), best.GetVotersOutgoing())
	missing := without(voters, heard)
	spare := spareVoters(best.ShardReplica, heard)
	switch {
	case spare < 0:
		j.addShard(level, NoQuorum, number, missing, fmt.Sprintf("the leader (node %d) has lost contact with %s (voters %s) and has no quorum; %s; start %s or check the network to node %d",
			best.node, nameNodes(missing), ranges(voters), means, nameNodes(missing), best.node))
		return false
	case number != 0 && best.GetServedTerm() != best.GetTerm():
		j.addShard(level, NotServing, number, []uint64{best.node}, fmt.Sprintf("node %d was elected leader but is still applying committed entries; check its log if this persists", best.node))
		return false
	case spare == 0 && len(voters) > 1 && len(missing) > 0:
		j.addShard(Degraded, NoSpare, number, missing, fmt.Sprintf("one more failure would lose quorum: the leader (node %d) has lost contact with %s (voters %s); start or decommission %s",
			best.node, nameNodes(missing), ranges(voters), nameNodes(missing)))
	default:
		for _, id := range missing {
			if n := j.nodes[id]; n != nil && n.Err == nil {
				j.addShard(Degraded, ReplicaUnheard, number, []uint64{id}, fmt.Sprintf("the leader (node %d) has lost contact with node %d, which is running; check the network between them and the log of node %d", best.node, id, id))
			}
		}
	}
	if number != 0 {
		j.judgeConfiguration(number, best, replication)
	} else if len(best.GetVotersOutgoing()) > 0 {
		j.move(number, best, fmt.Sprintf("changing voters from %s to %s", ranges(best.GetVotersOutgoing()), ranges(best.GetVoters())))
	}
	j.judgeLag(number, best, all, heard, behind)
	return true
}

func (j *judge) noLeader(number uint32, best said, all []said) {
	level, means := lost(number)
	voters := union(best.GetVoters(), best.GetVotersOutgoing())
	var here []uint64
	for _, r := range all {
		if slices.Contains(voters, r.node) {
			here = append(here, r.node)
		}
	}
	absent := without(voters, here)
	if named := best.GetLeaderNode(); slices.Contains(absent, named) {
		j.addShard(level, NoLeader, number, absent, fmt.Sprintf("the leader according to %s is node %d, which is unreachable; %s; wait for voters %s to elect a new leader, start node %d or check the network",
			nameNodes(nodesOf(all)), named, means, ranges(voters), named))
		return
	}
	if spareVoters(best.ShardReplica, here) < 0 {
		j.addShard(level, NoQuorum, number, absent, fmt.Sprintf("no leader and no quorum (voters %s; reachable: %s); %s; start %s",
			ranges(voters), nameNodes(here), means, nameNodes(absent)))
		return
	}
	j.addShard(level, NoLeader, number, nil, fmt.Sprintf("no leader despite a quorum (voters %s; reachable: %s); %s; retry in a few seconds, then check the network and the node logs",
		ranges(voters), nameNodes(here), means))
}

// checkConfiguration reports under-replication and configuration changes in progress.
func (j *judge) judgeConfiguration(number uint32, best said, replication uint32) {
	voters := len(best.GetVoters())
	switch {
	case len(best.GetVotersOutgoing()) > 0:
		j.move(number, best, fmt.Sprintf("changing voters from %s to %s", ranges(best.GetVotersOutgoing()), ranges(best.GetVoters())))
	case len(best.GetLearners()) > 0:
		what := fmt.Sprintf("adding a replica on %s", nameNodes(best.GetLearners()))
		j.move(number, best, what)
		if voters < int(replication) && j.age(best) > j.limits.MoveTime {
			j.fewVoters(Degraded, number, best, replication)
		}
	case voters < int(replication):
		level := Info // replicas are added gradually after nodes join
		if j.age(best) > j.limits.MoveTime {
			level = Degraded
		}
		j.fewVoters(level, number, best, replication)
	}
}

func (j *judge) fewVoters(level Verdict, number uint32, best said, replication uint32) {
	do := "replicas are being added automatically"
	if level != Info {
		do = fmt.Sprintf("no change for more than %s; run kvctl rebalance --dry-run for details", length(j.limits.MoveTime))
	}
	j.addShard(level, TooFewVoters, number, nil, fmt.Sprintf("under-replicated: voters on %s, expected %s; %s", nameNodes(best.GetVoters()), count(uint64(replication), "voter"), do))
}

func (j *judge) age(best said) time.Duration {
	return time.Duration(best.GetConfigAgeMs()) * time.Millisecond
}

// reportMove records a replica move, which degrades the cluster only if it exceeds the limit.
func (j *judge) move(number uint32, best said, what string) {
	if j.age(best) > j.limits.MoveTime {
		j.addShard(Degraded, MoveStuck, number, nil, fmt.Sprintf("%s has taken more than %s; check that the target nodes are running and have disk space, and see kvctl shards for progress",
			what, length(j.limits.MoveTime)))
		return
	}
	j.addShard(Info, Moving, number, nil, fmt.Sprintf("move in progress: %s", what))
}

// lagging records the shards in which a node is behind and its largest lag.
type lagging struct {
	shards   []uint32
	snapshot []uint32
	worst    uint64
	at       uint32
}

// checkLag records the lag of active voters. Learners are expected to be behind.
func (j *judge) judgeLag(number uint32, best said, all []said, heard []uint64, behind map[uint64]*lagging) {
	of := func(node uint64) *lagging {
		if behind[node] == nil {
			behind[node] = &lagging{}
		}
		return behind[node]
	}
	for _, o := range best.GetFollowers() {
		if o.GetLearner() || !slices.Contains(heard, o.GetNodeId()) {
			continue
		}
		lag := uint64(0)
		if o.GetMatch() > 0 { // otherwise the leader does not know the voter's progress
			lag = minus(best.GetApplied(), o.GetMatch())
		}
		for _, r := range all {
			if r.node == o.GetNodeId() {
				lag = max(lag, minus(best.GetApplied(), r.GetApplied()))
			}
		}
		switch {
		case o.GetSnapshot():
			l := of(o.GetNodeId())
			l.snapshot = append(l.snapshot, number)
		case lag > j.limits.LagEntries:
			l := of(o.GetNodeId())
			l.shards = append(l.shards, number)
			if lag > l.worst {
				l.worst, l.at = lag, number
			}
		}
	}
}

func (j *judge) tellLagging(behind map[uint64]*lagging) {
	var nodes []uint64
	for id := range behind {
		nodes = append(nodes, id)
	}
	slices.Sort(nodes)
	for _, id := range nodes {
		l := behind[id]
		if len(l.shards) > 0 {
			j.add(Degraded, ReplicaBehind, []uint64{id}, fmt.Sprintf("node %d is behind in %s by up to %d log entries (%s; limit %d); check its disk, CPU and network if this persists",
				id, NameShards(l.shards), l.worst, NameShards([]uint32{l.at}), j.limits.LagEntries), l.shards...)
		}
		if len(l.snapshot) > 0 {
			j.add(Degraded, ReplicaBehind, []uint64{id}, fmt.Sprintf("node %d is catching up on %s from a snapshot; wait for it to finish before stopping another node", id, NameShards(l.snapshot)), l.snapshot...)
		}
	}
}

func minus(a, b uint64) uint64 { return a - min(a, b) }

// spareVoters returns how many of the active voters can fail without losing quorum. It is negative
// if there is no quorum. A joint configuration needs a majority of both voter sets.
func spareVoters(r *kvdv1.ShardReplica, heard []uint64) int {
	spare := func(half []uint64) int {
		n := 0
		for _, id := range half {
			if slices.Contains(heard, id) {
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

func nodesOf(all []said) (nodes []uint64) {
	for _, r := range all {
		nodes = append(nodes, r.node)
	}
	return nodes
}
