package meta

import (
	"context"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/storage/engine"
)

// This file keeps the record of which namespace may write where. Package ownership has the protocol.

// OwnsKey reports whether ns owns a key for writing.
func OwnsKey(ns *kvdv1.NamespaceInfo, key string) bool {
	for _, dir := range slices.Backward(dirset.Ancestors(key)) {
		if owned, ok := ns.GetOwnership().GetPrefixes()[dir]; ok {
			return owned
		}
	}
	return false
}

// OwnsURL is like OwnsKey for the URL of any object or directory.
func OwnsURL(ns *kvdv1.NamespaceInfo, url string) bool {
	key, contains := strings.CutPrefix(url, ns.GetOrigin())
	return contains && OwnsKey(ns, key)
}

// OwnsAll reports whether ns owns all keys with a prefix.
func OwnsAll(ns *kvdv1.NamespaceInfo, prefix string) bool { return !hasKey(ns, prefix, false) }

// OwnsAny reports whether ns owns any key with a prefix.
func OwnsAny(ns *kvdv1.NamespaceInfo, prefix string) bool { return hasKey(ns, prefix, true) }

// hasKey reports whether OwnsKey has the given result for some key with a prefix.
func hasKey(ns *kvdv1.NamespaceInfo, prefix string, owned bool) bool {
	for dir, dirOwned := range ns.GetOwnership().GetPrefixes() {
		if dirOwned == owned && strings.HasPrefix(dir, prefix) {
			return true
		}
	}
	return OwnsKey(ns, prefix) == owned
}

// OtherOwners returns the namespaces other than ns that own any of the objects under a prefix of ns, each with
// the prefix that those objects have there.
func OtherOwners(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, prefix string) []*kvdv1.NamespacePrefix {
	var owners []*kvdv1.NamespacePrefix
	for _, other := range all {
		theirs, overlaps := objecturl.Intersect(ns.GetOrigin()+prefix, other.GetOrigin())
		if overlaps && other.GetId() != ns.GetId() && OwnsAny(other, theirs) {
			owners = append(owners, &kvdv1.NamespacePrefix{NamespaceId: other.GetId(), Prefix: theirs})
		}
	}
	return owners
}

// Rivals returns those of OtherOwners that must release their part of a directory before ns can acquire it. The
// others are narrower namespaces, which keep the directories that they own inside it.
func Rivals(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, dir string) []*kvdv1.NamespaceInfo {
	url := ns.GetOrigin() + dir
	var rivals []*kvdv1.NamespaceInfo
	for _, other := range all {
		theirs, contains := strings.CutPrefix(url, other.GetOrigin())
		if !contains || other.GetId() == ns.GetId() {
			continue
		}
		isNarrower := len(other.GetOrigin()) > len(ns.GetOrigin())
		if OwnsKey(other, theirs) || (!isNarrower && OwnsAny(other, theirs)) {
			rivals = append(rivals, other)
		}
	}
	return rivals
}

// IsOwned reports whether any namespace owns any of the objects under a prefix of ns.
func IsOwned(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, prefix string) bool {
	return OwnsAny(ns, prefix) || len(OtherOwners(all, ns, prefix)) > 0
}

// IsReleasing reports whether ns is about to give up any key with a prefix.
func IsReleasing(ns *kvdv1.NamespaceInfo, prefix string) bool {
	o := ns.GetOwnership()
	return o.GetReleaseId() != 0 && objecturl.Overlap(o.GetReleasePrefix(), prefix)
}

// ChangeOwnership commits an operation, which can be repeated.
func (c *Client) ChangeOwnership(ctx context.Context, op *kvdv1.OwnershipOp) (*kvdv1.ChangeOwnershipResponse, error) {
	return Serve(ctx, c, kvdv1.Ownership_Change_FullMethodName, op,
		func(ctx context.Context, op *kvdv1.OwnershipOp) (*kvdv1.ChangeOwnershipResponse, error) {
			r, err := c.proposeNamespace(ctx, &kvdv1.NamespaceOp{Ownership: op})
			if err == nil && r.Info == nil {
				err = errDropped(op.GetNamespaceId())
			}
			return &kvdv1.ChangeOwnershipResponse{Applied: !r.Refused}, err
		})
}

