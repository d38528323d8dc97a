package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
)

// checkNodes counts the nodes and checks each one individually.
func (j *judge) judgeNodes() {
	for _, n := range j.s.Nodes {
		if n.Err == nil {
			j.report.Answering++
		}
		if n.Gossip != nil {
			j.report.Gossiping++
		}
	}
	if j.report.Answering == 0 {
		none := fmt.Sprintf("none of the %d addresses is reachable", len(j.s.Nodes))
		if len(j.s.Nodes) == 1 {
			none = "the only known address is unreachable"
		}
		j.add(Unavailable, NoNodeAnswers, nil, none+"; check that the nodes are running and that --endpoints is correct")
	}
	for _, n := range j.s.Nodes {
		switch {
		case n.NodeID == 0 && n.Err != nil && j.report.Answering > 0:
			j.add(Info, EndpointUnknown, nil, fmt.Sprintf(
				"endpoint %s is unreachable (%v) and matches no known node; correct --endpoints", n.Address, n.Err))
			continue
		case n.Err != nil:
			j.silent(n)
		default:
			j.answering(n)
		}
		j.report.Nodes++
	}
	for _, m := range j.s.Members {
		r := m.GetNode()
		if j.nodes[r.GetNodeId()] == nil && r.GetState() != kvdv1.NodeState_NODE_STATE_REMOVED {
			j.report.Nodes++
			j.add(Degraded, NodeSilent, []uint64{r.GetNodeId()}, fmt.Sprintf(
				"node %d is a member, but no reachable node knows its address; start it and check that it can reach its peers", r.GetNodeId()))
		}
	}
}

// checkUnreachable reports a node that did not respond.
func (j *judge) silent(n client.NodeSurvey) {
	m := j.members[n.NodeID]
	level, do := Degraded, "start it or check the network"
	// Stopping a fully drained node does not degrade the cluster.
	state := m.GetNode().GetState()
	if m != nil && m.GetReplicas() == 0 && m.GetLeaders() == 0 && !m.GetNode().GetLeadersOnly() &&
		(state == kvdv1.NodeState_NODE_STATE_DRAINING || state == kvdv1.NodeState_NODE_STATE_DECOMMISSIONING) {
		level, do = Info, fmt.Sprintf("it is drained, so no data is affected; restart it and run kvctl drain %d --undo, or remove it with kvctl decommission %d", n.NodeID, n.NodeID)
	}
	who := fmt.Sprintf("node %d at %s", n.NodeID, n.Address)
	if n.NodeID == 0 {
		who = "the node at " + n.Address
	}
	text := fmt.Sprintf("%s is unreachable (%s)%s; %s", who, shortError(n), j.heardOtherwise(n.NodeID, m), do)
	var nodes []uint64
	if n.NodeID != 0 {
		nodes = []uint64{n.NodeID}
	}
	j.add(level, NodeSilent, nodes, text)
	// Lost nodes are removed by decommissioning, so report a blocked or overdue drain here too.
	if level != Info && (state == kvdv1.NodeState_NODE_STATE_DRAINING || state == kvdv1.NodeState_NODE_STATE_DECOMMISSIONING) {
		if why, _ := j.stuck(n.NodeID); why != "" || j.overdue(m) {
			j.lifecycle(n.NodeID)
		}
	}
}

// overdue reports whether m has been draining for longer than the limit.
func (j *judge) overdue(m *kvdv1.MemberStatus) bool {
	r := m.GetNode()
	if r.GetSinceUnixMs() == 0 || r.GetLeadersOnly() && m.GetLeaders() == 0 {
		return false
	}
	return j.s.At.Sub(time.UnixMilli(r.GetSinceUnixMs())) > j.limits.MoveTime
}

// peerView describes how the rest of the cluster sees a node that the observer cannot reach.
func (j *judge) heardOtherwise(node uint64, m *kvdv1.MemberStatus) (text string) {
	switch {
	case m == nil:
	case m.GetLive():
		text = "; it is still connected to the meta group leader"
		if m.LastSeenAgoMs != nil {
			text += ", last message " + length(time.Duration(m.GetLastSeenAgoMs())*time.Millisecond) + " ago"
		}
	default:
		text = "; it is also disconnected from the meta group leader"
	}
	if h, ok := j.hints[node]; ok && h.Observer != node {
		text += fmt.Sprintf("; gossip on node %d reports: %s", h.Observer, j.sayHint(h))
	}
	return text
}

