package meta

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"path"
	"regexp"
	"strings"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A namespace that is created for a URL is unnamed: its name is derived from that URL. If an operator
// later creates a namespace with the same origin, the existing one gets that name as an alias, and so
// keeps its cached data and its tags. Its derived name stays valid, because running clients, grants,
// metrics and the origin's mark refer to it.

var notInName = regexp.MustCompile(`[^a-z0-9]+`)

// DerivedName returns the name of an unnamed namespace. It is deterministic, so that clients that race
// on different nodes create only one.
func DerivedName(url string) string {
	last := notInName.ReplaceAllString(strings.ToLower(path.Base(url)), "-")
	sum := sha256.Sum256([]byte(url))
	return strings.TrimLeft(fmt.Sprintf("%.40s-%x", last, sum[:4]), "-")
}

// IsUnnamed reports whether ns has only the name that is derived from its origin.
func IsUnnamed(ns *kvdv1.NamespaceInfo) bool {
	return ns.GetAlias() == "" && ns.GetName() == DerivedName(ns.GetOrigin())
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
	if !IsUnnamed(want) {
		named.Alias = want.GetName()
	}
	named.CreatedUnixMs = have.GetCreatedUnixMs()
	return named
}
