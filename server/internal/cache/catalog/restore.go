package catalog

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// Portable returns a clone of the catalog for another cluster to restore. It omits what has a
// meaning only in this cluster, such as jobs.
func (c Catalog) Portable() *kvdv1.Catalog {
	portable := proto.CloneOf(c.Catalog)
	portable.Jobs = nil
	portable.Restored = 0
	portable.CollectionId = 0
	portable.IncomingIndexes = nil
	return portable
}

// Restore gives a namespace the revisions and tags of a catalog that another cluster has
// saved, which may be nil. It keeps the existing revisions, which readers may be using, and adds
// the saved ones. It calls putIndex to store each listing index that is missing.
//
// order makes restores idempotent: Restore does nothing if one with the same or a higher order has
// completed.
func (s *Store) Restore(
	ctx context.Context, ns *kvdv1.NamespaceInfo, saved *kvdv1.Catalog, order uint64,
	putIndex func(id uint64) error,
) error {
	from := New()
	if saved != nil {
		proto.Merge(from.Catalog, saved)
	}
	var indexes []uint64
	for _, r := range from.Revisions {
		indexes = append(indexes, r.Index)
	}
	slices.Sort(indexes)
	indexes = slices.Compact(indexes)
	c, err := s.Update(ctx, ns.GetId(), func(c Catalog) error {
		c.CollectionId = 0 // A recovered catalog may have that of the old cluster.
		if c.Restored < order {
			c.IncomingIndexes = indexes
		}
		return nil
	})
	if err != nil || c.Restored >= order {
		return err
	}
	for _, id := range indexes {
		stored, err := s.get(ctx, &kvdv1.GetRequest{NamespaceId: ns.GetId(), Key: layout.IndexKey(ns.GetId(), id)})
		if err == nil && !stored.GetFound() {
			err = putIndex(id)
		}
		if err != nil {
			return err
		}
	}
	_, err = s.Update(ctx, ns.GetId(), func(c Catalog) error {
		if c.Restored < order {
			c.Restored = order
			c.IncomingIndexes = nil
			c.restore(from)
		}
		return nil
	})
	return err
}

// restore merges a saved catalog into c.
func (c Catalog) restore(saved Catalog) {
	c.Sequence = max(c.Sequence, saved.Sequence)
	c.Invalidate(c.Head.Written)
	clone := proto.CloneOf(saved.Catalog)
	for _, r := range clone.Revisions {
		c.put(r)
	}
	c.Tags = clone.Tags
}
