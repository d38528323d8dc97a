package meta

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

// DefaultNamespace is the name of the namespace that is created at bootstrap.
const DefaultNamespace = "default"

const (
	defaultNamespaceID = 1
	// maxNamespaces is a soft limit. It is checked before proposing, so concurrent requests may
	// exceed it.
	maxNamespaces = 1024
)

// MaxNamespaceName is the maximum length of a namespace name, in bytes.
const MaxNamespaceName = 63

// namespaceName matches valid namespace names.
var namespaceName = regexp.MustCompile(`^[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?$`)

// Namespaces is the set of namespaces. It opens each one in the local arena.
type Namespaces struct {
	arena *arena.Arena
	known atomic.Pointer[namespaceSet]
}

type namespaceSet struct {
	byID   map[uint32]*kvdv1.NamespaceInfo
	byName map[string]*kvdv1.NamespaceInfo
}

// NewNamespaces returns an empty set of namespaces backed by a.
func NewNamespaces(a *arena.Arena) *Namespaces {
	n := &Namespaces{arena: a}
	n.known.Store(&namespaceSet{})
	return n
}

// ByID returns the namespace with the given ID, or nil.
func (n *Namespaces) ByID(id uint32) *kvdv1.NamespaceInfo { return n.known.Load().byID[id] }

// ByName returns the namespace with the given name, or nil.
func (n *Namespaces) ByName(name string) *kvdv1.NamespaceInfo {
	return n.known.Load().byName[name]
}

// Count returns the number of namespaces.
func (n *Namespaces) Count() int { return len(n.known.Load().byID) }

// List returns all namespaces, sorted by ID.
func (n *Namespaces) List() []*kvdv1.NamespaceInfo {
	var all []*kvdv1.NamespaceInfo
	for _, ns := range n.known.Load().byID {
		all = append(all, ns)
	}
	slices.SortFunc(all, func(a, b *kvdv1.NamespaceInfo) int { return cmp.Compare(a.GetId(), b.GetId()) })
	return all
}

func (n *Namespaces) set(all []*kvdv1.NamespaceInfo) {
	next := &namespaceSet{byID: map[uint32]*kvdv1.NamespaceInfo{}, byName: map[string]*kvdv1.NamespaceInfo{}}
	for _, ns := range all {
		next.byID[ns.GetId()], next.byName[ns.GetName()] = ns, ns
		n.arena.OpenNamespace(ns.GetId(), ns.GetQuotaBytes())
	}
	n.known.Store(next)
}

// NamespaceResult is the outcome of a NamespaceOp.
type NamespaceResult struct {
	Info    *kvdv1.NamespaceInfo
	Existed bool
}

func (n *Namespaces) apply(b *engine.Batch, op *kvdv1.NamespaceOp) (any, error) {
	if op.GetCreate() == nil {
		return nil, errUnsupported(op)
	}
	want := op.GetCreate()
	if have := n.ByName(want.GetName()); have != nil {
		return NamespaceResult{Info: have, Existed: true}, nil
	}
	all := n.List()
	info := proto.Clone(want).(*kvdv1.NamespaceInfo)
	info.Id = defaultNamespaceID
	if len(all) > 0 {
		info.Id = all[len(all)-1].GetId() + 1
	}
	if err := putRecord(b, auxNamespace, uint32Key(info.GetId()), info); err != nil {
		return nil, err
	}
	n.set(append(all, info))
	return NamespaceResult{Info: info}, nil
}

func decodeNamespace(_, value []byte) (*kvdv1.NamespaceInfo, error) {
	ns := &kvdv1.NamespaceInfo{}
	if err := proto.Unmarshal(value, ns); err != nil {
		return nil, fmt.Errorf("%w: decode namespace record: %w", engine.ErrCorrupt, err)
	}
	return ns, nil
}
