package meta

import (
	"cmp"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
)

// A namespace that is created for a URL is unnamed: that URL takes the place of its name, so messages,
// logs and metrics show it, and clients that race on different nodes create only one. If an operator
// later creates a namespace with the same origin, the existing one gets that name as an alias, and so
// keeps its cached data and its tags. The URL remains its name, because running clients and metrics
// refer to it.

// IsUnnamed reports whether ns is known only by the URL of its origin.
func IsUnnamed(ns *kvdv1.NamespaceInfo) bool { return ns.GetAlias() == "" && hasURLAsName(ns) }

func hasURLAsName(ns *kvdv1.NamespaceInfo) bool {
	return objecturl.Is(ns.GetName()) && ns.GetName() == ns.GetOrigin()
}

// PreferredName returns the name by which users know ns.
func PreferredName(ns *kvdv1.NamespaceInfo) string { return cmp.Or(ns.GetAlias(), ns.GetName()) }

// withSameOrigin returns a namespace that has the origin of ns, or nil.
func (n *Namespaces) withSameOrigin(ns *kvdv1.NamespaceInfo) *kvdv1.NamespaceInfo {
	if ns.GetOrigin() == "" {
		return nil
	}
	for _, other := range n.List() {
		if other.GetOrigin() == ns.GetOrigin() {
			return other
		}
	}
	return nil
}

// canName reports whether have can take the name and the settings of want.
func canName(have, want *kvdv1.NamespaceInfo) bool {
	isNews := !IsUnnamed(want) || (want.GetWritable() && !have.GetWritable())
	return IsUnnamed(have) && isNews && have.GetOneSided() == want.GetOneSided() &&
		have.GetRequireTls() == want.GetRequireTls() && have.GetPlaintextReads() == want.GetPlaintextReads()
}

// withName returns a copy of have with the name of want as its alias, and with the limits that want sets.
func withName(have, want *kvdv1.NamespaceInfo) *kvdv1.NamespaceInfo {
	named := proto.CloneOf(have)
	proto.Merge(named, want)
	named.Id = have.GetId()
	named.Name = have.GetName()
	named.BucketDefault = false
	if !IsUnnamed(want) {
		named.Alias = want.GetName()
	}
	named.CreatedUnixMs = have.GetCreatedUnixMs()
	return named
}
