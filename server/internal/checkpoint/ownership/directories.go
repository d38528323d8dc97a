package ownership

import (
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// recordedDirs caches the directories in which a leader may admit writes without updating a
// catalog: they are written in its own namespace, and external in the namespaces that it overrides.
// The cache is valid for one Raft term only. Between two terms, another leader may have begun a
// release of which this node does not know yet.
type recordedDirs struct {
	replica *replica.Replica
	term    uint64
	written dirset.Set
}

// contains reports whether r is still valid and includes the directory of each key. r may be nil.
func (r *recordedDirs) contains(keys []string) bool {
	if r == nil || r.replica.Retired() || r.replica.ServedTerm() != r.term {
		return false
	}
	return !slices.ContainsFunc(keys, func(key string) bool { return !r.written.Contains(key) })
}

// Admit returns once this node may propose a change of a key. The caller calls done when the proposal has ended.
func (s *Service) Admit(ctx context.Context, ns *kvdv1.NamespaceInfo, key string) (done func(), err error) {
	keys := []string{key}
	return s.admit(ctx, ns, needs{owned: keys, written: keys})
}

// AdmitLocks is like Admit for a proposal that locks or reserves keys. It acquires the keys, but
// does not make their directories written, since a lock changes nothing that readers see.
func (s *Service) AdmitLocks(ctx context.Context, ns *kvdv1.NamespaceInfo, keys []string) (done func(), err error) {
	return s.admit(ctx, ns, needs{owned: keys})
}

// needs holds the preconditions of a proposal.
type needs struct {
	owned   []string // keys that the namespace must own
	written []string // keys that must lie in written directories
}

func (s *Service) admit(ctx context.Context, ns *kvdv1.NamespaceInfo, n needs) (done func(), err error) {
	g := s.gateOf(ns.GetId())
	isMissing := func(key string) bool { return !meta.MayWrite(s.cfg.Meta.Namespaces.ByID(ns.GetId()), key) }
	isReady := func() bool {
		return g.recorded.Load().contains(n.written) && !slices.ContainsFunc(n.owned, isMissing)
	}
	if !isReady() {
		if err := s.prepare(ctx, g, ns, n); err != nil {
			return nil, notProposed(err)
		}
	}
	if err := g.writes.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	if !isReady() {
		g.writes.Release(1)
		return nil, errChanging
	}
	return func() { g.writes.Release(1) }, nil
}

// notProposed converts an error from a step that precedes a client's change. If the outcome of that
// step is unknown, it returns a retryable error instead. The client would otherwise conclude that
// its change may have been applied, although the change was never proposed.
func notProposed(err error) error {
	if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN {
		return errChanging
	}
	return err
}

// prepare acquires the keys and records the directories that a proposal needs.
func (s *Service) prepare(ctx context.Context, g *gate, ns *kvdv1.NamespaceInfo, n needs) error {
	r, err := s.cfg.Shards.Barrier(ctx, s.shardOf(ns.GetId()))
	if err != nil {
		return err
	}
	term := r.ServedTerm()
	if term == 0 {
		return rpcerr.NotLeader(r.Number, r.Raft)
	}
	if err := s.acquireKeys(ctx, ns, n.owned); err != nil {
		return err
	}
	if err := g.recording.Acquire(ctx, 1); err != nil {
		return err
	}
	defer g.recording.Release(1)
	if g.recorded.Load().contains(n.written) {
		return nil
	}
	var dirs dirset.Set
	for _, key := range n.written {
		dirs = dirs.Union(dirset.Set{dirset.Dir(key)})
	}
	c, err := s.cfg.Catalogs.Update(ctx, ns.GetId(), func(c catalog.Catalog) error {
		// Package cleanup may be dropping this namespace as idle, and this node may not have heard
		// of that from the meta group yet. The catalog shows the possibility: either it has a
		// collection ID, or it looks empty because it has been deleted. The collection must then be
		// canceled, which fails if the namespace is already gone.
		if meta.IsUnnamed(ns) && (c.CollectionId != 0 || len(c.Head.Written) == 0) {
			if err := s.cfg.Meta.CancelCollection(ctx, ns.GetId()); err != nil {
				return err
			}
			c.CollectionId = 0
		}
		c.Head.Written = dirset.Set(c.Head.Written).Union(dirs)
		// Advancing the sequence makes a concurrent trim fail (see trim.go). A request for locks
		// has no directories and skips that write, so that locks still work when the disks are
		// full.
		if len(dirs) > 0 {
			c.Next()
		}
		return nil
	})
	if err != nil {
		return err
	}
	// This node catches up with the meta group for two reasons. It must not admit writes to a
	// directory that an earlier leader has begun to release. And it must announce the directories
	// to any new default namespace, whose Inherit may have read the catalog before the update
	// above.
	if err := s.cfg.Meta.CatchUp(ctx); err != nil {
		return err
	}
	all := s.cfg.Meta.Namespaces.List()
	if err := s.announce(ctx, all, ns, dirs, s.writeExternal); err != nil {
		return err
	}
	if err := s.announce(ctx, all, ns, c.Head.Written, s.addExternal); err != nil {
		return err
	}
	recorded := &recordedDirs{replica: r, term: term}
	// The written directories may be cached only if the update has advanced the sequence. If it has
	// not, a trim by an earlier leader could still remove some of them.
	if len(dirs) > 0 {
		recorded.written = c.Head.Written
	}
	g.recorded.Store(recorded)
	return nil
}

// acquireKeys acquires the directories of the keys that ns does not own. It refuses those inside a boundary.
func (s *Service) acquireKeys(ctx context.Context, ns *kvdv1.NamespaceInfo, keys []string) error {
	for _, key := range keys {
		if meta.MayWrite(s.cfg.Meta.Namespaces.ByID(ns.GetId()), key) {
			continue
		}
		bounds, _ := s.cfg.Meta.LatestBoundaries(ctx)
		if dir, isExcluded := bounds.ExcludedDir(ns, key); isExcluded {
			return rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED,
				"%s%s has its own namespace; to write there, open that URL or one inside it", ns.GetOrigin(), dir)
		}
		if err := s.Acquire(ctx, ns, dirset.Dir(key)); err != nil {
			return err
		}
	}
	return nil
}

