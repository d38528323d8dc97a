package membership

import (
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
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

// ConnectedPeers returns the IDs of the other members that this node is connected to.
func (m *Manager) ConnectedPeers() (ids []uint64) {
	members, _ := m.Members()
	for _, member := range members {
		id := member.GetNodeId()
		if id != m.NodeID() && m.Connected(id) {
			ids = append(ids, id)
		}
	}
	return ids
}

// Alone reports whether the cluster has no member other than this node.
func (m *Manager) Alone() bool { return len(m.Peers()) == 0 }
