package health

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// checkNodes counts the nodes and checks each one individually.
func (c *checker) checkNodes() {
	for _, n := range c.cluster.Nodes {
		if n.Err == nil {
			c.report.Reachable++
		}
		if n.Gossip != nil {
			c.report.Gossiping++
		}
	}
	if c.report.Reachable == 0 {
		none := fmt.Sprintf("none of the %d addresses is reachable", len(c.cluster.Nodes))
		if len(c.cluster.Nodes) == 1 {
			none = "the only known address is unreachable"
		}
		c.add(Unavailable, ClusterUnreachable, nil, none+"; check that the nodes are running and that --endpoints is correct")
	}
	var away []uint64
	for _, n := range c.cluster.Nodes {
		switch {
		case n.NodeID == 0 && n.Err != nil && c.report.Reachable > 0:
			c.add(Info, EndpointUnknown, nil, fmt.Sprintf(
				"endpoint %s is unreachable (%s) and matches no known node; "+
					"start it if it has yet to join, or correct --endpoints",
				n.Address, core.Cause(n.Err)))
			continue
		case c.isAway(n):
			away = append(away, n.NodeID)
		case n.Err != nil:
			c.checkUnreachable(n)
		default:
			c.checkReachable(n)
		}
		c.countNode(n.NodeID)
	}
	if len(away) > 0 {
		c.add(Info, CacheNodeAway, away, fmt.Sprintf(
			"cache %s: not serving; other nodes fetch any cached files again, and the cluster forgets a silent cache "+
				"node after a minute; no action is needed", formatNodes(away)))
	}
	for _, m := range c.cluster.Members {
		r := m.GetNode()
		switch {
		case r.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED:
		case r.GetReplacedBy() != 0:
			c.add(Degraded, NodeDamaged, []uint64{r.GetNodeId()}, fmt.Sprintf(
				"node %d is being rebuilt as node %d (%s), with %s left to copy; keep the other nodes running until it finishes",
				r.GetNodeId(), r.GetReplacedBy(), r.GetDamage(), count(uint64(m.GetReplicas()), "replica")))
		case c.nodes[r.GetNodeId()] == nil && !c.caches[r.GetNodeId()]:
			c.countNode(r.GetNodeId())
			c.add(Degraded, NodeUnreachable, []uint64{r.GetNodeId()}, fmt.Sprintf(
				"node %d is a member, but no reachable node knows its address; start it and check that it can reach its peers",
				r.GetNodeId()))
		}
	}
}

func (c *checker) countNode(id uint64) {
	c.report.Nodes++
	if !c.caches[id] {
		c.report.Servers++
	}
}

// isAway reports whether n is a cache node that is coming or going. One that only this host cannot
// reach is a problem, because it stays a member.
func (c *checker) isAway(n admin.NodeReport) bool {
	const silentMs = 2000 // two missed heartbeats
	m := c.members[n.NodeID]
	heard := m.GetLive() && m.GetLastSeenAgoMs() < silentMs
	answered := n.Err == nil || errors.Is(n.Err, kvd.ErrUnauthenticated) // as a node with another root token does
	return c.caches[n.NodeID] && (n.Starting || (!answered && !heard))
}

