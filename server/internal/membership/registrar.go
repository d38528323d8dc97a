package membership

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/logutil"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

const announceInterval = 500 * time.Millisecond

// MetaClient is the part of meta.Client that a Registrar uses.
type MetaClient interface {
	Barrier(ctx context.Context) error
	AtLeader(ctx context.Context, local func(context.Context) error,
		remote func(context.Context, grpc.ClientConnInterface) error) error
	ProposeNode(ctx context.Context, op *kvdv1.NodeOp) (meta.NodeResult, error)
}

// Registrar writes to the registry. It admits joining nodes and keeps node records up to date.
type Registrar struct {
	members *Manager
	gossip  *Gossip
	meta    MetaClient
}

// NewRegistrar returns a Registrar for the node that m manages.
func NewRegistrar(m *Manager, g *Gossip, client MetaClient) *Registrar {
	return &Registrar{members: m, gossip: g, meta: client}
}

// Join implements kvdv1.PeerServer.
func (r *Registrar) Join(ctx context.Context, req *kvdv1.JoinRequest) (resp *kvdv1.JoinResponse, err error) {
	switch node := req.GetNode(); {
	case !r.members.cfg.Life.Ready():
		return nil, rpcerr.ErrStarting
	case node.GetNodeId() != 0:
		return nil, rpcerr.Invalid("a joining node cannot request ID %d; the cluster assigns IDs", node.GetNodeId())
	case node.GetIncarnation() == 0:
		return nil, rpcerr.Invalid("join request has no incarnation")
	}
	if err := cmp.Or(validateRecord(req.GetNode()), r.gossip.checkProof(req)); err != nil {
		return nil, err
	}
	err = r.meta.AtLeader(ctx, func(ctx context.Context) error {
		resp, err = r.admit(ctx, req)
		return err
	}, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		resp, err = kvdv1.NewPeerClient(conn).Join(ctx, req)
		return err
	})
	return resp, err
}

// admit assigns a node ID. It runs on the meta group's leader.
func (r *Registrar) admit(ctx context.Context, req *kvdv1.JoinRequest) (*kvdv1.JoinResponse, error) {
	if err := r.meta.Barrier(ctx); err != nil {
		return nil, err
	}
	if err := r.checkReachable(ctx, req); err != nil {
		return nil, err
	}
	nodes, _ := r.members.Nodes()
	for _, existing := range nodes {
		if err := r.checkConflict(ctx, req, existing); err != nil {
			return nil, err
		}
	}
	result, err := r.meta.ProposeNode(ctx, &kvdv1.NodeOp{Change: &kvdv1.NodeOp_Join{Join: req.GetNode()}})
	if err != nil {
		return nil, err
	}
	node := result.Node
	if removed(node) || node.GetState() == meta.Decommissioning {
		return nil, wrongCluster("%s", retiredMessage(node))
	}
	if r.gossip.enabled() && !req.GetGossipEnabled() {
		r.members.log.Warn("joining node has gossip disabled; set --gossip-listen and the cluster's gossip key on it",
			"peer", node.GetNodeId(), "address", node.GetAddress())
	}
	resp := &kvdv1.JoinResponse{Manifest: r.members.Manifest(), NodeId: node.GetNodeId()}
	resp.Nodes, resp.NodesIndex = r.members.Nodes()
	return resp, nil
}

// checkReachable verifies that the joining process responds at its advertised address. Otherwise it
// could never receive the meta group's state.
func (r *Registrar) checkReachable(ctx context.Context, req *kvdv1.JoinRequest) error {
	addr := req.GetNode().GetAddress()
	resp, err := r.members.probe(ctx, addr)
	if err != nil {
		return retryJoin("node %d cannot reach the joining node at %s (%s); check --advertise",
			r.members.NodeID(), addr, status.Convert(err).Message())
	}
	found := resp.GetSelf()
	if found.GetBootId() != req.GetBootId() {
		return rpcerr.Invalid("advertised address %s belongs to node %d of cluster %q; check --advertise",
			addr, found.GetNodeId(), found.GetClusterId())
	}
	return checkProtocol(r.members.Self(), found)
}

// checkConflict rejects a joining node that would take over an existing node's address or ID.
func (r *Registrar) checkConflict(ctx context.Context, req *kvdv1.JoinRequest, existing *kvdv1.NodeRecord) error {
	id, addr := existing.GetNodeId(), existing.GetAddress()
	sameAddress := addr == req.GetNode().GetAddress()
	sameIncarnation := existing.GetIncarnation() == req.GetNode().GetIncarnation()
	if sameAddress && !sameIncarnation && !removed(existing) {
		return rpcerr.Invalid("%s is the address of node %d, which is %s; advertise another address. "+
			"If that node lost its data, run kvctl decommission %[2]d and wait until it is removed",
			addr, id, meta.StateName(existing.GetState()))
	}
	if sameAddress || !sameIncarnation {
		return nil
	}
	// Either an interrupted join is resuming at a new address, or its directory was copied.
	resp, err := r.members.probe(ctx, addr)
	switch found := resp.GetSelf(); {
	case err != nil || found.GetBootId() == req.GetBootId():
	case found.GetClusterId() == "":
		return retryJoin("another process is still joining at %s, the address of node %d; retry later", addr, id)
	case r.members.IsMember(found, id):
		return rpcerr.Invalid("node %d is already running at %s: the data directory of the node at %s is a copy, "+
			"or the other process must be stopped first", id, addr, req.GetNode().GetAddress())
	}
	return nil
}

