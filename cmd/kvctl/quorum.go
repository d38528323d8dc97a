package main

import (
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// silentMs: who was not heard for as long is not counted on, though its connection is
// still there. A busy node is heard sooner; and if not, a drain waits a little longer.
const silentMs = 5000

// quorumWithout tells what group 0 would lack if a node were stopped, and all that are
// drained as well; "": nothing. Who is silent is not counted on.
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
			stops = true // it was said, or will be, that it is safe to stop
		}
		if m.GetLive() && m.GetLastSeenAgoMs() < silentMs && !stops {
			left++
		}
	}
	need := voters/2 + 1
	if voters == 0 || left >= need {
		return ""
	}
	return fmt.Sprintf("group 0 (the cluster's own), which decides about nodes, would stand still: %d of its %d voters would be left that are neither stopped, drained nor silent, and it needs %d; start a node that is silent, let another join, or undo a drain",
		left, voters, need)
}