// checkUnreachable reports a node that did not respond.
func (c *checker) checkUnreachable(n admin.NodeReport) {
	m := c.members[n.NodeID]
	subject := fmt.Sprintf("node %d at %s", n.NodeID, n.Address)
	nodes := []uint64{n.NodeID}
	if n.NodeID == 0 {
		subject, nodes = "the node at "+n.Address, nil
	}
	if errors.Is(n.Err, kvd.ErrReadOnly) {
		c.add(Degraded, DiskSpace, nodes, fmt.Sprintf("%s has stopped: %s", subject, core.Cause(n.Err)))
		return
	}
	level, remedy := Degraded, "start it or check the network"
	switch {
	case errors.Is(n.Err, kvd.ErrNodeCertificate):
		remedy = "the node itself is running" // the cause says what to do about its certificate
	case errors.Is(n.Err, kvd.ErrDenied):
		remedy = "check that its TLS settings and root token match those of the other nodes"
	case m.GetLive():
		remedy = "check the network from this host, and whether the node is paused or short of CPU"
	}
	// Stopping a fully drained node does not degrade the cluster.
	state := m.GetNode().GetState()
	draining := state == kvdv1.NodeState_NODE_STATE_DRAINING || state == kvdv1.NodeState_NODE_STATE_DECOMMISSIONING
	if draining && isEmpty(m) && m.GetLeaders() == 0 && !m.GetNode().GetLeadersOnly() {
		level = Info
		remedy = fmt.Sprintf("it is drained, so no data is affected; restart it and run kvctl drain %d --undo, "+
			"or remove it with kvctl decommission %d", n.NodeID, n.NodeID)
	}
	text := fmt.Sprintf("%s is unreachable (%s)%s; %s",
		subject, core.Cause(n.Err), c.peerView(n.NodeID, m), remedy)
	c.add(level, NodeUnreachable, nodes, text)
	// Operators remove a lost node by decommissioning it, so even an unreachable node can have a
	// drain in progress. Report that drain if it is blocked or overdue.
	if level != Info && draining {
		if reason, _ := c.drainBlocker(n.NodeID); reason != "" || c.overdue(m) {
			c.checkLifecycle(n.NodeID)
		}
	}
}

// overdue reports whether m has been joining or draining for longer than the limit.
func (c *checker) overdue(m *kvdv1.MemberStatus) bool {
	r := m.GetNode()
	if r.GetSinceUnixMs() == 0 || (r.GetLeadersOnly() && m.GetLeaders() == 0) {
		return false
	}
	return c.cluster.At.Sub(time.UnixMilli(r.GetSinceUnixMs())) > c.limits.MoveTime
}

// peerView describes how the rest of the cluster sees a node that this host cannot reach. It helps
// the operator tell a failed node from a local network problem.
func (c *checker) peerView(node uint64, m *kvdv1.MemberStatus) string {
	if m.GetLive() {
		if m.LastSeenAgoMs == nil {
			return ", but still connected to the cluster"
		}
		return ", last seen by the cluster " + formatDuration(time.Duration(m.GetLastSeenAgoMs())*time.Millisecond) + " ago"
	}
	if h, ok := c.hints[node]; ok && h.Observer != node {
		return "; gossip status: " + c.formatHint(h)
	}
	return ""
}

func (c *checker) formatHint(h Hint) string {
	text := h.StateName()
	if !h.Since.IsZero() {
		text += " for " + formatDuration(c.cluster.At.Sub(h.Since))
	}
	return text
}

