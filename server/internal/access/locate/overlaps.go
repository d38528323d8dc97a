package locate

import (
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// Overlaps detects namespaces whose origins conflict, by comparing their URLs. It implements
// meta.Overlaps.
type Overlaps struct{}

// CheckApart returns an error if the new namespace ns is writable and overlaps another writable one, or
// if it would be a second cache of a URL under another name.
func (Overlaps) CheckApart(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo) error {
	for _, other := range all {
		sameURL := other.GetOrigin() == ns.GetOrigin()
		sameKind := other.GetWritable() == ns.GetWritable()
		switch {
		case ns.GetName() == other.GetName() || ns.GetName() == other.GetAlias():
			// The creation reports that the name is taken.
		case sameURL && sameKind && (meta.IsUnnamed(other) || meta.IsUnnamed(ns)):
			// The creation names the other namespace, or reports that it exists.
		case sameURL && sameKind:
			return rpcerr.Invalid("%s already has the name %s; use that, or the URL",
				ns.GetOrigin(), meta.PreferredName(other))
		case ns.GetWritable() && other.GetWritable() && objecturl.Overlap(ns.GetOrigin(), other.GetOrigin()):
			return OverlapError(ns, other)
		case sameURL && other.GetWritable():
			return rpcerr.Invalid("%s is writable; to name it, add --writable", ns.GetOrigin())
		}
	}
	return nil
}

// OverlapError returns the error that refuses to create the writable namespace ns because its
// origin overlaps that of the writable namespace other. It is only for operators.
func OverlapError(ns, other *kvdv1.NamespaceInfo) error {
	return rpcerr.Invalid("%s overlaps %s of writable namespace %s, and neither would see the other's writes; "+
		"write inside that URL or beside it, or flush and drop that namespace",
		ns.GetOrigin(), other.GetOrigin(), meta.PreferredName(other))
}

// WritableParts returns the prefixes of those keys of the read-only cache namespace ns that a writable
// namespace covers too. For other kinds of namespace it returns nil.
func WritableParts(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo) []string {
	if ns.GetOrigin() == "" || ns.GetWritable() {
		return nil
	}
	var prefixes []string
	for _, other := range all {
		if !other.GetWritable() {
			continue
		}
		if prefix, overlaps := objecturl.Intersect(other.GetOrigin(), ns.GetOrigin()); overlaps {
			prefixes = append(prefixes, prefix)
		}
	}
	return prefixes
}
