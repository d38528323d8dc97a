package quota

import (
	"context"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	// roundKeys and roundBytes limit the number and total size of the keys that one round of
	// a purge deletes across all shards.
	roundKeys  = 1 << 15
	roundBytes = 8 << 20
	// pageBytes limits the total size of the keys listed from one shard, and therefore the size of
	// the log entry that deletes them.
	pageBytes = 256 << 10
	// removeConcurrency is the number of shards that commit deletions at the same time.
	removeConcurrency = 32
)

// purge frees the memory of dropped namespaces and deletes their keys. That includes keys stored
// after the drop by writes that were already in flight.
func (m *Manager) purge(ctx context.Context) (err error) {
	pending := map[uint32][]*replica.Replica{}
	for _, r := range m.cfg.Replicas.All() {
		for id := range r.Spaces() {
			if !m.cfg.Namespaces.Dropped(id) {
				continue
			}
			r.FreeNamespace(id)
			if u := r.Usage(id); r.ServedTerm() != 0 && u.Keys+u.Chunks > 0 {
				pending[id] = append(pending[id], r)
			}
		}
	}
	start := m.cfg.Clock.Now()
	for id, replicas := range pending {
		for more := true; more && err == nil && m.cfg.Clock.Now().Sub(start) < Interval; {
			more, err = m.removePages(ctx, replicas, id)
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

// removePages deletes the first page of each replica's keys, and reports whether there were any.
func (m *Manager) removePages(ctx context.Context, replicas []*replica.Replica, namespace uint32) (bool, error) {
	var found atomic.Bool
	var g errgroup.Group
	g.SetLimit(removeConcurrency)
	for _, r := range replicas {
		g.Go(func() error {
			items, _, err := r.Store.List(namespace, engine.ListOptions{
				KeysOnly: true,
				Limit:    roundKeys / len(replicas),
				MaxBytes: min(roundBytes/len(replicas), pageBytes),
			})
			if err != nil || len(items) == 0 {
				return err
			}
			found.Store(true)
			op := &kvdv1.ExpireOp{Evict: true}
			for _, it := range items {
				op.Keys = append(op.Keys, &kvdv1.ExpireOp_Key{NamespaceId: namespace, Key: it.Key, Version: it.Value.Version})
			}
			return m.cfg.Remover.Remove(ctx, r, op)
		})
	}
	err := g.Wait()
	return found.Load(), err
}