// checkReachable checks a node that responded to the status request.
func (c *checker) checkReachable(n admin.NodeReport) {
	subject := fmt.Sprintf("node %d at %s", n.NodeID, n.Address)
	id := []uint64{n.NodeID}
	st := n.Status
	if n.NodeID == 0 {
		subject, id = "the node at "+n.Address, nil
	}
	c.checkHost(st, subject, id)
	state := c.members[n.NodeID].GetNode().GetState()
	switch {
	case st.GetDamage() != "":
		c.add(Degraded, NodeDamaged, id, fmt.Sprintf(
			"%s has damaged data (%s); it is rebuilt automatically once the other nodes have a quorum without it; "+
				"if they cannot form one, see docs/reference/integrity.md", subject, st.GetDamage()))
		return
	case n.ReplicasErr != nil && (n.NodeID == 0 || (n.Starting && state == kvdv1.NodeState_NODE_STATE_JOINING)):
		c.add(Info, NodeStarting, id, subject+" is running but has not joined yet; "+
			"its log says what it is waiting for, such as other servers or the bucket in --state")
		return
	case n.Starting || (n.ReplicasErr == nil && st.GetShardCount() == 0 && len(st.GetShards()) == 0):
		up := c.cluster.At.Sub(time.UnixMilli(st.GetStartedUnixMs()))
		c.add(Degraded, NodeStarting, id, fmt.Sprintf(
			"%s started %s ago and is not serving yet; wait for it to load its data, and check its log if this persists",
			subject, formatDuration(up)))
	case n.ReplicasErr != nil:
		c.add(Degraded, ReportIncomplete, id, fmt.Sprintf(
			"%s is reachable but failed to report its replicas (%v); check its load and log, or raise --connect-timeout",
			subject, n.ReplicasErr))
	}
	if st.GetReadOnly() {
		c.checkReadOnly(n, subject)
	}
	c.checkRoom(n, subject)
	c.checkDrives(n, subject)
	if n.NoGossip && n.ReplicasErr == nil && c.report.Gossiping > 0 {
		c.add(Info, GossipFailing, id, fmt.Sprintf(
			"%s has gossip disabled, unlike other nodes; start it with --gossip-listen", subject))
	}
	c.checkLifecycle(n.NodeID)
	if m := c.members[n.NodeID]; m != nil && !m.GetLive() {
		c.add(Degraded, NodeDisconnected, id, fmt.Sprintf(
			"%s is reachable but not connected to the meta group leader; check the network and its advertised address", subject))
	}
	h, ok := c.hints[n.NodeID]
	if ok &&
		(h.State == kvdv1.LivenessState_LIVENESS_STATE_SUSPECT || h.State == kvdv1.LivenessState_LIVENESS_STATE_DEAD) {
		c.add(Info, GossipFailing, id, fmt.Sprintf(
			"%s is reachable, but gossip on node %d reports: %s; if this persists, "+
				"allow UDP and TCP to its --gossip-listen address", subject, h.Observer, c.formatHint(h)))
	} else if what := c.gossipIsolation(n); what != "" {
		c.add(Info, GossipFailing, id, fmt.Sprintf(
			"%s is reachable, but for more than %s it has %s; allow UDP and TCP to its --gossip-listen address",
			subject, formatDuration(gossipGracePeriod), what))
	}
}

// gossipGracePeriod is how long nodes may take to discover each other through gossip.
const gossipGracePeriod = time.Minute

// gossipIsolation describes in which direction gossip between n and its peers fails, or returns ""
// if it works. It ignores nodes that started within the grace period.
func (c *checker) gossipIsolation(n admin.NodeReport) string {
	settled := func(n admin.NodeReport) bool {
		return n.Err == nil && n.NodeID != 0 && n.Gossip != nil &&
			c.cluster.At.Sub(time.UnixMilli(n.Status.GetStartedUnixMs())) > gossipGracePeriod
	}
	if !settled(n) {
		return ""
	}
	var others, delivers, receives bool
	for _, o := range c.cluster.Nodes {
		if o.NodeID != n.NodeID && settled(o) {
			others = true
			delivers = delivers || c.seesByGossip(o, n.NodeID)
			receives = receives || c.seesByGossip(n, o.NodeID)
		}
	}
	switch {
	case !others || (delivers && receives):
		return ""
	case delivers:
		return "received no gossip from its peers"
	case receives:
		return "delivered no gossip to its peers"
	}
	return "exchanged no gossip with its peers"
}

// seesByGossip reports whether the observer had gossip contact with the given node within
// gossipGracePeriod.
func (c *checker) seesByGossip(observer admin.NodeReport, node uint64) bool {
	return slices.ContainsFunc(observer.Gossip.GetNodes(), func(l *kvdv1.NodeLiveness) bool {
		switch l.GetState() {
		case kvdv1.LivenessState_LIVENESS_STATE_UNSPECIFIED:
			return false
		case kvdv1.LivenessState_LIVENESS_STATE_DEAD, kvdv1.LivenessState_LIVENESS_STATE_LEFT:
			return l.GetNodeId() == node && c.cluster.At.Sub(time.UnixMilli(l.GetSinceUnixMs())) <= gossipGracePeriod
		}
		return l.GetNodeId() == node
	})
}

