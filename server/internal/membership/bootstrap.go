package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/datadir"
	"github.com/kvd-io/kvd/server/internal/meta"
)

// Establish returns once the node has a durable identity in an active cluster. A new node
// bootstraps the cluster or waits for the coordinator to do so. An existing node verifies its
// identity with the peers it can reach. The Peer service must already be running.
func (m *Manager) Establish(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, m.cfg.BootstrapTimeout)
	defer cancel()
	if m.Identity() == nil && m.cfg.Bootstrap {
		if err := m.createCluster(ctx); err != nil {
			return err
		}
	}
	switch id := m.Identity(); {
	case id != nil && id.Active:
		return m.verifyIdentity(ctx)
	case id != nil && id.Coordinator:
		return m.distributeManifest(ctx)
	}
	return m.awaitActivation(ctx)
}

// createCluster collects the records of the initial nodes and stores a new manifest.
func (m *Manager) createCluster(ctx context.Context) error {
	self := m.record()
	self.Address, _ = m.AddressOf(m.NodeID())
	nodes := []*kvdv1.NodeRecord{self}
	for _, p := range m.Peers() {
		r, err := m.awaitInitialNode(ctx, p)
		if err != nil {
			return err
		}
		nodes = append(nodes, r)
	}
	manifest := newManifest(m.cfg, nodes)
	if err := m.saveIdentity(&datadir.Identity{Manifest: manifest, NodeID: m.NodeID(), Coordinator: true}); err != nil {
		return err
	}
	log := m.log.With("nodes", len(nodes), "replication", manifest.GetReplication(),
		"target_replication", m.cfg.Replication)
	log.Info("created cluster", "cluster", manifest.GetClusterId(), "shards", manifest.GetShards())
	if len(nodes) > 1 && manifest.GetTargetReplication() != 0 {
		log.Warn("too few nodes for the replication factor; shards have fewer replicas until more nodes join")
	}
	return nil
}

// awaitInitialNode waits for p to respond, checks that it is new, and returns its record.
func (m *Manager) awaitInitialNode(ctx context.Context, p Peer) (*kvdv1.NodeRecord, error) {
	var resp *kvdv1.HelloResponse
	log := m.log.With("peer", p.NodeID, "address", p.Address)
	err := retry(ctx, log, "waiting for a peer before bootstrap", func() (err error) {
		resp, err = m.hello(ctx, p)
		return err
	})
	switch {
	case errors.Is(err, ErrRefused):
		return nil, err
	case err != nil:
		return nil, refused("node %d at %s did not respond within %v (%w); bootstrap needs all nodes in --peers",
			p.NodeID, p.Address, m.cfg.BootstrapTimeout, err)
	case resp.GetSelf().GetClusterId() != "":
		return nil, m.clusterExistsError(p, resp)
	}
	if err := checkProtocol(m.Self(), resp.GetSelf()); err != nil {
		return nil, refused("%s", status.Convert(err).Message())
	}
	r := cmp.Or(resp.GetRecord(), &kvdv1.NodeRecord{})
	r.NodeId, r.Address = p.NodeID, p.Address
	return r, nil
}

// newManifest returns the manifest of a new cluster and takes ownership of nodes. If there are too
// few of them, the replication factor starts lower and grows as nodes join.
func newManifest(cfg Config, nodes []*kvdv1.NodeRecord) *kvdv1.Manifest {
	for _, r := range nodes {
		r.Incarnation, r.State = RandomID(), meta.Active
	}
	slices.SortFunc(nodes, func(a, b *kvdv1.NodeRecord) int { return cmp.Compare(a.GetNodeId(), b.GetNodeId()) })
	largestOdd := uint32(len(nodes)-1) | 1
	m := &kvdv1.Manifest{
		Format:        datadir.ManifestFormat,
		ClusterId:     fmt.Sprintf("%016x%016x", RandomID(), RandomID()),
		HashSeed:      RandomID(),
		Shards:        cfg.Shards,
		Replication:   min(cfg.Replication, largestOdd),
		Nodes:         nodes,
		CreatedUnixMs: cfg.Clock.Now().UnixMilli(),
	}
	if m.GetReplication() < cfg.Replication {
		m.TargetReplication = cfg.Replication
	}
	return m
}

// clusterExistsError rejects an empty data directory because peer p already has a cluster.
func (m *Manager) clusterExistsError(p Peer, resp *kvdv1.HelloResponse) error {
	advice := "is not a member; correct --peers, or use --join instead to join that cluster"
	if meta.FindNode(resp.GetNodes(), m.NodeID()) != nil {
		advice = "is a member and could vote twice without its data. If the directory was moved, move it back. " +
			"If it is lost, add a new node with --join and decommission this one"
	}
	return refused("%s is empty, but node %d at %s already belongs to cluster %s. Node %d %s",
		m.dir.Path(), p.NodeID, p.Address, resp.GetSelf().GetClusterId(), m.NodeID(), advice)
}

