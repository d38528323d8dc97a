package ownership

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// # Trimming directories
//
// A trim removes the written or external directories that are no longer needed. It reads a catalog,
// checks that a directory is unused, and writes the catalog back by compare-and-swap.
//
// A leader may admit a write to that directory between the check and the swap. The directory is
// still in the head, so adding it would not change the catalog, and the swap would succeed. To
// prevent that, a leader that adds a directory always advances the catalog's sequence number too
// (catalog.Catalog.Next). The trim's swap then fails.
//
// For example, a leader finds a directory empty, and is paused. A new leader admits a write there. Without the
// new leader's update, the old leader could then remove the directory, and hide the write from readers.

// TrimWritten removes the written directories that have no records, except those under the
// directories in active, which writers have open. This node must lead the namespace's queue.
func (s *Service) TrimWritten(ctx context.Context, ns *kvdv1.NamespaceInfo, active []string) error {
	known, _ := s.cfg.Catalogs.Mirror.Get(ns.GetId())
	written := dirset.Set(known.GetHead().GetWritten())
	var needed dirset.Set
	for _, dir := range active {
		needed = needed.Union(written.Under(dir))
	}
	// The steps below briefly hold up all writes, so they are skipped if every directory is needed.
	needed, err := s.cfg.Queues.AddRecordDirs(ctx, ns, needed)
	if err != nil || needed.ContainsAll(written) {
		return err
	}

	g := s.gateOf(ns.GetId())
	if err := g.recording.Acquire(ctx, 1); err != nil {
		return err
	}
	defer g.recording.Release(1)
	term, err := s.ledTerm(ctx, ns)
	if err != nil {
		return err
	}
	if err := g.restrict(ctx, needed); err != nil {
		return err
	}
	if err := s.cfg.Queues.AwaitProposals(ctx, ns); err != nil {
		return err
	}
	needed, err = s.cfg.Queues.AddRecordDirs(ctx, ns, needed)
	if err != nil {
		return err
	}
	_, err = s.cfg.Catalogs.Update(ctx, ns.GetId(), func(c catalog.Catalog) error {
		if current, err := s.ledTerm(ctx, ns); err != nil || current != term {
			return errChanging
		}
		if err := s.remember(ctx, ns, dirset.Set(c.Head.Written).Without(needed)); err != nil {
			return err
		}
		c.Head.Written = needed.Intersect(c.Head.Written)
		return nil
	})
	return err
}

// ledTerm returns the term in which this node leads a namespace's queue, as a quorum confirms.
func (s *Service) ledTerm(ctx context.Context, ns *kvdv1.NamespaceInfo) (uint64, error) {
	r, err := s.cfg.Shards.Barrier(ctx, s.shardOf(ns.GetId()))
	if err != nil {
		return 0, err
	}
	term := r.ServedTerm()
	if term == 0 {
		return 0, errChanging
	}
	return term, nil
}

// restrict stops admitting writes outside dirs, and waits for those in flight. The caller holds g.recording.
func (g *gate) restrict(ctx context.Context, dirs dirset.Set) error {
	if r := g.recorded.Load(); r != nil {
		g.recorded.Store(&recordedDirs{replica: r.replica, term: r.term, written: r.written.Intersect(dirs)})
	}
	if err := g.writes.Acquire(ctx, allWrites); err != nil {
		return err
	}
	g.writes.Release(allWrites)
	return nil
}

// TrimExternal removes the external directories of ns that are no longer written in any namespace.
func (s *Service) TrimExternal(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	fromMirror := func(_ context.Context, namespace uint32) (catalog.Catalog, error) {
		c, _ := s.cfg.Catalogs.Mirror.Get(namespace)
		return c, nil
	}
	known, _ := s.cfg.Catalogs.Mirror.Get(ns.GetId())
	needed, err := writtenInside(ctx, s.cfg.Meta.Namespaces.List(), ns, fromMirror)
	if err != nil || needed.ContainsAll(known.GetHead().GetExternal()) {
		return err
	}
	_, err = s.cfg.Catalogs.Update(ctx, ns.GetId(), func(c catalog.Catalog) error {
		all, err := s.cfg.Meta.ListNamespaces(ctx)
		if err != nil {
			return err
		}
		needed, err := writtenInside(ctx, all, ns, s.cfg.Catalogs.Read)
		if err != nil {
			return err
		}
		// A client ignores its cached metadata while a directory is external. That metadata may
		// predate the other namespace's writes, so it must be invalidated before the client would
		// use it again.
		c.Invalidate(dirset.Set(c.Head.External).Without(needed))
		c.Head.External = needed.Intersect(c.Head.External)
		return nil
	})
	return err
}

// writtenInside returns the directories of ns that are written in the namespaces that override it.
func writtenInside(
	ctx context.Context, all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo,
	read func(context.Context, uint32) (catalog.Catalog, error),
) (dirs dirset.Set, err error) {
	for _, other := range all {
		if !other.HasQueue() || !meta.Overrides(other, ns) {
			continue
		}
		c, err := read(ctx, other.GetId())
		if err != nil {
			return nil, err
		}
		dirs = dirs.Union(dirset.Set(c.GetHead().GetWritten()).Rebase(other.GetOrigin(), ns.GetOrigin()))
	}
	return dirs, nil
}
