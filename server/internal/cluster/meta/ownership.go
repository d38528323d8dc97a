package meta

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/storage/engine"
)

// This file keeps the record of where each namespace may write. Package ownership has the protocol.

// findAncestor returns the widest of some sorted directories that contains a key, if there is one.
func findAncestor(sorted []string, key string) (string, bool) {
	for _, dir := range dirset.Ancestors(key) {
		if _, found := slices.BinarySearch(sorted, dir); found {
			return dir, true
		}
	}
	return "", false
}

// overlapping returns a function that reports whether a directory has any key with a prefix.
func overlapping(prefix string) func(dir string) bool {
	return func(dir string) bool { return objecturl.Overlap(dir, prefix) }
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

// MayWrite reports whether ns owns a key, and is not releasing it.
func MayWrite(ns *kvdv1.NamespaceInfo, key string) bool {
	o := ns.GetOwnership()
	_, isMarked := MarkedDir(ns, key)
	_, isReleased := findAncestor(o.GetReleased(), key)
	isReleasing := o.GetReleaseId() != 0 && strings.HasPrefix(key, o.GetReleasePrefix())
	return isMarked && !isReleased && !isReleasing
}

// MayWriteAll is like MayWrite for all keys with a prefix, except those in some sorted directories inside it.
func MayWriteAll(ns *kvdv1.NamespaceInfo, prefix string, except []string) bool {
	o := ns.GetOwnership()
	isNeeded := func(dir string) bool {
		_, isException := findAncestor(except, dir)
		return strings.HasPrefix(dir, prefix) && !isException
	}
	isReleasing := o.GetReleaseId() != 0 && isNeeded(o.GetReleasePrefix())
	return MayWrite(ns, prefix) && !isReleasing && !slices.ContainsFunc(o.GetReleased(), isNeeded)
}

// OwnsAny reports whether ns owns any key with a prefix.
func OwnsAny(ns *kvdv1.NamespaceInfo, prefix string) bool {
	o := ns.GetOwnership()
	return slices.ContainsFunc(o.GetMarked(), func(marked string) bool {
		if !objecturl.Overlap(marked, prefix) {
			return false
		}
		narrower := max(marked, prefix)
		_, isReleased := findAncestor(o.GetReleased(), narrower)
		return !isReleased
	})
}

// OtherOwners returns the namespaces that override ns, and own any of the objects under a prefix of ns.
func OtherOwners(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, prefix string) (owners []*kvdv1.NamespaceInfo) {
	for _, other := range all {
		theirs, overlaps := objecturl.Intersect(ns.GetOrigin()+prefix, other.GetOrigin())
		if overlaps && Overrides(other, ns) && OwnsAny(other, theirs) {
			owners = append(owners, other)
		}
	}
	return owners
}

// IsOwned reports whether any namespace owns any of the objects of ns.
func IsOwned(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo) bool {
	return OwnsAny(ns, "") || len(OtherOwners(all, ns, "")) > 0
}

// ChangeOwnership commits an operation, which can be repeated.
func (c *Client) ChangeOwnership(ctx context.Context, op *kvdv1.OwnershipOp) (*kvdv1.ChangeOwnershipResponse, error) {
	return Serve(ctx, c, kvdv1.Ownership_Change_FullMethodName, op,
		func(ctx context.Context, op *kvdv1.OwnershipOp) (*kvdv1.ChangeOwnershipResponse, error) {
			r, err := c.proposeNamespace(ctx, &kvdv1.NamespaceOp{Ownership: op})
			if err == nil && r.Info == nil && op.GetAction() != kvdv1.OwnershipOp_ACTION_DROP {
				err = errDropped(op.GetNamespaceId())
			}
			return &kvdv1.ChangeOwnershipResponse{Applied: !r.Refused}, err
		})
}

func (n *Namespaces) changeOwnership(
	b *engine.Batch, bounds Boundaries, op *kvdv1.OwnershipOp, unrecorded bool,
) (NamespaceResult, error) {
	have := n.ByID(op.GetNamespaceId())
	if have == nil {
		return NamespaceResult{}, nil
	}
	if op.GetAction() == kvdv1.OwnershipOp_ACTION_DROP {
		o := have.GetOwnership()
		isReleasingAll := o.GetReleaseId() != 0 && o.GetReleaseId() == op.GetReleaseId() && o.GetReleasePrefix() == ""
		if OwnsAny(have, "") && !isReleasingAll {
			return NamespaceResult{Info: have, Refused: true}, nil
		}
		return n.drop(b, have.GetId(), unrecorded)
	}
	ns := withOwnership(have, bounds.Excluded(have), op)
	if ns == nil {
		return NamespaceResult{Info: have, Refused: true}, nil
	}
	return NamespaceResult{Info: ns}, n.store(b, ns)
}

// withOwnership returns a copy of ns with the effect of op, or nil if op is refused.
func withOwnership(ns *kvdv1.NamespaceInfo, excluded []string, op *kvdv1.OwnershipOp) *kvdv1.NamespaceInfo {
	o := &kvdv1.WriteOwnership{}
	proto.Merge(o, ns.GetOwnership())
	ns = proto.CloneOf(ns)
	ns.Ownership = o
	switch op.GetAction() {
	case kvdv1.OwnershipOp_ACTION_ACQUIRE:
		if _, isExcluded := findAncestor(excluded, op.GetPrefix()); isExcluded {
			return nil
		}
		if objecturl.Overlap(o.ReleasePrefix, op.GetPrefix()) {
			o.ReleaseId = 0
		}
		if _, ok := MarkedDir(ns, op.GetMarked()); !ok {
			o.Marked = append(slices.DeleteFunc(o.Marked, overlapping(op.GetMarked())), op.GetMarked())
		}
		o.Released = slices.DeleteFunc(o.Released, overlapping(op.GetPrefix()))
		addReleased(o, excluded...)
	case kvdv1.OwnershipOp_ACTION_BEGIN_RELEASE:
		o.ReleasePrefix = op.GetPrefix()
		o.ReleaseId = op.GetReleaseId()
	case kvdv1.OwnershipOp_ACTION_FINISH_RELEASE:
		if o.ReleaseId != op.GetReleaseId() {
			return nil
		}
		o.ReleaseId = 0
		addReleased(o, o.ReleasePrefix)
	default:
		return nil
	}
	return ns
}

// addReleased records directories as released. It omits those outside the marked ones, which are not owned anyway.
func addReleased(o *kvdv1.WriteOwnership, dirs ...string) {
	for _, dir := range dirs {
		if slices.ContainsFunc(o.Marked, overlapping(dir)) {
			o.Released = append(o.Released, dir)
		}
	}
	slices.Sort(o.Released)
	o.Released = slices.Compact(o.Released)
}

// updateReleased makes the released directories follow a change of the boundaries. A default namespace gets back
// those whose boundaries have ended, because its record would otherwise grow with each grant that has ever existed.
func (n *Namespaces) updateReleased(b *engine.Batch, before, after Boundaries) error {
	for _, have := range n.List() {
		if !have.GetBucketDefault() || have.GetOwnership() == nil {
			continue
		}
		ns := proto.CloneOf(have)
		excludedBefore := before.Excluded(ns)
		ns.Ownership.Released = slices.DeleteFunc(ns.Ownership.Released, func(dir string) bool {
			_, found := slices.BinarySearch(excludedBefore, dir)
			return found
		})
		addReleased(ns.Ownership, after.Excluded(ns)...)
		if proto.Equal(ns, have) {
			continue
		}
		if err := n.store(b, ns); err != nil {
			return err
		}
	}
	return nil
}
