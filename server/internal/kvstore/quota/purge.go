package quota

import (
	"cmp"
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// pageKeys and pageBytes limit the number and total size of the keys that one log entry deletes. A shard
	// applies its entries in order, so the writes to other namespaces wait for a whole page. A page is therefore
	// smaller than a page of a prefix delete.
	pageKeys  = layout.MaxBatchWrites / 4
	pageBytes = 64 << 10
	// removeConcurrency is the number of shards that commit deletions at the same time.
	removeConcurrency = 32
)

// A purgeID names the keys of one dropped namespace in one shard.
type purgeID struct{ namespace, shard uint32 }

// A purgeCursor is the position of a pass over the keys of a purgeID. Each page begins where the previous one
// has ended, because a scan from the first key would step over all deleted keys that are not yet compacted.
type purgeCursor struct {
	replica *replica.Replica
	after   []byte // the last key that the pass has deleted, or nil before and after the pass
}

// purge frees the memory of dropped namespaces and deletes their keys. That includes keys stored
// after the drop by writes that were already in flight, which a further pass finds.
func (m *Manager) purge(ctx context.Context) (err error) {
	pending := map[uint32][]*purgeCursor{}
	cursors := map[purgeID]*purgeCursor{}
	for _, r := range m.cfg.Replicas.All() {
		for namespace := range r.Spaces() {
			if !m.cfg.Namespaces.Dropped(namespace) {
				continue
			}
			r.FreeNamespace(namespace)
			if u := r.Usage(namespace); r.ServedTerm() != 0 && u.Keys+u.Chunks > 0 {
				id := purgeID{namespace, r.Number}
				c := cmp.Or(m.cursors[id], &purgeCursor{})
				c.replica = r
				cursors[id] = c
				pending[namespace] = append(pending[namespace], c)
			}
		}
	}
	m.cursors = cursors
	start := m.cfg.Clock.Now()
	for namespace, unfinished := range pending {
		for len(unfinished) > 0 && err == nil && m.cfg.Clock.Now().Sub(start) < Interval {
			unfinished, err = m.removePages(ctx, namespace, unfinished)
		}
	}
	return err
}

// Purging reports whether a replica still has keys of a dropped namespace.
func (m *Manager) Purging(r *replica.Replica) bool {
	for id := range r.Spaces() {
		if m.cfg.Namespaces.Dropped(id) && r.Usage(id).Keys > 0 {
			return true
		}
	}
	return false
}

// removePages deletes one page at each cursor, and returns the cursors that have more.
func (m *Manager) removePages(ctx context.Context, namespace uint32, cursors []*purgeCursor) ([]*purgeCursor, error) {
	var g errgroup.Group
	g.SetLimit(removeConcurrency)
	for _, c := range cursors {
		g.Go(func() error { return m.removePage(ctx, namespace, c) })
	}
	err := g.Wait()
	return slices.DeleteFunc(cursors, func(c *purgeCursor) bool { return c.after == nil }), err
}

// removePage deletes the page at a cursor, and advances the cursor unless it fails.
func (m *Manager) removePage(ctx context.Context, namespace uint32, c *purgeCursor) error {
	items, more, err := c.replica.Store.List(namespace, engine.ListOptions{
		StartAfter: c.after,
		KeysOnly:   true,
		Limit:      pageKeys,
		MaxBytes:   pageBytes,
	})
	if err != nil {
		return err
	}
	op := &kvdv1.ExpireOp{Evict: true}
	for _, it := range items {
		op.Keys = append(op.Keys, &kvdv1.ExpireOp_Key{NamespaceId: namespace, Key: it.Key, Version: it.Value.Version})
	}
	if len(items) > 0 {
		if err := m.cfg.Remover.Remove(ctx, c.replica, op); err != nil {
			return err
		}
	}
	c.after = nil
	if more {
		c.after = items[len(items)-1].Key
	}
	return nil
}