func (j *judge) sayHint(h Hint) string {
	text := h.Word()
	if !h.Since.IsZero() {
		text += " for " + length(j.s.At.Sub(h.Since))
	}
	if !h.Heard.IsZero() {
		text += ", last seen at " + clockTime(h.Heard.UnixMilli())
	}
	return text
}

// shortError returns the node's error without the address prefix, which the caller already prints.
func shortError(n client.NodeSurvey) string {
	text := strings.TrimPrefix(n.Err.Error(), "node at "+n.Address)
	return strings.TrimSpace(strings.TrimPrefix(strings.TrimSpace(text), ":"))
}

// checkReachable checks a node that responded to the status request.
func (j *judge) answering(n client.NodeSurvey) {
	who := fmt.Sprintf("node %d at %s", n.NodeID, n.Address)
	id := []uint64{n.NodeID}
	st := n.Status
	if n.NodeID == 0 {
		who, id = "the node at "+n.Address, nil
	}
	state := j.members[n.NodeID].GetNode().GetState()
	switch {
	case n.ReplicasErr != nil && (n.NodeID == 0 || n.Starting && state == kvdv1.NodeState_NODE_STATE_JOINING):
		j.add(Info, NodeJoining, id, fmt.Sprintf("%s is running but has not joined yet; check its log if this persists", who))
		return
	case n.Starting || n.ReplicasErr == nil && st.GetShardCount() == 0 && len(st.GetShards()) == 0:
		up := j.s.At.Sub(time.UnixMilli(st.GetStartedUnixMs()))
		j.add(Degraded, NodeStarting, id, fmt.Sprintf(
			"%s started %s ago and is not serving yet; wait for it to load its data, and check its log if this persists", who, length(up)))
	case n.ReplicasErr != nil:
		j.add(Degraded, NodeMute, id, fmt.Sprintf(
			"%s is reachable but failed to report its replicas (%v); check its load and log, or raise --connect-timeout", who, n.ReplicasErr))
	}
	if st.GetReadOnly() {
		j.readOnly(n, who)
	}
	if n.NoGossip && n.ReplicasErr == nil && j.gossips() {
		j.add(Info, GossipMissing, id, fmt.Sprintf(
			"%s has gossip disabled, unlike other nodes; start it with --gossip-listen and the same --gossip-key-file", who))
	}
	j.lifecycle(n.NodeID)
	if m := j.members[n.NodeID]; m != nil && !m.GetLive() {
		j.add(Degraded, NodeUnheard, id, fmt.Sprintf(
			"%s is reachable but not connected to the meta group leader; check the network and its advertised address", who))
	}
	if h, ok := j.hints[n.NodeID]; ok && (h.State == kvdv1.LivenessState_LIVENESS_STATE_SUSPECT || h.State == kvdv1.LivenessState_LIVENESS_STATE_DEAD) {
		j.add(Info, GossipDoubts, id, fmt.Sprintf(
			"%s is reachable, but gossip on node %d reports: %s; if this persists, allow UDP and TCP to its --gossip-listen address and check its --gossip-key-file", who, h.Observer, j.sayHint(h)))
	} else if what := j.gossipAlone(n); what != "" {
		j.add(Info, GossipUnheard, id, fmt.Sprintf(
			"%s is reachable, but for more than %s it has %s; allow UDP and TCP to its --gossip-listen address and use the same --gossip-key-file on all nodes", who, length(gossipSettles), what))
	}
}

// gossipGracePeriod is how long nodes may take to discover each other through gossip.
const gossipSettles = time.Minute

// gossipIsolation describes in which direction gossip between n and its peers fails, or returns ""
// if it works. It ignores nodes that started within the grace period.
func (j *judge) gossipAlone(n client.NodeSurvey) string {
	settled := func(n client.NodeSurvey) bool {
		return n.Err == nil && n.NodeID != 0 && n.Gossip != nil && j.s.At.Sub(time.UnixMilli(n.Status.GetStartedUnixMs())) > gossipSettles
	}
	if !settled(n) {
		return ""
	}
	var others, heard, hears bool
	for _, o := range j.s.Nodes {
		if o.NodeID != n.NodeID && settled(o) {
			others = true
			heard = heard || j.hearsByGossip(o, n.NodeID)
			hears = hears || j.hearsByGossip(n, o.NodeID)
		}
	}
	switch {
	case !others || heard && hears:
		return ""
	case heard:
		return "received no gossip from its peers"
	case hears:
		return "delivered no gossip to its peers"
	}
	return "exchanged no gossip with its peers"
}

