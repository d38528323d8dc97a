package main

import (
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// unresponsiveMs is the time without messages after which a connected node no longer counts toward
// a quorum. A false positive only delays a drain.
const unresponsiveMs = 5000

// quorumWithout explains why the meta group would lose quorum if node and all draining nodes
// stopped. It returns "" if the quorum would hold.
func quorumWithout(list []*kvdv1.MemberStatus, node uint64) string {
	voters, left := 0, 0
	for _, m := range list {
		if !m.GetVoter() {
			continue
		}
		voters++
		stops := m.GetNode().GetNodeId() == node
		switch m.GetNode().GetState() {
		case kvdv1.NodeState_NODE_STATE_DRAINING, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING, kvdv1.NodeState_NODE_STATE_REMOVED:
			stops = true // the operator may stop this node at any time
		}
		if m.GetLive() && m.GetLastSeenAgoMs() < unresponsiveMs && !stops {
			left++
		}
	}
	need := voters/2 + 1
	if voters == 0 || left >= need {
		return ""
	}
	return fmt.Sprintf("the meta group would lose quorum: %d of its %d voters would remain available, but it needs %d; start an unreachable node, add a node or undo a drain",
		left, voters, need)
}
