package membership

import (
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// Members returns the nodes that have an address and have not been removed, and the meta group's
// log index at which that list was current. The index is 0 if the list comes from the cluster's
// bootstrap spec.
func (m *Manager) Members() (ms []*kvdv1.Member, version uint64) {
	nodes, index := m.Nodes()
	shares := meta.CacheShares(nodes)
	for _, node := range nodes {
		if node.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
			continue
		}
		if addr, ok := m.AddressOf(node.GetNodeId()); ok {
			share := shares[node.GetNodeId()]
			ms = append(ms, &kvdv1.Member{
				NodeId:      node.GetNodeId(),
				Address:     addr,
				CacheId:     share.ID,
				CacheWeight: share.Weight,
				Role:        node.GetRole(),
				HostId:      node.GetHostId(),
			})
		}
	}
	return ms, index
}

// Alive reports whether another member is running, as far as this node knows. Between nodes that
// exchange streams, that means that it is connected. A cache node takes another for alive until
// gossip says otherwise or the servers take it off the member list. A request to it may still fail,
// which package peerhealth records.
func (m *Manager) Alive(id uint64) bool {
	r := m.Node(id)
	if r == nil || removed(r) || id == m.NodeID() {
		return false
	}
	if m.exchangesStreams(r) {
		return m.Connected(id)
	}
	return !m.goneByGossip(id) || m.gossipIsCutOff()
}

func (m *Manager) goneByGossip(id uint64) bool {
	member, known := m.gossiped.Load(id)
	return known && isGone(member.(gossip.Member))
}

// gossipIsCutOff reports whether gossip has given up on a server that this node is connected to, as
// when a firewall blocks only its port. It then says nothing about the other nodes either.
func (m *Manager) gossipIsCutOff() bool {
	return slices.ContainsFunc(m.Servers(), func(p Peer) bool {
		return m.Connected(p.NodeID) && m.goneByGossip(p.NodeID)
	})
}

// LivePeers returns the IDs of the other members that are alive.
func (m *Manager) LivePeers() (ids []uint64) {
	for _, p := range m.Peers() {
		if m.Alive(p.NodeID) {
			ids = append(ids, p.NodeID)
		}
	}
	return ids
}

// Alone reports whether the cluster has no member other than this node.
func (m *Manager) Alone() bool { return len(m.Peers()) == 0 }
