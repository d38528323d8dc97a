package meta

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

// A client is bound to the ID of its namespace, so a drop fences it. A gateway such as kvd-s3 is
// instead given a name with each request, and may see a name for the first time after it was dropped
// and created again. For example, a job saves its files through one gateway, a forced drop discards
// them, and the job then sends its completion marker to another gateway.
//
// The meta group therefore numbers the drops of writable names, and remembers the latest drop of
// each name. A gateway learns the latest number when it starts, and is fenced in every name that has
// a higher one.
//
// A gateway learns that number without a token, because a shared gateway has none at first.

// maxDrops bounds the record of drops, which every node keeps. Beyond it, the oldest drops are merged
// into one that matches any name. That fences the gateways that are older still, which is safe.
const maxDrops = 4096

// LastDrop returns the number of the latest drop of a writable name, or zero if there was none.
func (n *Namespaces) LastDrop() uint64 { return lastDrop(n.known.Load().drops) }

// DroppedSince reports whether a writable namespace with the given name may have been dropped after
// the drop with the given number. If so, it returns the ID of a dropped namespace.
func (n *Namespaces) DroppedSince(name string, number uint64) (id uint32, dropped bool) {
	for _, drop := range n.known.Load().drops.GetLatest() {
		matches := drop.GetName() == name || drop.GetName() == ""
		if matches && drop.GetNumber() > number {
			return drop.GetNamespaceId(), true
		}
	}
	return 0, false
}

func lastDrop(drops *kvdv1.NamespaceDrops) uint64 {
	latest := drops.GetLatest()
	if len(latest) == 0 {
		return 0
	}
	return latest[len(latest)-1].GetNumber()
}

// withDrop returns a copy of drops that includes the drop of ns.
func withDrop(drops *kvdv1.NamespaceDrops, ns *kvdv1.NamespaceInfo) *kvdv1.NamespaceDrops {
	drop := &kvdv1.NamespaceDrops_Drop{Number: lastDrop(drops) + 1, NamespaceId: ns.GetId(), Name: PreferredName(ns)}
	hasSameName := func(other *kvdv1.NamespaceDrops_Drop) bool { return other.GetName() == drop.GetName() }
	latest := slices.DeleteFunc(slices.Clone(drops.GetLatest()), hasSameName)
	latest = append(latest, drop)
	if len(latest) > maxDrops {
		latest = latest[1:]
		latest[0] = proto.CloneOf(latest[0])
		latest[0].Name = ""
	}
	return &kvdv1.NamespaceDrops{Latest: latest}
}

func decodeDrops(_, value []byte) (*kvdv1.NamespaceDrops, error) {
	drops := &kvdv1.NamespaceDrops{}
	if err := proto.Unmarshal(value, drops); err != nil {
		return nil, fmt.Errorf("%w: decode the record of dropped namespaces: %w", engine.ErrCorrupt, err)
	}
	return drops, nil
}
