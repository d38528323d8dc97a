package meta

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

// Short names for the node states.
const (
	Joining         = kvdv1.NodeState_NODE_STATE_JOINING
	Active          = kvdv1.NodeState_NODE_STATE_ACTIVE
	Draining        = kvdv1.NodeState_NODE_STATE_DRAINING
	Decommissioning = kvdv1.NodeState_NODE_STATE_DECOMMISSIONING
	Removed         = kvdv1.NodeState_NODE_STATE_REMOVED
)

// Registry holds a record for every server that has ever been a member, and for the current cache
// nodes. The record of a cache node is deleted when the node stays unreachable. A node ID is never
// given to another data directory.
type Registry struct {
	// onChange is called when the registry changes, with the Raft log index of the change and all
	// node records. It must not block.
	onChange func(index uint64, Nodes []*kvdv1.NodeRecord)
	nodes    atomic.Pointer[[]*kvdv1.NodeRecord]

	entryFormat atomic.Uint32 // see upgrade.go
}

// MaxNodeText is the maximum length of each string in a node record, in bytes.
const MaxNodeText = 255

// NewRegistry returns an empty registry that reports changes to onChange.
func NewRegistry(onChange func(index uint64, nodes []*kvdv1.NodeRecord)) *Registry {
	return &Registry{onChange: onChange}
}

// Nodes returns all records, sorted by node ID. The caller must not modify the result. It is empty
// on a joining node until the first Raft snapshot arrives.
func (r *Registry) Nodes() []*kvdv1.NodeRecord {
	if nodes := r.nodes.Load(); nodes != nil {
		return *nodes
	}
	return nil
}

// IsCache reports whether r describes a cache node, which takes part in no Raft group.
func IsCache(r *kvdv1.NodeRecord) bool { return r.GetRole() == kvdv1.Role_ROLE_CACHE }

// Servers returns a new slice with the records that describe servers, as opposed to cache nodes.
func Servers(nodes []*kvdv1.NodeRecord) []*kvdv1.NodeRecord {
	return slices.DeleteFunc(slices.Clone(nodes), IsCache)
}

// Eligible returns the number of nodes that can hold replicas.
func (r *Registry) Eligible() (count int) {
	for _, n := range Servers(r.Nodes()) {
		switch n.GetState() {
		case Active:
			count++
		case Draining, Decommissioning:
			if n.GetLeadersOnly() {
				count++
			}
		}
	}
	return count
}

// Find returns the record of a node, or nil.
func (r *Registry) Find(id uint64) *kvdv1.NodeRecord { return FindNode(r.Nodes(), id) }

// FindNode returns the record in nodes with the given ID, or nil.
func FindNode(nodes []*kvdv1.NodeRecord, id uint64) *kvdv1.NodeRecord {
	i := slices.IndexFunc(nodes, func(n *kvdv1.NodeRecord) bool { return n.GetNodeId() == id })
	if i < 0 {
		return nil
	}
	return nodes[i]
}

// set replaces all node records, which must be sorted by node ID.
func (r *Registry) set(index uint64, nodes []*kvdv1.NodeRecord) {
	r.nodes.Store(&nodes)
	if len(nodes) > 0 {
		r.onChange(index, nodes)
	}
}

func nodeKey(id uint64) []byte { return binary.BigEndian.AppendUint64(nil, id) }

// decodeNode decodes and validates a stored record. Errors wrap engine.ErrCorrupt.
func decodeNode(key, value []byte) (*kvdv1.NodeRecord, error) {
	n := &kvdv1.NodeRecord{}
	if err := proto.Unmarshal(value, n); err != nil {
		return nil, fmt.Errorf("%w: decode node record: %w", engine.ErrCorrupt, err)
	}
	if len(key) != 8 || binary.BigEndian.Uint64(key) != n.GetNodeId() ||
		n.GetNodeId() == 0 || n.GetIncarnation() == 0 || n.GetState() == kvdv1.NodeState_NODE_STATE_UNSPECIFIED {
		return nil, fmt.Errorf("%w: invalid node record at key %x: ID %d, incarnation %016x, state %v",
			engine.ErrCorrupt, key, n.GetNodeId(), n.GetIncarnation(), n.GetState())
	}
	return n, nil
}