// announce makes the written directories of ns external in the namespaces that it overrides.
func (s *Service) announce(
	ctx context.Context, all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, written dirset.Set,
	add func(ctx context.Context, namespace uint32, dirs dirset.Set) error,
) error {
	for _, other := range all {
		if !meta.Overrides(ns, other) {
			continue
		}
		dirs := written.Rebase(ns.GetOrigin(), other.GetOrigin())
		if len(dirs) == 0 {
			continue
		}
		if err := add(ctx, other.GetId(), dirs); err != nil && !isDropped(err) {
			return err
		}
	}
	return nil
}

func isDropped(err error) bool {
	return rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE
}

// addExternal is like writeExternal, but does nothing if this node's mirror has the directories.
func (s *Service) addExternal(ctx context.Context, namespace uint32, dirs dirset.Set) error {
	known, _ := s.cfg.Catalogs.Mirror.Get(namespace)
	if dirset.Set(known.GetHead().GetExternal()).ContainsAll(dirs) {
		return nil
	}
	return s.writeExternal(ctx, namespace, dirs)
}

// writeExternal adds to a namespace's external directories.
func (s *Service) writeExternal(ctx context.Context, namespace uint32, dirs dirset.Set) error {
	_, err := s.cfg.Catalogs.Update(ctx, namespace, func(c catalog.Catalog) error {
		c.Head.External = dirset.Set(c.Head.External).Union(dirs)
		c.Next() // see trim.go
		return nil
	})
	return err
}

// Inherit must succeed before a client reads the directory dir of ns. A leader announces its
// written directories only to the namespaces that exist at the time, so a default namespace that is
// created later has missed some. Inherit copies them into the external directories of ns.
//
// Inherit does nothing unless dir overlaps a namespace that overrides ns and has an upload queue.
// In that case it needs a quorum, until it has succeeded once on this node.
func (s *Service) Inherit(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error {
	all := s.cfg.Meta.Namespaces.List()
	// A namespace that has released its keys counts too. It keeps its written directories, and would not announce
	// them again when a writer returns.
	hasWritten := func(other *kvdv1.NamespaceInfo) bool {
		return other.HasQueue() && meta.Overrides(other, ns) && objecturl.Overlap(other.GetOrigin(), ns.GetOrigin()+dir)
	}
	if !slices.ContainsFunc(all, hasWritten) {
		return nil
	}
	g := s.gateOf(ns.GetId())
	if g.inherited.Load() {
		return nil
	}
	dirs, err := writtenInside(ctx, all, ns, s.cfg.Catalogs.Read)
	if err != nil {
		return err
	}
	if err := s.addExternal(ctx, ns.GetId(), dirs); err != nil {
		return notProposed(err)
	}
	g.inherited.Store(true)
	return nil
}