// retryJoin returns an error that the joining node retries. It avoids codes.Unavailable, which
// AtLeader would treat as a leader change.
func retryJoin(format string, args ...any) error {
	return status.Errorf(codes.FailedPrecondition, format, args...)
}

func validateRecord(r *kvdv1.NodeRecord) error {
	for name, value := range map[string]string{
		"address": r.GetAddress(), "zone": r.GetZone(), "rack": r.GetRack(), "host": r.GetHost(), "version": r.GetVersion(),
	} {
		if len(value) > meta.MaxNodeText {
			return rpcerr.Invalid("node %s has %d bytes, but the limit is %d", name, len(value), meta.MaxNodeText)
		}
	}
	if host, port, err := net.SplitHostPort(r.GetAddress()); err != nil || host == "" || port == "" || port == "0" {
		return rpcerr.Invalid("node address %q must be a reachable HOST:PORT; check --advertise", r.GetAddress())
	}
	return nil
}

// Announce implements kvdv1.PeerServer.
func (r *Registrar) Announce(ctx context.Context, req *kvdv1.AnnounceRequest) (*kvdv1.AnnounceResponse, error) {
	if !r.members.cfg.Life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	if err := validateRecord(req.GetNode()); err != nil {
		return nil, err
	}
	return &kvdv1.AnnounceResponse{}, r.meta.AtLeader(ctx, func(ctx context.Context) error {
		result, err := r.meta.ProposeNode(ctx, &kvdv1.NodeOp{Change: &kvdv1.NodeOp_Update{Update: req.GetNode()}})
		if err == nil && result.Rejected != "" {
			return wrongCluster("%s", result.Rejected)
		}
		return err
	}, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		_, err := kvdv1.NewPeerClient(conn).Announce(ctx, req)
		return err
	})
}

// Run keeps this node's address, version and failure domains current in the registry until ctx
// ends.
func (r *Registrar) Run(ctx context.Context) {
	log := logutil.RateLimited(r.members.log)
	for ctx.Err() == nil {
		if err := r.announceSelf(ctx); err != nil && ctx.Err() == nil {
			log.Info("failed to update this node's registry record; will retry", "err", err)
		}
		r.findMovedPeers(ctx)
		sleep(ctx, announceInterval)
	}
}

// findMovedPeers fetches the registry from the other nodes if a peer is sending to this node but is
// unreachable at its known address. If that peer leads the meta group, its new address cannot
// arrive through Raft, because replication needs this node's responses.
func (r *Registrar) findMovedPeers(ctx context.Context) {
	m := r.members
	for _, p := range m.Peers() {
		if m.Connected(p.NodeID) && m.transport.Failing(p.Address) {
			m.HelloAll(ctx)
			return
		}
	}
}

func (r *Registrar) announceSelf(ctx context.Context) error {
	m := r.members
	want, have := m.record(), m.Node(m.NodeID())
	current := have.GetAddress() == want.GetAddress() && have.GetVersion() == want.GetVersion() &&
		sameFailureDomains(have, want)
	if current || have == nil || removed(have) || m.cfg.Life.Conflicted() {
		return nil
	}
	// Send the update through the peers first. A node whose address changed receives no heartbeats,
	// so it does not know the leader.
	req := &kvdv1.AnnounceRequest{Node: want}
	for _, p := range m.Peers() {
		err := m.call(ctx, p.Address, func(ctx context.Context, c kvdv1.PeerClient) error {
			// Announce needs a quorum in the meta group. Send Hello first, so that the peer learns
			// the new address even without one. See noteAddress.
			_, _ = c.Hello(ctx, &kvdv1.HelloRequest{From: m.Self(), Record: want})
			_, err := c.Announce(ctx, req)
			return err
		})
		if err == nil {
			return nil
		}
	}
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	_, err := r.Announce(ctx, req)
	return err
}

// AwaitRegistered waits until the local replica of the registry lists this node. After a join, that
// takes a snapshot from the meta group's leader. Run must be running, in case the node has moved
// since it was assigned its ID.
func (r *Registrar) AwaitRegistered(ctx context.Context, local *meta.Registry) error {
	m := r.members
	ctx, cancel := context.WithTimeout(ctx, m.cfg.BootstrapTimeout)
	defer cancel()
	for local.Find(m.NodeID()) == nil {
		select {
		case <-time.After(10 * time.Millisecond):
		case err := <-m.cfg.Life.Fatal():
			return err
		case <-ctx.Done():
			return fmt.Errorf("node %d joined cluster %s but received no cluster metadata within %v; "+
				"check that the other nodes can reach %s, then restart it",
				m.NodeID(), m.ClusterID(), m.cfg.BootstrapTimeout, m.address)
		}
	}
	return nil
}