// NodeResult is the outcome of a NodeOp.
type NodeResult struct {
	Node     *kvdv1.NodeRecord
	Rejected string // why the operation was rejected; empty on success
}

// apply applies a change to the node registry. It is idempotent, so an operation with an unknown
// outcome can be retried.
func (r *Registry) apply(b *engine.Batch, index uint64, now int64, op *kvdv1.NodeOp) (NodeResult, error) {
	nodes := slices.Clone(r.Nodes())
	var changed *kvdv1.NodeRecord
	switch c := op.GetChange().(type) {
	case *kvdv1.NodeOp_Join:
		for _, n := range nodes {
			if n.GetIncarnation() == c.Join.GetIncarnation() {
				return NodeResult{Node: n}, nil // the join is a retry, so return the ID that it was given before
			}
		}
		last, err := lastNodeID(b, nodes)
		if err != nil {
			return NodeResult{}, err
		}
		if id := c.Join.GetNodeId(); IsCache(c.Join) && (id > last || FindNode(nodes, id) != nil) {
			return NodeResult{Rejected: fmt.Sprintf("node %d is not a forgotten cache node of this cluster", id)}, nil
		}
		changed = proto.Clone(c.Join).(*kvdv1.NodeRecord)
		changed.NodeId = last + 1
		changed.State = Joining
		changed.PairedWith = 0
		if IsCache(changed) {
			// A cache node is active at once, because it has no Raft log to catch up with.
			changed.NodeId = cmp.Or(c.Join.GetNodeId(), last+1)
			changed.State = Active
		}
		changed.JoinedUnixMs, changed.SinceUnixMs = now, now
	case *kvdv1.NodeOp_Update:
		have := FindNode(nodes, c.Update.GetNodeId())
		if why := checkUpdate(have, c.Update); why != "" {
			return NodeResult{Node: have, Rejected: why}, nil
		}
		changed = proto.Clone(have).(*kvdv1.NodeRecord)
		changed.Address = c.Update.GetAddress()
		changed.Version = c.Update.GetVersion()
		changed.Zone = c.Update.GetZone()
		changed.Rack = c.Update.GetRack()
		changed.Host = c.Update.GetHost()
		changed.HostId = c.Update.GetHostId()
		changed.CacheBytes = c.Update.GetCacheBytes()
		changed.Capacity = c.Update.GetCapacity()
		changed.HasWriteDir = c.Update.GetHasWriteDir()
		if changed.Zone != have.GetZone() || changed.Rack != have.GetRack() || changed.Host != have.GetHost() {
			changed.PairedWith = 0 // so that the pair is examined again
		}
	case *kvdv1.NodeOp_StateChange:
		have := FindNode(nodes, c.StateChange.GetNodeId())
		if have != nil && have.GetState() == c.StateChange.GetTo() &&
			have.GetLeadersOnly() == c.StateChange.GetLeadersOnly() {
			return NodeResult{Node: have}, nil
		}
		if why := CheckTransition(have, c.StateChange); why != "" {
			return NodeResult{Node: have, Rejected: why}, nil
		}
		changed = proto.Clone(have).(*kvdv1.NodeRecord)
		changed.State = c.StateChange.GetTo()
		changed.SinceUnixMs = now
		changed.LeadersOnly = c.StateChange.GetLeadersOnly() && changed.State == Draining
		if by := c.StateChange.GetReplacedBy(); by != 0 {
			changed.ReplacedBy = by
			changed.Damage = c.StateChange.GetDamage()
		}
	case *kvdv1.NodeOp_Forget:
		return NodeResult{}, r.forget(b, index, c.Forget)
	default:
		return NodeResult{}, errUnsupported(op)
	}
	if err := putNode(b, changed); err != nil {
		return NodeResult{}, err
	}
	if i := slices.Index(nodes, FindNode(nodes, changed.GetNodeId())); i >= 0 {
		nodes[i] = changed
	} else {
		nodes = append(nodes, changed)
		slices.SortFunc(nodes, func(a, b *kvdv1.NodeRecord) int { return cmp.Compare(a.GetNodeId(), b.GetNodeId()) })
	}
	err := r.setPaired(b, index, nodes)
	return NodeResult{Node: r.Find(changed.GetNodeId())}, err
}