// checkReadOnly reports a node that rejects writes. Only the shards that it leads are unavailable.
func (c *checker) checkReadOnly(n admin.NodeReport, subject string) {
	var leads []uint32
	for _, r := range n.Replicas {
		if r.GetLeading() && r.GetShard() != 0 {
			leads = append(leads, r.GetShard())
		}
	}
	reason := cmp.Or(n.Status.GetReadOnlyReason(), "low disk space; writes resume automatically once space is freed")
	if len(leads) == 0 {
		c.add(Degraded, DiskSpace, []uint64{n.NodeID},
			fmt.Sprintf("%s is read-only but leads no shards: %s", subject, reason))
		return
	}
	c.add(Unavailable, DiskSpace,
		[]uint64{n.NodeID}, fmt.Sprintf("%s is rejecting writes to %s: %s", subject, FormatShards(leads), reason), leads...)
}

// checkRoom reports a node whose disk cannot take a replica. That degrades the cluster only if the
// node is waiting for one.
func (c *checker) checkRoom(n admin.NodeReport, subject string) {
	reason := n.Status.GetNoRoomReason()
	switch {
	case reason == "", c.caches[n.NodeID]:
	case c.awaitsReplica(n.NodeID):
		c.add(Degraded, DiskSpace, []uint64{n.NodeID}, fmt.Sprintf("%s cannot catch up: %s", subject, reason))
	case !n.Status.GetReadOnly():
		c.add(Info, DiskSpace, []uint64{n.NodeID}, fmt.Sprintf("%s cannot take more replicas: %s", subject, reason))
	}
}

// awaitsReplica reports whether a node needs a copy of a data shard, because it replaces another
// node, is a learner or has fallen behind its leader's log.
func (c *checker) awaitsReplica(node uint64) bool {
	for _, m := range c.cluster.Members {
		if m.GetNode().GetReplacedBy() == node && m.GetReplicas() > 0 {
			return true
		}
	}
	waits := func(f *kvdv1.ReplicaProgress) bool {
		return f.GetNodeId() == node && (f.GetSnapshot() || f.GetLearner())
	}
	for _, n := range c.cluster.Nodes {
		for _, r := range n.Replicas {
			if r.GetShard() != 0 && slices.ContainsFunc(r.GetFollowers(), waits) {
				return true
			}
		}
	}
	return false
}

// isEmpty reports whether a member has neither replicas nor pieces.
func isEmpty(m *kvdv1.MemberStatus) bool { return m.GetReplicas() == 0 && m.GetCopies() == 0 }

// checkLifecycle reports a node that is joining, draining or decommissioning.
func (c *checker) checkLifecycle(node uint64) {
	m := c.members[node]
	r := m.GetNode()
	var code Code
	var state string
	switch r.GetState() {
	case kvdv1.NodeState_NODE_STATE_JOINING:
		code, state = NodeStarting, "joining"
	case kvdv1.NodeState_NODE_STATE_DECOMMISSIONING:
		code, state = NodeDraining, "decommissioning"
	case kvdv1.NodeState_NODE_STATE_DRAINING:
		if m.GetLeaders() == 0 && (r.GetLeadersOnly() || isEmpty(m)) {
			c.checkDrained(node)
			return
		}
		code, state = NodeDraining, "draining"
	default:
		return
	}
	text := fmt.Sprintf("node %d is %s", node, state)
	var age time.Duration
	if ms := r.GetSinceUnixMs(); ms != 0 {
		age = c.cluster.At.Sub(time.UnixMilli(ms))
		text = fmt.Sprintf("node %d has been %s for %s", node, state, formatDuration(age))
	}
	level := Degraded
	remedy := "check its log and that it can reach its peers"
	var blocker, fix string
	if code != NodeStarting {
		text += " and still has " + count(uint64(m.GetReplicas()), "replica") + ", " + count(uint64(m.GetLeaders()), "leader")
		if m.GetCopies() > 0 {
			text += ", " + count(m.GetCopies(), "piece")
		}
		remedy = "run kvctl cluster rebalance --dry-run for details"
		blocker, fix = c.drainBlocker(node)
	}
	switch {
	case blocker != "":
		text += "; it is blocked on " + blocker
		remedy = fix
	case age > c.limits.MoveTime:
		text += fmt.Sprintf(" (expected to finish within %s)", formatDuration(c.limits.MoveTime))
	default:
		level, remedy = Info, "wait for it to finish"
	}
	c.add(level, code, []uint64{node}, text+"; "+remedy)
}

