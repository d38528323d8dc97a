package membership

import (
	"context"
	"fmt"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// oldestProtocol returns the oldest protocol version that a node speaks with a peer.
//
// kvd 0.2 and 0.3 both speak version 29, but a leader of 0.2 would not recognize this build's uploads. Such a node
// states no format of log entries, and is not offered that version.
func oldestProtocol(n, peer *kvdv1.Identity) uint32 {
	const shared = 29
	if peer.GetProtocol() == shared && peer.GetEntryFormat() == 0 {
		return max(n.GetMinProtocol(), shared+1)
	}
	return n.GetMinProtocol()
}

// checkProtocol returns a status error unless two nodes have a protocol version in common.
func checkProtocol(a, b *kvdv1.Identity) error {
	name := func(n *kvdv1.Identity) string { return fmt.Sprintf("node %d", n.GetNodeId()) }
	versions := func(n, peer *kvdv1.Identity) compat.Range {
		return compat.Range{Min: oldestProtocol(n, peer), Max: n.GetProtocol()}
	}
	if err := compat.CheckProtocol(name(a), versions(a, b), name(b), versions(b, a)); err != nil {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_PROTOCOL, "%v", err)
	}
	return nil
}

// IsMember reports whether the claimed identity matches the one registered for the given node ID in
// this cluster.
func (m *Manager) IsMember(claimed *kvdv1.Identity, id uint64) bool {
	r := m.Node(id)
	return r != nil && claimed.GetClusterId() == m.ClusterID() && claimed.GetNodeId() == id &&
		claimed.GetIncarnation() == r.GetIncarnation()
}

// CheckPeer returns a status error unless a request comes from a compatible, current member and is
// addressed to this node's incarnation.
func (m *Manager) CheckPeer(from *kvdv1.Identity, toIncarnation uint64) error {
	self := m.Identity()
	if self == nil {
		return rpcerr.ErrStarting
	}
	id := from.GetNodeId()
	switch r := m.Node(id); {
	case from.GetClusterId() != m.ClusterID():
		return wrongCluster("node %d belongs to cluster %q, not %q", id, from.GetClusterId(), m.ClusterID())
	case r == nil:
		return wrongCluster("node %d is not a member of cluster %s", id, m.ClusterID())
	case from.GetIncarnation() != r.GetIncarnation():
		return wrongCluster(
			"node %d has incarnation (data directory ID) %016x, but %016x is registered; its data directory was replaced",
			id, from.GetIncarnation(), r.GetIncarnation())
	case removed(r):
		return wrongCluster("%s", removedMessage(r))
	case rolledBack(from.GetBoots(), m.boots.lastSeen(id)) && !m.HasOtherBoot(from):
		return rolledBackStatus(id)
	case toIncarnation != self.Incarnation():
		return wrongCluster("node %d expected this node to have incarnation (data directory ID) %016x, but it has %016x",
			id, toIncarnation, self.Incarnation())
	}
	return checkProtocol(m.Self(), from)
}

// Hello implements kvdv1.PeerServer.
func (m *Manager) Hello(ctx context.Context, req *kvdv1.HelloRequest) (*kvdv1.HelloResponse, error) {
	from := req.GetFrom()
	m.recordServerRequest(ctx, from)
	resp := &kvdv1.HelloResponse{Self: m.Self(), Record: m.record(), Damaged: m.cfg.Life.Damage() != nil}
	resp.Self.MinProtocol = oldestProtocol(resp.Self, from) // the caller checks the versions too
	if resp.GetSelf().GetClusterId() != "" {
		m.noteAddress(from, req.GetRecord())
		if nodes, index := m.Nodes(); index > req.GetNodesIndex() {
			resp.Nodes = nodes
			resp.NodesIndex = index
		}
		resp.LastSeen = m.boots.lastSeen(from.GetNodeId())
		resp.OtherBoots = m.inbound.otherBoots(from.GetNodeId(), from.GetBootId())
	}
	return resp, nil
}

// call passes f a client for the node at addr and a context that expires after helloTimeout.
func (m *Manager) call(ctx context.Context, addr string, f func(context.Context, kvdv1.PeerClient) error) error {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	conn, err := m.transport.Conn(addr)
	if err != nil {
		return err
	}
	return f(ctx, kvdv1.NewPeerClient(conn))
}

// probe sends Hello to whichever process listens at addr.
func (m *Manager) probe(ctx context.Context, addr string) (resp *kvdv1.HelloResponse, err error) {
	req := &kvdv1.HelloRequest{From: m.Self()}
	// The peer's response includes its node registry only if that is newer than NodesIndex, the
	// Raft log index of this node's version. A starting node leaves NodesIndex unset, because
	// Verify needs every server's registry to check this node's identity against.
	if _, index := m.Nodes(); m.cfg.Life.Hosting() {
		req.NodesIndex = index
	}
	err = m.call(ctx, addr, func(ctx context.Context, c kvdv1.PeerClient) error {
		resp, err = c.Hello(ctx, req)
		return err
	})
	return resp, err
}

// hello sends Hello to a peer and adopts the peer's version of the node registry if that is newer.
// If a different node responds, hello returns both the response and an error.
func (m *Manager) hello(ctx context.Context, p Peer) (*kvdv1.HelloResponse, error) {
	resp, err := m.probe(ctx, p.Address)
	switch got := resp.GetSelf().GetNodeId(); {
	case err != nil:
		return nil, err
	case got == 0:
		return resp, fmt.Errorf("expected node %d at %s, found a node that has no ID yet", p.NodeID, p.Address)
	case got != p.NodeID:
		return resp, fmt.Errorf("expected node %d at %s, found node %d", p.NodeID, p.Address, got)
	}
	if m.IsMember(resp.GetSelf(), p.NodeID) && checkProtocol(m.Self(), resp.GetSelf()) == nil {
		m.Update(resp.GetNodesIndex(), resp.GetNodes())
	}
	return resp, nil
}

// HelloAll returns the Hello responses of this node and of all members that respond within a
// second, by node ID. It also adopts the newest version of the node registry found in the
// responses.
func (m *Manager) HelloAll(ctx context.Context) map[uint64]*kvdv1.HelloResponse {
	return m.helloEach(ctx, m.Peers())
}

func (m *Manager) helloEach(ctx context.Context, peers []Peer) map[uint64]*kvdv1.HelloResponse {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	responses := map[uint64]*kvdv1.HelloResponse{m.NodeID(): {Self: m.Self(), Record: m.record()}}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, p := range peers {
		wg.Go(func() {
			if resp, err := m.hello(ctx, p); err == nil && m.IsMember(resp.GetSelf(), p.NodeID) {
				mu.Lock()
				defer mu.Unlock()
				responses[p.NodeID] = resp
			}
		})
	}
	wg.Wait()
	return responses
}
