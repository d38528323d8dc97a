package membership

import (
	"cmp"
	"encoding/json"
	"fmt"
	"path/filepath"
	"slices"

	"google.golang.org/protobuf/encoding/protojson"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

const (
	viewFile = "nodes.json"
	// bootstrapIndex is the Raft log index of the meta group's initial state.
	bootstrapIndex = 1
)

// view is an immutable snapshot of the node registry as of a log index of the meta group. It is
// cached on disk because a node must find its peers before it can read the meta group. A stale view
// only delays connections.
type view struct {
	index uint64
	nodes []*kvdv1.NodeRecord // sorted by ID
}

// Nodes returns the newest known version of the node registry, including removed nodes, and the
// meta group's log index of that version. The records must not be modified.
func (m *Manager) Nodes() (nodes []*kvdv1.NodeRecord, index uint64) {
	if v := m.view.Load(); v != nil {
		return v.nodes, v.index
	}
	return m.Spec().GetNodes(), bootstrapIndex
}

// Node returns the record of a node, or nil if it is unknown.
func (m *Manager) Node(id uint64) *kvdv1.NodeRecord {
	nodes, _ := m.Nodes()
	return meta.FindNode(nodes, id)
}

// Capacity returns what a node has published about its size, or nil.
func (m *Manager) Capacity(id uint64) *kvdv1.NodeCapacity { return m.Node(id).GetCapacity() }

// WriteLimits returns the limits of a writable namespace with the current members.
func (m *Manager) WriteLimits(ns *kvdv1.NamespaceInfo) meta.WriteLimits {
	nodes, _ := m.Nodes()
	return meta.WriteLimitsOf(ns, nodes)
}

// Subscribe registers f to be called whenever the result of Nodes changes. f must not block.
func (m *Manager) Subscribe(f func()) {
	m.viewMu.Lock()
	defer m.viewMu.Unlock()
	m.subscribers = append(m.subscribers, f)
}

// OnConflict registers f to be called when a peer reports another process with this node's
// identity. A component that gives access to the node's memory must then revoke it.
func (m *Manager) OnConflict(f func()) {
	m.viewMu.Lock()
	defer m.viewMu.Unlock()
	m.onConflict = append(m.onConflict, f)
}

// Update adopts the given version of the node registry if its log index is higher than that of the
// current one. If the new version marks this node as removed, the node stops.
func (m *Manager) Update(index uint64, nodes []*kvdv1.NodeRecord) {
	m.viewMu.Lock()
	old, oldIndex := m.Nodes()
	if index <= oldIndex || len(nodes) == 0 {
		m.viewMu.Unlock()
		return
	}
	next := &view{index, nodes}
	m.view.Store(next)
	for _, r := range old {
		if meta.FindNode(nodes, r.GetNodeId()).GetAddress() != r.GetAddress() {
			m.reported.Delete(r.GetNodeId())
		}
		if meta.FindNode(nodes, r.GetNodeId()) == nil {
			m.forget(r, nodes)
		}
	}
	if err := m.saveView(next); err != nil {
		m.log.Warn("failed to save the member list", "err", err)
	}
	subscribers := m.subscribers
	m.viewMu.Unlock()

	for _, notify := range subscribers {
		notify()
	}
	if err := m.CheckNotRemoved(); err != nil && m.cfg.Life.Hosting() {
		m.cfg.Life.Fail(err)
	}
}

// CheckNotRemoved returns ErrRefused if an operator is known to have removed this node from the
// cluster, and datadir.ErrDamaged if the directory belongs to a node that has since been replaced
// by a new member.
func (m *Manager) CheckNotRemoved() error {
	switch r := m.Node(m.NodeID()); {
	case removed(r) && r.GetReplacedBy() != 0, m.replacementHasAddress(r, m.address):
		return fmt.Errorf("%w: the directory belongs to node %d, which node %d has replaced",
			datadir.ErrDamaged, r.GetNodeId(), r.GetReplacedBy())
	case removed(r):
		return refused("%s", removedMessage(r))
	}
	return nil
}

func removed(r *kvdv1.NodeRecord) bool { return r.GetState() == meta.Removed }

func removedMessage(r *kvdv1.NodeRecord) string {
	return fmt.Sprintf("node %d is %s and its ID cannot be reused; start it with an empty directory and --join",
		r.GetNodeId(), meta.StateName(r.GetState()))
}

// Peers returns all other nodes that have an address and are not removed.
func (m *Manager) Peers() (peers []Peer) {
	nodes, _ := m.Nodes()
	for _, r := range nodes {
		if id := r.GetNodeId(); !removed(r) && id != m.NodeID() {
			if addr, ok := m.AddressOf(id); ok {
				peers = append(peers, Peer{id, addr})
			}
		}
	}
	return peers
}

// Servers returns the peers that are servers.
func (m *Manager) Servers() []Peer {
	return slices.DeleteFunc(m.Peers(), func(p Peer) bool { return meta.IsCache(m.Node(p.NodeID)) })
}

// Redundant reports whether the cluster keeps enough replicas to rebuild a node. A node that has no
// identity yet infers this from its own configuration.
func (m *Manager) Redundant() bool {
	const minReplicas = 3
	if m.isCache() {
		return true
	}
	spec := m.Spec()
	if spec == nil {
		return len(m.cfg.Join) > 0 && m.cfg.Replication >= minReplicas &&
			(m.cfg.BootstrapExpect == 0 || m.cfg.BootstrapExpect >= minReplicas)
	}
	nodes, _ := m.Nodes()
	members := len(slices.DeleteFunc(meta.Servers(nodes), removed))
	return members >= minReplicas && max(spec.GetReplication(), spec.GetTargetReplication()) >= minReplicas
}

// replacementHasAddress reports whether the member r has been replaced by a node with the given
// address.
func (m *Manager) replacementHasAddress(r *kvdv1.NodeRecord, addr string) bool {
	return r.GetReplacedBy() != 0 && m.Node(r.GetReplacedBy()).GetAddress() == addr
}

// Hosts returns the hosts of this node, all members and the join addresses. A peer's certificate
// must be valid for one of them.
func (m *Manager) Hosts() (hosts []string) {
	addrs := append(slices.Clone(m.cfg.Join), m.address)
	nodes, _ := m.Nodes()
	for _, r := range nodes {
		if !removed(r) {
			addrs = append(addrs, r.GetAddress())
		}
	}
	for _, addr := range addrs {
		if host, _, err := SplitJoinAddress(addr); err == nil {
			hosts = append(hosts, host)
		}
	}
	return hosts
}

// AddressOf returns a node's address. It prefers the address that the node reported in a Hello
// request. If there is none, or connecting to it fails, it uses the address in the node registry.
// It returns false if the address is unknown or now belongs to the node's replacement.
func (m *Manager) AddressOf(id uint64) (string, bool) {
	if id == m.NodeID() {
		return m.address, true
	}
	r := m.Node(id)
	addr := r.GetAddress()
	if reported, ok := m.reported.Load(id); ok && reported != addr && !m.transport.Failing(reported.(string)) {
		addr = reported.(string)
	}
	return addr, addr != "" && !m.replacementHasAddress(r, addr)
}

// Resolve implements peer.Members. It is like AddressOf, but falls back to the address from gossip
// while the regular one is unreachable.
func (m *Manager) Resolve(to raft.NodeID) (string, bool) {
	id := uint64(to)
	addr, ok := m.AddressOf(id)
	if hint, hinted := m.gossiped.Load(id); ok && hinted && m.transport.Failing(addr) {
		return cmp.Or(hint.(gossip.Member).Address, addr), true
	}
	return addr, ok
}

// noteAddress remembers the address that a member reports for itself. A new address is normally
// committed to the node registry through Raft, but if most servers change their addresses at once,
// there is no quorum until they have found each other through these reports. A report is ignored if
// another process is connected under the same node ID.
func (m *Manager) noteAddress(from *kvdv1.Identity, r *kvdv1.NodeRecord) {
	id := from.GetNodeId()
	if r == nil || id == m.NodeID() || !m.IsMember(from, id) || validateRecord(r) != nil || m.HasOtherBoot(from) {
		return
	}
	m.reported.Store(id, r.GetAddress())
	m.transport.ReportUp(raft.NodeID(id))
}

// viewJSON is the encoding of the node registry as cached on disk.
type viewJSON struct {
	Index uint64            `json:"index"`
	Nodes []json.RawMessage `json:"nodes"`
}

func (m *Manager) saveView(v *view) error {
	if m.dir == nil {
		return nil
	}
	j := viewJSON{Index: v.index}
	for _, r := range v.nodes {
		b, err := protojson.Marshal(r)
		if err != nil {
			return fmt.Errorf("encode an entry of the member list: %w", err)
		}
		j.Nodes = append(j.Nodes, b)
	}
	return datadir.WriteRecord(fsutil.Private, filepath.Join(m.dir.Path(), viewFile), j)
}

func (m *Manager) loadView() error {
	var j *viewJSON
	if err := datadir.ReadRecord(fsutil.Private, filepath.Join(m.dir.Path(), viewFile), &j); err != nil || j == nil {
		return err
	}
	if j.Index == 0 || len(j.Nodes) == 0 {
		return fmt.Errorf("%s is corrupt: it lists %d nodes at log index %d, but neither number may be zero",
			viewFile, len(j.Nodes), j.Index)
	}
	v := &view{index: j.Index}
	for _, raw := range j.Nodes {
		r := &kvdv1.NodeRecord{}
		if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(raw, r); err != nil {
			return fmt.Errorf("%s is corrupt: %w", viewFile, err)
		}
		v.nodes = append(v.nodes, r)
	}
	m.view.Store(v)
	return nil
}