// checkMembers reports an unavailable member list and unsatisfied placement constraints.
func (c *checker) checkMembers() {
	if c.cluster.MembersErr != nil {
		// A lost quorum and a node that has yet to start each have a finding of their own, with a remedy.
		c.add(Degraded, ReportIncomplete, nil, fmt.Sprintf("the member list is unavailable (%v)", c.cluster.MembersErr))
	}
	// Skip placement problems while a node is joining. The placement planner does not count that
	// node yet, so it would wrongly advise the operator to add a node.
	for _, m := range c.cluster.Members {
		if m.GetNode().GetState() == kvdv1.NodeState_NODE_STATE_JOINING && !c.overdue(m) {
			return
		}
	}
	for _, p := range c.cluster.Placement {
		c.add(Info, Placement, nil, p)
	}
}

// checkUniformity reports nodes that differ in version, settings or transports.
func (c *checker) checkUniformity() {
	versions := map[string][]uint64{}
	transports := map[string][]uint64{}
	settings := map[string]map[string][]uint64{} // by flag name and value
	var served []string
	var lastStart time.Time
	for _, n := range c.cluster.Nodes {
		if n.Err != nil {
			continue
		}
		versions[n.Status.GetVersion()] = append(versions[n.Status.GetVersion()], n.NodeID)
		for name, value := range n.Status.GetSharedSettings() {
			if settings[name] == nil {
				settings[name] = map[string][]uint64{}
			}
			settings[name][value] = append(settings[name][value], n.NodeID)
		}
		if at := time.UnixMilli(n.Status.GetStartedUnixMs()); at.After(lastStart) {
			lastStart = at
		}
		if n.ReplicasErr == nil {
			served = append(served, n.Status.GetTransports()...)
		}
	}
	// Differences are expected during a rolling restart.
	level := Info
	ago := c.cluster.At.Sub(lastStart)
	if ago > c.limits.MoveTime {
		level = Degraded
	}
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		if len(settings[name]) > 1 {
			c.add(level, NodesDiffer, nil, fmt.Sprintf(
				"--%s differs between nodes (%s); restart them with the same value", name, formatGroups(settings[name])))
		}
	}
	if len(versions) > 1 {
		c.add(level, NodesDiffer, nil, fmt.Sprintf("nodes run different versions (%s) and the last restart was %s ago; "+
			"finish the rolling upgrade", formatGroups(versions), formatDuration(ago)))
	}
	slices.Sort(served)
	for _, t := range slices.Compact(served) {
		for _, n := range c.cluster.Nodes {
			if n.Err == nil && n.ReplicasErr == nil && !slices.Contains(n.Status.GetTransports(), t) {
				transports[t] = append(transports[t], n.NodeID)
			}
		}
	}
	if len(transports) > 0 {
		c.add(Info, TransportMissing, nil, fmt.Sprintf("some nodes do not serve every transport (missing: "+
			"%s), so clients fall back to slower ones; run kvctl doctor on those hosts", formatGroups(transports)))
	}
}

// formatGroups formats a map from values to nodes, such as "1.0 on nodes 1, 2; 1.1 on node 3".
func formatGroups(groups map[string][]uint64) string {
	var parts []string
	for what, nodes := range groups {
		parts = append(parts, fmt.Sprintf("%s on %s", cmp.Or(what, "unknown"), formatNodes(nodes)))
	}
	slices.Sort(parts)
	return strings.Join(parts, "; ")
}
