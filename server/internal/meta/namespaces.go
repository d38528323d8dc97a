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

// DefaultNamespace exists from the first moment of a cluster.
const DefaultNamespace = "default"

const (
	DefaultNamespaceID = 1
	// MaxNamespaces is looked at by who proposes one; a few more do no harm.
	MaxNamespaces = 1024
)

// MaxNamespaceName is in bytes. A name that goes to logs and errors is looked at before.
const MaxNamespaceName = 63

var NamespaceName = regexp.MustCompile(`^[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?$`)

// Namespaces is the content of group 0.
type Namespaces struct {
	arena *arena.Arena
	// known is replaced, never changed.
	known atomic.Pointer[namespaceSet]
}

type namespaceSet struct {
	byID   map[uint32]*kvdv1.NamespaceInfo
	byName map[string]*kvdv1.NamespaceInfo
}

func NewNamespaces(a *arena.Arena) *Namespaces {
	n := &Namespaces{arena: a}
	n.known.Store(&namespaceSet{})
	return n
}

func (n *Namespaces) ByID(id uint32) *kvdv1.NamespaceInfo { return n.known.Load().byID[id] }
func (n *Namespaces) ByName(name string) *kvdv1.NamespaceInfo {
	return n.known.Load().byName[name]
}

func (n *Namespaces) Count() int { return len(n.known.Load().byID) }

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
	info.Id = DefaultNamespaceID
	if len(all) > 0 {
		info.Id = all[len(all)-1].GetId() + 1
	}
	if err := putRecord(b, AuxNamespace, uint32Key(info.GetId()), info); err != nil {
		return nil, err
	}
	n.set(append(all, info))
	return NamespaceResult{Info: info}, nil
}

func decodeNamespace(_, value []byte) (*kvdv1.NamespaceInfo, error) {
	ns := &kvdv1.NamespaceInfo{}
	if err := proto.Unmarshal(value, ns); err != nil {
		return nil, fmt.Errorf("%w: namespace record: %w", engine.ErrCorrupt, err)
	}
	return ns, nil
}
