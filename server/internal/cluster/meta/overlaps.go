package meta

import (
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// checkApart returns an error if the new namespace ns is writable and overlaps another writable one, or
// if it would be a second cache of a URL under another name.
func checkApart(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo) error {
	for _, other := range all {
		sameURL := other.GetOrigin() == ns.GetOrigin()
		switch {
		case ns.GetName() == other.GetName() || ns.GetName() == other.GetAlias():
			// The creation reports that the name is taken.
		case sameURL && (IsUnnamed(other) || IsUnnamed(ns)):
			// The creation names the other namespace, or reports that it exists.
		case sameURL:
			return rpcerr.Invalid("%s already has the name %s; use that, or the URL",
				ns.GetOrigin(), PreferredName(other))
		case ns.GetWritable() && other.GetWritable() && objecturl.Overlap(ns.GetOrigin(), other.GetOrigin()):
			return OverlapError(ns, other)
		}
	}
	return nil
}

// OverlapError returns the error that refuses to create the writable namespace ns because its
// origin overlaps that of the writable namespace other. It is only for operators.
func OverlapError(ns, other *kvdv1.NamespaceInfo) error {
	return rpcerr.Invalid("%s overlaps %s of writable namespace %s, and neither would see the other's writes; "+
		"write inside that URL or beside it, or flush and drop that namespace",
		ns.GetOrigin(), other.GetOrigin(), PreferredName(other))
}
