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
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const announceInterval = 500 * time.Millisecond

// MetaClient is the part of meta.Client that a Registrar uses.
type MetaClient interface {
	Barrier(ctx context.Context) error
	AtLeader(ctx context.Context, local func(context.Context) error,
		remote func(context.Context, grpc.ClientConnInterface) error) error
	ProposeNode(ctx context.Context, op *kvdv1.NodeOp) (meta.NodeResult, error)
	EntryFormat() uint32
}

// Registrar writes to the node registry in the meta group. It admits joining nodes and keeps node
// records up to date.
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
	if resp, err := r.members.answerJoin(req); resp != nil || err != nil {
		return resp, err
	}
	err = r.meta.AtLeader(ctx, func(ctx context.Context) error {
		resp, err = r.admit(ctx, req)
		return err
	}, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		resp, err = kvdv1.NewPeerClient(conn).Join(ctx, req)
		return err
	})
	if code := status.Code(err); code == codes.Unavailable && !meta.IsForwarded(ctx) {
		return nil, retryJoin("%s; if most nodes have lost their data, see kvd recover", status.Convert(err).Message())
	}
	return resp, err
}

// JoinWhileStarting implements the Join RPC on a node that has not opened the meta group. Such a
// node can take part in bootstrap, but cannot admit new members.
func (m *Manager) JoinWhileStarting(req *kvdv1.JoinRequest) (*kvdv1.JoinResponse, error) {
	resp, err := m.answerJoin(req)
	if resp == nil && err == nil {
		return nil, rpcerr.ErrStarting
	}
	return resp, err
}

// answerJoin handles the join requests that this node can answer without the meta group's leader.
// It returns (nil, nil) if the request must go to the leader.
func (m *Manager) answerJoin(req *kvdv1.JoinRequest) (*kvdv1.JoinResponse, error) {
	node := req.GetNode()
	spec := m.Spec()
	previous := req.GetPrevious().GetClusterId()
	rebuildsInRecovered := previous == spec.GetRecoveredFrom() && node.GetNodeId() == 0
	if err := validateRecord(node); err != nil {
		return nil, err
	}
	switch founder := founderID(spec, node.GetIncarnation()); {
	case node.GetNodeId() != 0 && (!meta.IsCache(node) || previous == ""):
		return nil, rpcerr.Invalid("a joining node cannot request ID %d; the cluster assigns IDs", node.GetNodeId())
	case node.GetIncarnation() == 0:
		return nil, rpcerr.Invalid("join request has no incarnation (data directory ID)")
	case m.isCache() && !m.connectedToServer():
		return &kvdv1.JoinResponse{Candidate: &kvdv1.Candidate{Node: m.record()}}, nil
	case spec == nil && m.candidate.Load() != nil:
		return &kvdv1.JoinResponse{Candidate: m.candidate.Load()}, nil
	case spec == nil:
		return nil, retryJoin(
			"the contacted node has no cluster yet: it is starting, is being repaired or has no --bootstrap-expect")
	case founder != 0:
		return m.joinResponse(founder), nil
	case node.GetNodeId() != 0 && previous != spec.GetClusterId() && !m.isCache():
		// A cache node of another cluster is trying to rejoin. Return only this cluster's spec,
		// from which Registrar.Rejoin decides whether to switch clusters.
		return &kvdv1.JoinResponse{Spec: spec}, nil
	case previous != "" && previous != spec.GetClusterId() && !rebuildsInRecovered:
		return nil, retryJoin("the contacted node belongs to cluster %s, not %s", spec.GetClusterId(), previous)
	case len(m.cfg.Join) == 0 && len(m.Peers()) == 0:
		// This node runs alone and was started without --join, so it must not admit other nodes. If
		// it did and later lost its disk, it would have no address at which to find them, and would
		// restart as a second, single-node cluster.
		return nil, retryJoin(
			"the contacted node runs alone, as a single-node cluster; restart it with the same --join as the other nodes")
	case !m.cfg.Life.Ready():
		return nil, rpcerr.ErrStarting
	}
	return nil, nil
}

func (m *Manager) joinResponse(id uint64) *kvdv1.JoinResponse {
	resp := &kvdv1.JoinResponse{Spec: m.Spec(), NodeId: id}
	resp.Nodes, resp.NodesIndex = m.Nodes()
	return resp
}