func (n *Namespaces) changeOwnership(b *engine.Batch, op *kvdv1.OwnershipOp) (NamespaceResult, error) {
	have := n.ByID(op.GetNamespaceId())
	if have == nil {
		return NamespaceResult{}, nil
	}
	ns := withOwnership(n.List(), have, op)
	if ns == nil {
		return NamespaceResult{Info: have, Refused: true}, nil
	}
	return NamespaceResult{Info: ns}, n.store(b, ns)
}

// withOwnership returns a copy of ns with the effect of op, or nil if op is refused.
func withOwnership(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, op *kvdv1.OwnershipOp) *kvdv1.NamespaceInfo {
	o := &kvdv1.WriteOwnership{Prefixes: map[string]bool{}}
	proto.Merge(o, ns.GetOwnership())
	ns = proto.CloneOf(ns)
	ns.Ownership = o
	switch op.GetAction() {
	case kvdv1.OwnershipOp_ACTION_ACQUIRE:
		if len(Rivals(all, ns, op.GetPrefix())) > 0 {
			return nil
		}
		if IsReleasing(ns, op.GetPrefix()) {
			o.ReleaseId = 0
		}
		if _, ok := MarkedDir(ns, op.GetMarked()); !ok {
			isInside := func(dir string) bool { return strings.HasPrefix(dir, op.GetMarked()) }
			o.Marked = append(slices.DeleteFunc(o.Marked, isInside), op.GetMarked())
		}
		ownRest(all, ns, op.GetPrefix())
	case kvdv1.OwnershipOp_ACTION_BEGIN_RELEASE:
		o.ReleasePrefix = op.GetPrefix()
		o.ReleaseId = op.GetReleaseId()
	case kvdv1.OwnershipOp_ACTION_FINISH_RELEASE:
		if o.ReleaseId != op.GetReleaseId() {
			return nil
		}
		o.ReleaseId = 0
		setOwned(ns, o.ReleasePrefix, false)
	default:
		return nil
	}
	return ns
}

// ownRest makes ns own all keys under dir that no other namespace owns.
func ownRest(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, dir string) {
	others := slices.DeleteFunc(slices.Clone(all), func(other *kvdv1.NamespaceInfo) bool {
		return other.GetId() == ns.GetId() || !objecturl.Overlap(other.GetOrigin(), ns.GetOrigin()+dir)
	})
	// The owner can change only at these directories.
	boundaries := []string{dir}
	for _, other := range others {
		for prefix := range other.GetOwnership().GetPrefixes() {
			if inside, ok := strings.CutPrefix(other.GetOrigin()+prefix, ns.GetOrigin()+dir); ok {
				boundaries = append(boundaries, dir+inside)
			}
		}
	}
	slices.Sort(boundaries) // A directory precedes those inside it.
	for _, boundary := range boundaries {
		isOwner := func(other *kvdv1.NamespaceInfo) bool { return OwnsURL(other, ns.GetOrigin()+boundary) }
		setOwned(ns, boundary, !slices.ContainsFunc(others, isOwner))
	}
}

func setOwned(ns *kvdv1.NamespaceInfo, prefix string, owned bool) {
	prefixes := ns.Ownership.Prefixes
	maps.DeleteFunc(prefixes, func(dir string, _ bool) bool { return strings.HasPrefix(dir, prefix) })
	if OwnsKey(ns, prefix) != owned {
		prefixes[prefix] = owned
	}
}

// MarkedDir returns the directory that contains a key and has the namespace's mark, if there is one.
func MarkedDir(ns *kvdv1.NamespaceInfo, key string) (string, bool) {
	for _, dir := range ns.GetOwnership().GetMarked() {
		if strings.HasPrefix(key, dir) {
			return dir, true
		}
	}
	return "", false
}

// initialOwnership returns what a new writable namespace owns: its whole origin, unless another owns a part of that.
func initialOwnership(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo) *kvdv1.WriteOwnership {
	isFree := len(OtherOwners(all, ns, "")) == 0
	return &kvdv1.WriteOwnership{Prefixes: map[string]bool{"": isFree}, Marked: []string{""}}
}