// seesByGossip reports whether the observer had gossip contact with node within the grace period.
func (j *judge) hearsByGossip(by client.NodeSurvey, node uint64) bool {
	return slices.ContainsFunc(by.Gossip.GetNodes(), func(l *kvdv1.NodeLiveness) bool {
		switch l.GetState() {
		case kvdv1.LivenessState_LIVENESS_STATE_UNSPECIFIED:
			return false
		case kvdv1.LivenessState_LIVENESS_STATE_DEAD, kvdv1.LivenessState_LIVENESS_STATE_LEFT:
			return l.GetNodeId() == node && j.s.At.Sub(time.UnixMilli(l.GetSinceUnixMs())) <= gossipSettles
		}
		return l.GetNodeId() == node
	})
}

// anyGossip reports whether any node has gossip enabled.
func (j *judge) gossips() bool {
	return slices.ContainsFunc(j.s.Nodes, func(n client.NodeSurvey) bool { return n.Gossip != nil })
}

// checkReadOnly reports a node that rejects writes. Only the shards that it leads are unavailable.
func (j *judge) readOnly(n client.NodeSurvey, who string) {
	var leads []uint32
	for _, r := range n.Replicas {
		if r.GetLeading() && r.GetShard() != 0 {
			leads = append(leads, r.GetShard())
		}
	}
	why := cmp.Or(n.Status.GetReadOnlyReason(), "low disk space; writes resume automatically once space is freed")
	if len(leads) == 0 {
		j.add(Degraded, ReadOnly, []uint64{n.NodeID}, fmt.Sprintf("%s is read-only but leads no shards: %s", who, why))
		return
	}
	j.add(Unavailable, ReadOnly, []uint64{n.NodeID}, fmt.Sprintf("%s is rejecting writes to %s: %s", who, NameShards(leads), why), leads...)
}

// lifecycle reports a node that is joining, draining or decommissioning.
func (j *judge) lifecycle(node uint64) {
	m := j.members[node]
	r := m.GetNode()
	var code Code
	var state string
	switch r.GetState() {
	case kvdv1.NodeState_NODE_STATE_JOINING:
		code, state = NodeJoining, "joining"
	case kvdv1.NodeState_NODE_STATE_DECOMMISSIONING:
		code, state = NodeLeaving, "decommissioning"
	case kvdv1.NodeState_NODE_STATE_DRAINING:
		if m.GetLeaders() == 0 && (r.GetLeadersOnly() || m.GetReplicas() == 0) {
			j.checkDrained(node)
			return
		}
		code, state = NodeDraining, "draining"
	default:
		return
	}
	text := fmt.Sprintf("node %d is %s", node, state)
	var age time.Duration
	if ms := r.GetSinceUnixMs(); ms != 0 {
		age = j.s.At.Sub(time.UnixMilli(ms))
		text = fmt.Sprintf("node %d has been %s for %s", node, state, length(age))
	}
	level, remedy := Degraded, "check its log and that it can reach its peers"
	var blocker, fix string
	if code != NodeJoining {
		text += " and still has " + count(uint64(m.GetReplicas()), "replica") + ", " + count(uint64(m.GetLeaders()), "leader")
		remedy = "run kvctl rebalance --dry-run for details"
		blocker, fix = j.stuck(node)
	}
	switch {
	case blocker != "":
		text += "; it is blocked on " + blocker
		remedy = fix
	case age > j.limits.MoveTime:
		text += fmt.Sprintf(" (expected to finish within %s)", length(j.limits.MoveTime))
	default:
		level, remedy = Info, "wait for it to finish"
	}
	j.add(level, code, []uint64{node}, text+"; "+remedy)
}

// checkDrained reports a drained node and whether it is safe to stop.
func (j *judge) checkDrained(node uint64) {
	level, text := Degraded, ""
	switch lost, catchingUp := LostWithout(j.s, node); {
	case len(lost) > 0:
		text = "but not safe to stop: " + NameShards(lost) + " would lose quorum; start the other voters and undo the drain of any that have restarted"
	case len(catchingUp) > 0:
		text = "but not safe to stop until other voters of " + NameShards(catchingUp) + " have received a snapshot"
	default:
		level, text = Info, fmt.Sprintf("and it is safe to stop; run kvctl drain %d --undo to return it to service", node)
	}
	j.add(level, NodeDraining, []uint64{node}, fmt.Sprintf("node %d is drained %s", node, text))
}