// admit assigns a node ID to a joining node. It runs on the meta group's leader.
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
	// A cache ID determines which chunks of cached objects a node stores. If two members ask for
	// the same cache ID, the older member gets it. Delete the records of the cache nodes that the
	// joining node replaces before adding its own record. Otherwise the joining node would start
	// with a different cache ID, and would not be assigned the chunks on its drives.
	for _, old := range nodes {
		if meta.IsCache(old) && (r.replaces(req, old) || r.takesOverShare(ctx, req.GetNode(), old)) {
			if _, err := r.meta.ProposeNode(ctx, meta.Forget(old.GetNodeId())); err != nil {
				return nil, err
			}
		}
	}
	result, err := r.meta.ProposeNode(ctx, &kvdv1.NodeOp{Change: &kvdv1.NodeOp_Join{Join: req.GetNode()}})
	if err != nil {
		return nil, err
	}
	if result.Rejected != "" {
		return nil, wrongCluster("%s", result.Rejected)
	}
	node := result.Node
	if removed(node) || node.GetState() == meta.Decommissioning {
		return nil, wrongCluster("%s", removedMessage(node))
	}
	if r.gossip.enabled() && !req.GetGossipEnabled() {
		r.members.log.Warn("joining node has gossip disabled; set --gossip-listen on it",
			"peer", node.GetNodeId(), "address", node.GetAddress())
	}
	for _, old := range meta.Servers(nodes) {
		if err := r.decommissionIfReplaced(ctx, req, old, node.GetNodeId()); err != nil {
			return nil, err
		}
	}
	return r.members.joinResponse(node.GetNodeId()), nil
}

// replaces reports whether a joining node takes the place of the member old. It does if it has that
// member's address, or names that member as its previous identity.
func (r *Registrar) replaces(req *kvdv1.JoinRequest, old *kvdv1.NodeRecord) bool {
	node := req.GetNode()
	if old.GetIncarnation() == node.GetIncarnation() {
		return false
	}
	return old.GetAddress() == node.GetAddress() || r.members.IsMember(req.GetPrevious(), old.GetNodeId())
}

// takesOverShare reports whether a joining node asks for the same share of cached chunks (cache ID)
// as the cache node old, and old no longer responds at its address.
func (r *Registrar) takesOverShare(ctx context.Context, node, old *kvdv1.NodeRecord) bool {
	if old.GetCacheId() != node.GetCacheId() || old.GetIncarnation() == node.GetIncarnation() {
		return false
	}
	resp, _ := r.members.probe(ctx, old.GetAddress())
	return !r.members.IsMember(resp.GetSelf(), old.GetNodeId())
}

// decommissionIfReplaced starts to decommission the server old if the joining node, whose new ID is
// "by", takes its place. If old was matched by mistake and is still running, no data is lost,
// because a decommissioning node keeps serving its Raft replicas until they have moved to other
// nodes.
func (r *Registrar) decommissionIfReplaced(
	ctx context.Context, req *kvdv1.JoinRequest, old *kvdv1.NodeRecord, by uint64,
) error {
	id := old.GetNodeId()
	if !r.replaces(req, old) || removed(old) || old.GetReplacedBy() != 0 {
		return nil
	}
	change := &kvdv1.NodeStateChange{
		NodeId: id, To: meta.Decommissioning, ReplacedBy: by,
		Damage: cmp.Or(shorten(req.GetDamage()), "its data directory was empty"),
	}
	r.members.log.Warn("replacing a node that lost its data", "member", id, "by", by, "reason", change.GetDamage())
	_, err := r.meta.ProposeNode(ctx, &kvdv1.NodeOp{Change: &kvdv1.NodeOp_StateChange{StateChange: change}})
	return err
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
	if format := r.meta.EntryFormat(); !meta.IsCache(req.GetNode()) && found.GetEntryFormat() < format {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_PROTOCOL,
			"the cluster's logs have format %d, but the joining server supports up to %d; upgrade it",
			format, found.GetEntryFormat())
	}
	return checkProtocol(r.members.Self(), found)
}