// setPaired is like set, but first repairs and stores the pairs of the nodes. It modifies nodes.
func (r *Registry) setPaired(b *engine.Batch, index uint64, nodes []*kvdv1.NodeRecord) error {
	for _, n := range repairPairs(nodes) {
		if err := putNode(b, n); err != nil {
			return err
		}
	}
	r.set(index, nodes)
	return nil
}

// forget deletes the record of a cache node. It keeps the record of a node that an operator has
// removed, because that record prevents the node from joining again.
func (r *Registry) forget(b *engine.Batch, index, id uint64) error {
	node := r.Find(id)
	if !IsCache(node) || node.GetState() == Removed {
		return nil
	}
	last, err := lastNodeID(b, r.Nodes())
	if err != nil {
		return err
	}
	if err := b.PutAux(auxLastNode, nil, nodeKey(last)); err != nil {
		return err
	}
	if err := b.DeleteAux(auxNode, nodeKey(id)); err != nil {
		return err
	}
	others := slices.DeleteFunc(slices.Clone(r.Nodes()), func(n *kvdv1.NodeRecord) bool { return n == node })
	return r.setPaired(b, index, others)
}

// lastNodeID returns the highest node ID ever issued.
func lastNodeID(b *engine.Batch, nodes []*kvdv1.NodeRecord) (last uint64, err error) {
	err = b.ScanAux(auxLastNode, nil, nil, func(_, value []byte) (_ bool, err error) {
		last, err = decodeLastNode(value)
		return false, err
	})
	if len(nodes) > 0 {
		last = max(last, nodes[len(nodes)-1].GetNodeId())
	}
	return last, err
}

func decodeLastNode(value []byte) (uint64, error) {
	if len(value) != 8 {
		return 0, fmt.Errorf("%w: the highest node ID is stored as %x", engine.ErrCorrupt, value)
	}
	return binary.BigEndian.Uint64(value), nil
}

func putNode(b *engine.Batch, n *kvdv1.NodeRecord) error {
	return putRecord(b, auxNode, nodeKey(n.GetNodeId()), n)
}

func checkUpdate(have, want *kvdv1.NodeRecord) string {
	switch {
	case have == nil:
		return fmt.Sprintf("node %d does not exist", want.GetNodeId())
	case have.GetIncarnation() != want.GetIncarnation():
		return fmt.Sprintf("node %d has incarnation (data directory ID) %016x, not %016x",
			want.GetNodeId(), have.GetIncarnation(), want.GetIncarnation())
	case have.GetState() == Removed:
		return fmt.Sprintf("node %d has left the cluster", want.GetNodeId())
	}
	return ""
}

// Transitions lists the valid next states for each node state.
var Transitions = map[kvdv1.NodeState][]kvdv1.NodeState{
	Joining:         {Active, Decommissioning},
	Active:          {Draining, Decommissioning},
	Draining:        {Draining, Active, Decommissioning},
	Decommissioning: {Removed},
}

// CheckTransition returns why the state change m is invalid for the given node, or "" if it is
// valid.
func CheckTransition(have *kvdv1.NodeRecord, m *kvdv1.NodeStateChange) string {
	switch {
	case have == nil:
		return fmt.Sprintf("node %d does not exist; list the nodes with kvctl cluster members", m.GetNodeId())
	case !slices.Contains(Transitions[have.GetState()], m.GetTo()):
		return fmt.Sprintf("node %d cannot change state from %s to %s",
			m.GetNodeId(), StateName(have.GetState()), StateName(m.GetTo()))
	}
	return ""
}

// StateName returns the lowercase name of a state, for messages.
func StateName(s kvdv1.NodeState) string {
	return strings.ToLower(strings.TrimPrefix(s.String(), "NODE_STATE_"))
}

// StateChange returns the operation that moves a node to the given state.
func StateChange(id uint64, to kvdv1.NodeState) *kvdv1.NodeOp {
	return &kvdv1.NodeOp{Change: &kvdv1.NodeOp_StateChange{StateChange: &kvdv1.NodeStateChange{NodeId: id, To: to}}}
}

// Forget returns the operation that deletes the record of a cache node.
func Forget(id uint64) *kvdv1.NodeOp { return &kvdv1.NodeOp{Change: &kvdv1.NodeOp_Forget{Forget: id}} }