// QuorumWithout returns the groups that would have no quorum if node stopped now. It assumes that
// nodes in a leaders-only drain stop too, since each may have been declared safe to stop, and that
// unreachable nodes are down. Groups that would regain a quorum once a pending snapshot is
// installed are returned in catchingUp instead of lost.
func LostWithout(s client.Survey, node uint64) (lost, soon []uint32) {
	stops := map[uint64]bool{node: true}
	for _, m := range s.Members {
		if r := m.GetNode(); r.GetState() == kvdv1.NodeState_NODE_STATE_DRAINING && r.GetLeadersOnly() {
			stops[r.GetNodeId()] = true
		}
	}
	answer := map[uint32]map[uint64]*kvdv1.ShardReplica{} // by shard and node
	leading := map[uint32]*kvdv1.ShardReplica{}
	for _, n := range s.Nodes {
		for _, r := range n.Replicas {
			number := r.GetShard()
			if answer[number] == nil {
				answer[number] = map[uint64]*kvdv1.ShardReplica{}
			}
			answer[number][n.NodeID] = r
			if r.GetLeading() && r.GetTerm() >= leading[number].GetTerm() {
				leading[number] = r
			}
		}
	}
	for number, newest := range newestReplicas(s) {
		short, waits := false, false
		for _, voters := range [][]uint64{newest.GetVoters(), newest.GetVotersOutgoing()} {
			if !slices.Contains(voters, node) {
				continue
			}
			left, behind := 0, 0
			for _, id := range voters {
				switch r := answer[number][id]; {
				case stops[id] || r == nil:
				case needsSnapshot(leading[number], id, r):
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
			lost = append(lost, number)
		case waits:
			soon = append(soon, number)
		}
	}
	slices.Sort(lost)
	slices.Sort(soon)
	return lost, soon
}

// needsSnapshot reports whether replica r is too far behind to catch up from the leader's log. It
// also compares log indexes, because a new leader does not yet know its followers' progress.
func needsSnapshot(leader *kvdv1.ShardReplica, node uint64, r *kvdv1.ShardReplica) bool {
	return r.GetLastIndex()+1 < leader.GetFirstIndex() || slices.ContainsFunc(leader.GetFollowers(), func(o *kvdv1.ReplicaProgress) bool {
		return o.GetNodeId() == node && o.GetSnapshot()
	})
}

// checkMembers reports an unavailable member list and unsatisfied placement constraints.
func (j *judge) judgeMembers() {
	if j.s.MembersErr != nil {
		j.add(Degraded, MembersUnknown, nil, fmt.Sprintf(
			"failed to list members (%v); check that a majority of the meta group's voters are running and connected", j.s.MembersErr))
	}
	for _, p := range j.s.Placement {
		j.add(Info, Placement, nil, p)
	}
}

// checkUniformity reports nodes that differ in version or transports.
func (j *judge) judgeSameness() {
	versions, transports := map[string][]uint64{}, map[string][]uint64{}
	var served []string
	var lastStart time.Time
	for _, n := range j.s.Nodes {
		if n.Err != nil {
			continue
		}
		versions[n.Status.GetVersion()] = append(versions[n.Status.GetVersion()], n.NodeID)
		if at := time.UnixMilli(n.Status.GetStartedUnixMs()); at.After(lastStart) {
			lastStart = at
		}
		if n.ReplicasErr == nil {
			served = append(served, n.Status.GetTransports()...)
		}
	}
	if len(versions) > 1 {
		level := Info
		ago := j.s.At.Sub(lastStart)
		if ago > j.limits.MoveTime {
			level = Degraded
		}
		j.add(level, Versions, nil, fmt.Sprintf("nodes run different versions (%s) and the last restart was %s ago; finish the rolling upgrade", byWhom(versions), length(ago)))
	}
	slices.Sort(served)
	for _, t := range slices.Compact(served) {
		for _, n := range j.s.Nodes {
			if n.Err == nil && n.ReplicasErr == nil && !slices.Contains(n.Status.GetTransports(), t) {
				transports[t] = append(transports[t], n.NodeID)
			}
		}
	}
	if len(transports) > 0 {
		j.add(Info, Transports, nil, fmt.Sprintf("some nodes do not serve every transport (missing: %s), so clients fall back to slower ones; run kvctl doctor on those hosts", byWhom(transports)))
	}
}

// formatGroups formats a map from values to nodes, such as "1.0 on nodes 1, 2; 1.1 on node 3".
func byWhom(groups map[string][]uint64) string {
	var words []string
	for what, nodes := range groups {
		words = append(words, fmt.Sprintf("%s on %s", cmp.Or(what, "unknown"), nameNodes(nodes)))
	}
	slices.Sort(words)
	return strings.Join(words, "; ")
}