// checkConflict rejects a joining node that would take over an existing node's ID, or the address
// of a node that cannot be replaced.
func (r *Registrar) checkConflict(ctx context.Context, req *kvdv1.JoinRequest, existing *kvdv1.NodeRecord) error {
	id := existing.GetNodeId()
	addr := existing.GetAddress()
	sameAddress := addr == req.GetNode().GetAddress()
	sameIncarnation := existing.GetIncarnation() == req.GetNode().GetIncarnation()
	if sameAddress && !sameIncarnation && !removed(existing) {
		switch {
		case meta.IsCache(existing):
			// The joining node may take over the address of a cache node. That cache node no longer
			// listens there, because checkReachable has already reached the joining process at the
			// same address.
		case meta.IsCache(req.GetNode()) && existing.GetState() != meta.Decommissioning:
			return rpcerr.Invalid("%s is the address of node %d, a server; start it without --role cache, "+
				"or run kvctl decommission %[2]d first", addr, id)
		case !r.members.Redundant() && existing.GetState() != meta.Joining && existing.GetReplacedBy() == 0:
			return rpcerr.Invalid("%s is the address of node %d, whose shards have no other replica; "+
				"restore its data directory, or see kvd recover", addr, id)
		case id == r.members.NodeID() || r.members.Connected(id):
			return retryJoin("%s is the registered address of node %d, which is still connected", addr, id)
		}
	}
	if sameAddress || !sameIncarnation {
		return nil
	}
	// The joining node has the same data directory ID as an existing member, but a different address.
	// Either that member is resuming an interrupted join at a new address, or its data directory was
	// copied. To tell which, check whether another process still responds at the member's registered
	// address.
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
// meta.Client.AtLeader would treat as a leader change.
func retryJoin(format string, args ...any) error {
	return status.Errorf(codes.FailedPrecondition, format, args...)
}

func validateRecord(r *kvdv1.NodeRecord) error {
	for name, value := range map[string]string{
		"address": r.GetAddress(), "zone": r.GetZone(), "rack": r.GetRack(), "host": r.GetHost(), "version": r.GetVersion(),
		"host ID": r.GetHostId(),
	} {
		if len(value) > meta.MaxNodeText {
			return rpcerr.Invalid("the node's %s has %d bytes, but the limit is %d", name, len(value), meta.MaxNodeText)
		}
	}
	if host, port, err := net.SplitHostPort(r.GetAddress()); err != nil || host == "" || port == "" || port == "0" {
		return rpcerr.Invalid("node address %q must be a reachable HOST:PORT; check --advertise", r.GetAddress())
	}
	return nil
}

// Announce implements kvdv1.PeerServer.
func (r *Registrar) Announce(ctx context.Context, req *kvdv1.AnnounceRequest) (*kvdv1.AnnounceResponse, error) {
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

// Run keeps this node's address, version, capacities and failure domains current in the
// registry until ctx ends.
func (r *Registrar) Run(ctx context.Context) {
	log := logutil.RateLimited(r.members.log)
	for ctx.Err() == nil {
		if err := r.announceSelf(ctx); err != nil && ctx.Err() == nil {
			log.Info("failed to update this node's entry in the cluster's member list; will retry", "err", err)
		}
		r.findMovedPeers(ctx)
		syncutil.Sleep(ctx, announceInterval)
	}
}

// findMovedPeers looks up the new address of a peer that is sending to this node but is unreachable
// at its known address, by fetching the node registry from the other nodes. Registry changes
// normally arrive through Raft. If the peer that moved is the meta group's leader, they cannot,
// because this node's replication responses still go to the old address.
func (r *Registrar) findMovedPeers(ctx context.Context) {
	m := r.members
	for _, p := range m.Servers() {
		if m.Connected(p.NodeID) && m.transport.Failing(p.Address) {
			m.helloEach(ctx, m.Servers())
			return
		}
	}
}

// announceSelf updates this node's record in the registry if it differs from the node's
// configuration. It does nothing while another process has this node's identity, because the two
// would overwrite each other's address.
func (r *Registrar) announceSelf(ctx context.Context) error {
	m := r.members
	want := m.record()
	have := m.Node(m.NodeID())
	current := have.GetAddress() == want.GetAddress() && have.GetVersion() == want.GetVersion() &&
		have.GetCacheBytes() == want.GetCacheBytes() && have.GetHostId() == want.GetHostId() &&
		have.GetHasWriteDir() == want.GetHasWriteDir() && sameFailureDomains(have, want) &&
		proto.Equal(have.GetCapacity(), want.GetCapacity())
	if current || have == nil || removed(have) || m.cfg.Life.Conflicted() {
		return nil
	}
	// If this node runs on a copy, the original may have started since Verify looked for it.
	if evidence, _ := m.probeOwnAddress(ctx); evidence != "" {
		return m.duplicateError(evidence)
	}
	// First ask the peers to forward this node's updated registry record to the meta group's
	// leader. A node whose address changed receives no heartbeats, so it does not know the leader.
	req := &kvdv1.AnnounceRequest{Node: want}
	for _, p := range m.Servers() {
		err := m.call(ctx, p.Address, func(ctx context.Context, c kvdv1.PeerClient) error {
			// Announce needs a quorum in the meta group. Send Hello first, so that the peer learns this
			// node's new address even if there is no quorum.
			_, _ = c.Hello(ctx, &kvdv1.HelloRequest{From: m.Self(), Record: want})
			_, err := c.Announce(ctx, req)
			return err
		})
		if err == nil {
			return nil
		}
	}
	// No peer accepted this node's updated registry record. The peers' addresses may have changed
	// too, so fetch the current ones from the nodes named in --join, and try once more.
	_ = m.refreshFromSeeds(ctx)
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	_, err := r.Announce(ctx, req)
	return err
}

// AwaitRegistered waits until the local replica of the registry lists this node. After a join, that
// requires receiving a Raft snapshot from the meta group's leader. Registrar.Run must already have
// been started, in case the node's address has changed since it was assigned its ID.
func (r *Registrar) AwaitRegistered(ctx context.Context, local *meta.Registry) error {
	m := r.members
	ctx, cancel := m.withStartupTimeout(ctx)
	defer cancel()
	for local.Find(m.NodeID()) == nil {
		select {
		case <-time.After(10 * time.Millisecond):
		case err := <-m.cfg.Life.Fatal():
			return err
		case <-ctx.Done():
			return fmt.Errorf("node %d joined cluster %s but received no cluster metadata; "+
				"check that the other nodes can reach %s, then restart it",
				m.NodeID(), m.ClusterID(), m.address)
		}
	}
	return nil
}
