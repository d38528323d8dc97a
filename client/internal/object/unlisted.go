package object

import (
	"bytes"
	"context"
	"slices"

	"github.com/zeebo/xxh3"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/revision"
)

// HasUnlistedWrites reports whether a change under a prefix was acknowledged that the current revision may not
// reflect. Of another namespace's changes, it notices only those that have been uploaded.
func (ns *Namespace) HasUnlistedWrites(ctx context.Context, prefix string) (bool, error) {
	f, ok := ns.finder.(*writableFinder)
	if !ok {
		return false, nil
	}
	head, err := f.origin.head(ctx, read.Newest)
	if err != nil {
		return false, err
	}
	if head.Written.Overlaps(prefix) {
		if found, err := f.hasUnlistedRecords(ctx, prefix); found || err != nil {
			return found, err
		}
	}
	for _, root := range head.External.Roots(prefix) {
		if differs, err := f.origin.differsFromOrigin(ctx, head, root); differs || err != nil {
			return differs, err
		}
	}
	return false, nil
}

// hasUnlistedRecords reports whether a written key is dirty or newer than its listing. Such a key keeps its record.
func (f *writableFinder) hasUnlistedRecords(ctx context.Context, prefix string) (bool, error) {
	catalog, err := f.origin.revisions.Catalog(ctx, read.Linearizable)
	if err != nil {
		return false, err
	}
	isUnlisted := func(it overlayItem) bool {
		l := listingOf(catalog, it.Key)
		return it.Dirty || (l != nil && l.GetWatermark() < it.Version)
	}
	q := Query{Prefix: []byte(prefix)}
	for {
		written, err := f.readOverlay(ctx, q)
		if err != nil {
			return false, err
		}
		found := slices.ContainsFunc(written.items, isUnlisted)
		if found || written.last == nil {
			return found, nil
		}
		q.StartAfter = written.last
	}
}

// listingOf returns the narrowest listing that covers a key, or nil.
func listingOf(catalog *kvdv1.Catalog, key []byte) *kvdv1.Listing {
	for _, l := range slices.Backward(catalog.GetListings()) {
		if bytes.HasPrefix(key, l.GetPrefix()) {
			return l
		}
	}
	return nil
}

// differsFromOrigin reports whether the head has a listing of a prefix that the origin contradicts.
func (f *originFinder) differsFromOrigin(ctx context.Context, head *revision.Head, prefix string) (bool, error) {
	if !f.reads(head, prefix) {
		return false, nil
	}
	// The hashes of the items that both listings have cancel out.
	var difference uint64
	add := func(page []Item) bool {
		for _, it := range page {
			difference ^= xxh3.HashSeed(it.Key, it.Version)
		}
		return true
	}
	q := Query{Prefix: []byte(prefix)}
	if err := f.browse(ctx, q, add); err != nil {
		return false, err
	}
	if err := f.listRevision(ctx, head.Snapshot, q, add); err != nil {
		return false, err
	}
	return difference != 0, nil
}
