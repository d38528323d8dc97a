package quota

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// roundKeys and roundBytes limit the number and total size of the keys that one round of
	// eviction examines across all shards.
	roundKeys  = 1 << 15
	roundBytes = 8 << 20
	// pageBytes limits the total size of the keys sampled from one shard, and therefore the size of
	// the log entry that deletes them.
	pageBytes = 256 << 10
	// Each round of eviction deletes at most 1/evictShare of the keys that it examines.
	evictShare = 8
	// Eviction frees an extra 1/headroomShare of the quota, so that it does not run constantly.
	headroomShare = 20
	// removeConcurrency is the number of shards that commit deletions at the same time.
	removeConcurrency = 32
)

type cursorKey struct{ namespace, shard uint32 }

// candidate is a key that may be deleted.
type candidate struct {
	replica *replica.Replica
	key     *kvdv1.ExpireOp_Key
	bytes   int64
	rank    uint64  // eviction order; see arena.Shard.Rank
	written float64 // relative position of the key's write in the Raft log: 0 is oldest, 1 newest
}

// evict deletes cold keys if the namespace exceeds its quota. Each node evicts only from the shards
// that it leads, until they fit their share of the quota, so nodes need not coordinate.
func (m *Manager) evict(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	id := ns.GetId()
	quota := limit(ns)
	leading := m.leading()
	used := m.clusterBytes(ns)
	target := quota - quota/headroomShare
	if used <= quota {
		return nil
	}
	excess := min(used-target, usageIn(leading, id).LogicalBytes-target/int64(m.cfg.Shards)*int64(len(leading)))
	for start := m.cfg.Clock.Now(); excess > 0 && m.cfg.Clock.Now().Sub(start) < Interval; {
		// Do not evict the chunks of large values. They are garbage collected once the value's own
		// key has been evicted.
		keys, err := m.sample(leading, id, []byte(layout.ChunkPrefix))
		if len(keys) == 0 {
			return err
		}
		slices.SortFunc(keys, func(a, b candidate) int {
			return cmp.Or(cmp.Compare(a.rank, b.rank), cmp.Compare(a.written, b.written))
		})
		n := 0
		for ; excess > 0 && n <= len(keys)/evictShare; n++ {
			excess -= keys[n].bytes
		}
		if err := m.remove(ctx, keys[:n]); err != nil {
			return err
		}
	}
	return nil
}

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
			keys, listErr := m.sample(replicas, id, nil)
			more = len(keys) > 0
			err = errors.Join(listErr, m.remove(ctx, keys))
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

// sample returns the next page of each replica's keys. Successive calls cycle through all keys that
// sort before the given end key, or through all keys if it is nil.
func (m *Manager) sample(replicas []*replica.Replica, namespace uint32, end []byte) ([]candidate, error) {
	var keys []candidate
	for _, r := range replicas {
		cursor := cursorKey{namespace, r.Number}
		space := r.Space(namespace)
		if space == nil {
			continue
		}
		items, more, err := r.Store.List(namespace, engine.ListOptions{
			StartAfter: m.cursors[cursor],
			Before:     end,
			KeysOnly:   true,
			KeepFlags:  layout.FlagManifest,
			Limit:      roundKeys / len(replicas),
			MaxBytes:   min(roundBytes/len(replicas), pageBytes),
		})
		if err != nil {
			return nil, err
		}
		delete(m.cursors, cursor)
		if more {
			m.cursors[cursor] = items[len(items)-1].Key
		}
		for _, it := range items {
			keys = append(keys, candidate{
				replica: r, key: &kvdv1.ExpireOp_Key{NamespaceId: namespace, Key: it.Key, Version: it.Value.Version},
				bytes: int64(len(it.Key)+len(it.Value.Attributes)) + fsm.ValueSize(it.Value, it.Size),
				rank:  space.Rank(it.Key), written: float64(it.Value.Version) / float64(r.AppliedIndex()),
			})
		}
	}
	return keys, nil
}

// remove deletes keys with one log entry per shard.
func (m *Manager) remove(ctx context.Context, keys []candidate) error {
	byShard := map[*replica.Replica][]*kvdv1.ExpireOp_Key{}
	for _, c := range keys {
		byShard[c.replica] = append(byShard[c.replica], c.key)
	}
	var g errgroup.Group
	g.SetLimit(removeConcurrency)
	for r, keys := range byShard {
		g.Go(func() error { return m.cfg.Remover.Remove(ctx, r, &kvdv1.ExpireOp{Keys: keys, Evict: true}) })
	}
	return g.Wait()
}
