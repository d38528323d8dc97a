package meta

import (
	"cmp"
	"maps"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A namespaceSet holds the namespaces as of one log entry. Readers take no lock, so a set must not change once it
// has been published. A change copies the set instead, which is far cheaper than sorting and indexing it again.
type namespaceSet struct {
	sorted   []*kvdv1.NamespaceInfo // by ID
	byOrigin []*kvdv1.NamespaceInfo // those that have an origin, sorted by it
	byID     map[uint32]*kvdv1.NamespaceInfo
	byName   map[string]*kvdv1.NamespaceInfo // also by alias
	lastID   uint32                          // the highest namespace ID ever issued
	drops    *kvdv1.NamespaceDrops
}

func newNamespaceSet(lastID uint32, drops *kvdv1.NamespaceDrops) *namespaceSet {
	return &namespaceSet{
		byID:   map[uint32]*kvdv1.NamespaceInfo{},
		byName: map[string]*kvdv1.NamespaceInfo{},
		lastID: lastID,
		drops:  drops,
	}
}

func (s *namespaceSet) search(id uint32) (position int, found bool) {
	compare := func(ns *kvdv1.NamespaceInfo, id uint32) int { return cmp.Compare(ns.GetId(), id) }
	return slices.BinarySearchFunc(s.sorted, id, compare)
}

// add adds a namespace whose ID is not in the set.
func (s *namespaceSet) add(ns *kvdv1.NamespaceInfo) {
	position, _ := s.search(ns.GetId())
	s.sorted = slices.Insert(s.sorted, position, ns)
	if ns.GetOrigin() != "" {
		compare := func(other *kvdv1.NamespaceInfo, url string) int { return cmp.Compare(other.GetOrigin(), url) }
		position, _ = slices.BinarySearchFunc(s.byOrigin, ns.GetOrigin(), compare)
		s.byOrigin = slices.Insert(s.byOrigin, position, ns)
	}
	s.byID[ns.GetId()] = ns
	s.byName[ns.GetName()] = ns
	if ns.GetAlias() != "" {
		s.byName[ns.GetAlias()] = ns
	}
	s.lastID = max(s.lastID, ns.GetId())
}

// without returns a copy of the set that lacks the namespace with the given ID.
func (s *namespaceSet) without(id uint32) *namespaceSet {
	next := *s
	next.sorted = slices.Clone(s.sorted)
	isRemoved := func(ns *kvdv1.NamespaceInfo) bool { return ns.GetId() == id }
	next.byOrigin = slices.DeleteFunc(slices.Clone(s.byOrigin), isRemoved)
	next.byID = maps.Clone(s.byID)
	next.byName = maps.Clone(s.byName)
	if position, found := s.search(id); found {
		next.sorted = slices.Delete(next.sorted, position, position+1)
		delete(next.byID, id)
		delete(next.byName, s.byID[id].GetName())
		delete(next.byName, s.byID[id].GetAlias())
	}
	return &next
}
