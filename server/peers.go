package server

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/peer"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

func (n *Node) newPeers(dialNode func(raft.NodeID) (grpc.ClientConnInterface, error)) *peer.Transport {
	type watch struct {
		twin  twinWatch
		asked time.Time
	}
	var watches sync.Map // *watch by node ID
	return peer.New(peer.Config{
		Self:          n.self,
		Record:        func(id uint64) *kvdv1.NodeRecord { return n.directory().find(id) },
		Resolve:       n.resolve,
		OnUnreachable: func(id raft.NodeID) { n.host.ReportUnreachable(id) },
		OnStreamEnd: func(ctx context.Context, to raft.NodeID, started time.Time, err error) {
			v, _ := watches.LoadOrStore(to, &watch{})
			w := v.(*watch)
			switch rpcerr.ReasonOf(err) {
			case kvdv1.ErrorDetail_REASON_DUPLICATE_NODE:
				n.beginDoubt(to)
			case kvdv1.ErrorDetail_REASON_WRONG_CLUSTER:
				// This node may have been taken out while it was cut off: see learn. Or a stranger is at
				// the address of a member that is down, and stays there.
				if time.Since(w.asked) > askAgain {
					w.asked = time.Now()
					n.askHello(ctx)
				}
			}
			w.twin.ended(n, to, started, err)
		},
		Credentials: func() (opts []grpc.DialOption) { return n.creds.DialOptions() },
		Dial:        n.cfg.Dial,
		DialNode:    dialNode,
		Logger:      n.log,
		Metrics:     n.metrics.registry,
	})
}

// raftTransport combines the senders of messages and snapshots into a raft.Transport.
type raftTransport struct {
	*peer.Transport
	*snapshotSender
}

// resolve returns the recorded address of a node, or its gossiped address if that one is failing.
func (n *Node) resolve(id raft.NodeID) (string, bool) {
	addr, ok := n.addressOf(id)
	if gossiped := n.gossip.Load().addressOf(id); ok && gossiped != "" && gossiped != addr && n.peers.Failing(addr) {
		return gossiped, true
	}
	return addr, ok
}

// addressOf a node: the configuration's word over what the cluster knows, so that a node
// may move.
func (n *Node) addressOf(id raft.NodeID) (string, bool) {
	for _, c := range n.cfg.Peers {
		if c.NodeID == uint64(id) {
			return c.Address, true
		}
	}
	addr := n.whereNow(uint64(id))
	return addr, addr != ""
}

// greet opens the streams to all nodes of the cluster, before there is anything to say:
// each node is to hear which boot of this one lives.
func (n *Node) greet() {
	for _, r := range n.directory().nodes {
		if r.GetNodeId() != n.id() && r.GetState() != kvdv1.NodeState_NODE_STATE_REMOVED {
			n.peers.Connect(raft.NodeID(r.GetNodeId()))
		}
	}
}

// isMember tells whether it is that member of this cluster that says who it is.
func (n *Node) isMember(self *kvdv1.Identity, id uint64) bool {
	if n.identity.Load() == nil {
		return false // there is no cluster yet
	}
	want := n.recorded(id)
	return want != 0 && self.GetClusterId() == n.ClusterID() && self.GetNodeId() == id && self.GetIncarnation() == want
}

// askAgain is the pause after which all peers are asked again who belongs to the cluster.
const askAgain = 5 * time.Second
