package server

import (
	"google.golang.org/grpc/connectivity"

	"github.com/kvd-io/kvd/raft"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A node that starts at another address has group 0 record that (announce). Where so many
// moved at once that group 0 has no quorum, as after a power cut with new leases, nothing can
// be recorded: then they go by what they told each other where one found the other by an
// address to join.

// meet notes where a member is by its own word, until something else is recorded (learn). Nothing else is believed for it: whoever is
// spoken to there has to prove that it is that node.
func (n *Node) meet(who *kvdv1.Identity, r *kvdv1.NodeRecord) {
	id := who.GetNodeId()
	if r == nil || id == n.id() || !n.isMember(who, id) || checkNodeTexts(r) != nil {
		return
	}
	if len(n.boots.others(id, who.GetBootId())) > 0 {
		return // it may be a copy: the one that is heard stays where it is
	}
	n.moved.Store(id, r.GetAddress())
	n.peers.ReportUp(raft.NodeID(id))
}

// whereNow is the address of a member as far as it is known; empty: it is not. Where nobody
// answers at the one that it gave, it may be back at the one that is recorded: then it has
// nothing to tell.
func (n *Node) whereNow(id uint64) string {
	recorded := n.directory().find(id).GetAddress()
	if now, ok := n.moved.Load(id); ok {
		c, err := n.peers.Conn(now.(string))
		if recorded == "" || err == nil && c.GetState() != connectivity.TransientFailure {
			return now.(string)
		}
	}
	return recorded
}
