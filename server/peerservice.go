package server

import (
	"context"

	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/peer"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// checkPeer refuses whoever is not a node of this cluster as it was recorded, and
// whoever takes this node for another.
func (n *Node) checkPeer(from *kvdv1.Identity, toIncarnation uint64) error {
	id := n.identity.Load()
	if id == nil || !id.Active {
		return rpcerr.ErrStarting
	}
	refuse := func(format string, args ...any) error {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_WRONG_CLUSTER, format, args...)
	}
	node := n.directory().find(from.GetNodeId())
	switch want := node.GetIncarnation(); {
	case from.GetClusterId() != id.Manifest.GetClusterId():
		return refuse("node %d belongs to cluster %q, this one to %q", from.GetNodeId(), from.GetClusterId(), id.Manifest.GetClusterId())
	case want == 0:
		return refuse("node %d is not a member of cluster %s", from.GetNodeId(), id.Manifest.GetClusterId())
	case from.GetIncarnation() != want:
		return refuse("node %d has incarnation %016x, recorded is %016x: its directory is a copy or was made anew; an id is never used twice", from.GetNodeId(), from.GetIncarnation(), want)
	case node.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED:
		return refuse("%s", goneAdvice(node))
	case toIncarnation != id.Incarnation():
		return refuse("node %d looks for incarnation %016x, this is %016x", from.GetNodeId(), toIncarnation, id.Incarnation())
	}
	return n.checkProtocol(from)
}

// Raft implements kvdv1.PeerServer: it receives one peer's messages.
func (n *Node) Raft(s kvdv1.Peer_RaftServer) error {
	first, err := s.Recv()
	if err != nil {
		return err
	}
	if n.life.Hosting() && first.GetFrom().GetClusterId() == n.ClusterID() && n.recorded(first.GetFrom().GetNodeId()) == 0 {
		// It may have joined while this node was cut off, and lead group 0: then nobody else
		// brings the news.
		n.askHello(s.Context())
	}
	if err := n.checkPeer(first.GetFrom(), first.GetToIncarnation()); err != nil {
		n.log.Warn("refused a peer", "node", first.GetFrom().GetNodeId(), "err", status.Convert(err).Message())
		return err
	}
	if !n.life.Hosting() {
		return rpcerr.ErrStarting
	}
	from := first.GetFrom().GetNodeId()
	in, err := n.admit(s.Context(), first.GetFrom())
	if err != nil {
		n.log.Warn("refused a peer", "node", from, "err", status.Convert(err).Message())
		return err
	}
	defer n.boots.leave(from, in)
	n.peers.ReportUp(raft.NodeID(from))
	ended := make(chan error, 1)
	n.life.Go(func(context.Context) {
		ended <- peer.Receive(s, from, n.id(), n.host, func() { in.heard(n.cfg.Clock.Now()) })
	})
	select {
	case err := <-ended:
		return err
	case <-in.evicted:
		return failTwin(from)
	case <-n.life.Stopping(): // returning ends the stream, and with it receive
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "node %d is shutting down", n.id())
	}
}