// distributeManifest runs both bootstrap phases on the coordinator.
func (m *Manager) distributeManifest(ctx context.Context) error {
	err := m.forEachInitialPeer(ctx, func(c kvdv1.PeerClient, id uint64) error {
		_, err := c.Adopt(ctx, &kvdv1.AdoptRequest{Manifest: m.Manifest(), NodeId: id})
		return err
	})
	if err != nil {
		return err
	}
	if err := m.activate(); err != nil {
		return err
	}
	return m.forEachInitialPeer(ctx, func(c kvdv1.PeerClient, _ uint64) error {
		_, err := c.Activate(ctx, &kvdv1.ActivateRequest{ClusterId: m.ClusterID()})
		return err
	})
}

// forEachInitialPeer calls f for every other node in the manifest, retrying transient errors.
func (m *Manager) forEachInitialPeer(ctx context.Context, f func(c kvdv1.PeerClient, id uint64) error) error {
	for _, r := range m.Manifest().GetNodes() {
		id, addr := r.GetNodeId(), r.GetAddress()
		if id == m.NodeID() {
			continue
		}
		err := retry(ctx, m.log.With("peer", id, "address", addr), "waiting for a peer during bootstrap", func() error {
			conn, err := m.transport.Conn(addr)
			if err == nil {
				err = f(kvdv1.NewPeerClient(conn), id)
			}
			if status.Code(err) == codes.FailedPrecondition {
				return refused("node %d at %s: %s", id, addr, status.Convert(err).Message())
			}
			return err
		})
		if errors.Is(err, ErrRefused) {
			return err
		}
		if err != nil {
			return fmt.Errorf("bootstrap of cluster %s is incomplete: node %d at %s is unreachable (%w); "+
				"restart this node once it is back", m.ClusterID(), id, addr, err)
		}
	}
	return nil
}

// activate durably sets Identity.Active. It is idempotent.
func (m *Manager) activate() error {
	m.identityMu.Lock()
	defer m.identityMu.Unlock()
	id := *m.Identity()
	if id.Active {
		return nil
	}
	id.Active = true
	if err := m.saveIdentityLocked(&id); err != nil {
		return err
	}
	close(m.activated)
	return nil
}

// awaitActivation waits for the coordinator to adopt and activate this node.
func (m *Manager) awaitActivation(ctx context.Context) error {
	progress := time.NewTicker(10 * time.Second)
	defer progress.Stop()
	for {
		if err := m.pollActivePeers(ctx); err != nil {
			return err
		}
		select {
		case <-m.activated:
			return nil
		case <-time.After(retryInterval):
		case <-progress.C:
			m.log.Info("waiting for a peer to bootstrap the cluster", "peers", m.cfg.Peers)
		case <-ctx.Done():
			return refused("%s is empty and no peer bootstrapped a cluster within %v; start one node with --bootstrap",
				m.dir.Path(), m.cfg.BootstrapTimeout)
		}
	}
}

// pollActivePeers checks whether a peer has already completed bootstrap. If so, a node that has
// stored its cluster identity missed the Activate RPC and activates itself. A node without an
// identity has lost its data and is rejected.
func (m *Manager) pollActivePeers(ctx context.Context) error {
	for _, p := range m.Peers() {
		switch resp, err := m.hello(ctx, p); {
		case errors.Is(err, ErrRefused):
			return err
		case err != nil || !resp.GetActive():
		case m.Identity() == nil:
			return m.clusterExistsError(p, resp)
		case resp.GetSelf().GetClusterId() == m.ClusterID():
			return m.activate()
		}
	}
	return nil
}

// Adopt implements kvdv1.PeerServer.
func (m *Manager) Adopt(_ context.Context, req *kvdv1.AdoptRequest) (*kvdv1.AdoptResponse, error) {
	m.identityMu.Lock()
	defer m.identityMu.Unlock()
	switch current := m.Manifest(); {
	case req.GetNodeId() != m.NodeID():
		return nil, wrongCluster("this is node %d, not node %d", m.NodeID(), req.GetNodeId())
	case current != nil && !proto.Equal(current, req.GetManifest()):
		return nil, wrongCluster("this node already belongs to cluster %s", current.GetClusterId())
	case current != nil:
		return &kvdv1.AdoptResponse{}, nil
	case m.cfg.Bootstrap:
		return nil, wrongCluster("this node is bootstrapping its own cluster; pass --bootstrap to only one node")
	}
	id := &datadir.Identity{Manifest: req.GetManifest(), NodeID: m.NodeID()}
	if err := id.Validate(); err != nil {
		return nil, wrongCluster("invalid manifest: %v", err)
	}
	if err := m.saveIdentityLocked(id); err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	m.log.Info("stored the cluster manifest", "cluster", m.ClusterID())
	return &kvdv1.AdoptResponse{}, nil
}

// Activate implements kvdv1.PeerServer.
func (m *Manager) Activate(_ context.Context, req *kvdv1.ActivateRequest) (*kvdv1.ActivateResponse, error) {
	if m.Identity() == nil || m.ClusterID() != req.GetClusterId() {
		return nil, wrongCluster("this node does not have the manifest of cluster %s", req.GetClusterId())
	}
	if err := m.activate(); err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	return &kvdv1.ActivateResponse{}, nil
}
