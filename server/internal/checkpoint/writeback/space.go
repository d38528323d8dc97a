package writeback

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Eviction and pruning
//
// After its upload, a value stays in the cluster so that a restarted job can read it quickly. Its
// key also keeps a record, because clients have cached metadata that may predate the upload. Both
// must be bounded, and leader.reclaimSpace does that in two stages.
//
// Eviction frees the data. It replaces a clean value by a stub, which is a manifest that points to
// the origin's object and keeps the value's version, attributes and ETag. The oldest values go
// first. There are two limits. Clean values, dirty values and reservations together must fit in the
// namespace's dirty limit (evict). And on each node, the clean values must not take more space than
// is still free (Service.makeRoom, evictFromNode).
//
// Pruning removes old stubs, and tombstones, which are the records of deleted keys. Without its
// record, a key reads as the origin has it, so clients must stop using metadata that was cached
// before the upload (invariant 6):
//
//  1. The leader finds clean records.
//  2. It adds an invalidation of their directories to the head of the namespace's catalog, which
//     clients read with their lookups.
//  3. It removes the records, unless they have changed.
//  4. A client that finds no record reads the head afterwards. If the head has an invalidation that
//     the client has not seen, the client stops using older metadata for those directories, from
//     its own cache or from a node's.
//
// For example, a reader has cached the metadata of a file, and a job deletes the file. Without step
// 2, removing the tombstone would make the file reappear until the reader's metadata expired.

const (
	evictInterval = time.Second
	pruneInterval = time.Minute
	// maxSteps limits the number of keys that one log entry evicts or removes.
	maxSteps = 256
	// minPruned is how many records must be due before prune removes them, because removing even
	// one invalidates the clients' cached metadata for its directory.
	minPruned = 1000
	// keptStubs is the number of a namespace's newest stubs that prune keeps. Removing a stub is
	// visible to clients, because the value then gets the version, ETag and time of the origin's object.
	keptStubs = 100_000
)

// reclaimSpace periodically evicts uploaded values and prunes obsolete records, until ctx is done.
func (l *leader) reclaimSpace(ctx context.Context) {
	pruned := time.Now()
	var last layout.Watermarks
	for syncutil.Sleep(ctx, evictInterval) {
		ns := l.cfg.Namespaces.ByID(l.ns.GetId())
		if ns == nil {
			return
		}
		usage := l.replica.Usage(ns.GetId())
		err := l.evict(ctx, l.cfg.Members.WriteLimits(ns).Dirty-usage.DirtyBytes-usage.OpenBytes)
		if err == nil && (l.cfg.EagerPruning || time.Since(pruned) >= pruneInterval) {
			pruned = time.Now()
			last, err = l.pruneIfChanged(ctx, last)
		}
		if err != nil && ctx.Err() == nil {
			l.uploader.log.Info("failed to remove uploaded values; will retry", "err", err)
		}
	}
}

// evict replaces the oldest uploaded values by stubs, which point to the origin's objects, until
// the remaining uploaded values take at most keep bytes.
func (l *leader) evict(ctx context.Context, keep int64) error {
	for {
		excess := l.replica.Usage(l.ns.GetId()).CleanBytes - max(keep, 0)
		if excess <= 0 {
			return nil
		}
		var steps []*kvdv1.WriteBackOp_Step
		err := l.uploader.queue.ScanClean(func(c *kvdv1.Change) bool {
			steps = append(steps, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_EVICT, Index: c.Index})
			excess -= c.Size
			return excess > 0 && len(steps) < maxSteps
		})
		if err != nil || len(steps) == 0 {
			return err
		}
		if err := l.Commit(ctx, steps...); err != nil {
			return err
		}
	}
}

// evictAll replaces the values that were uploaded before the call by stubs.
func (l *leader) evictAll(ctx context.Context) error {
	if _, err := l.cfg.Shards.Barrier(ctx, l.replica.Number); err != nil {
		return err
	}
	return l.evict(ctx, 0)
}

// evictFromNode is like evict, but counts and evicts only what takes space on one node.
func (l *leader) evictFromNode(ctx context.Context, req *kvdv1.EvictRequest) error {
	if l.replica.Usage(l.ns.GetId()).CleanBytes <= req.GetKeepBytes() {
		return nil
	}
	clean, err := l.cleanValues()
	if err != nil {
		return rpcerr.FromEngine(err)
	}
	values := clean.byHolder[req.GetNodeId()]
	if req.GetHasReplica() {
		values = slices.Concat(values, clean.inline)
		slices.SortFunc(values, func(a, b cleanValue) int { return cmp.Compare(a.version, b.version) })
	}
	var total int64
	for _, v := range values {
		total += v.bytes
	}
	var evicted []uint64
	for _, v := range values {
		if total <= req.GetKeepBytes() {
			break
		}
		evicted = append(evicted, v.version)
		total -= v.bytes
	}
	return pieces.Evict(ctx, l, evicted)
}

// A cleanValue is an uploaded value, and the space that it takes on one node.
type cleanValue struct {
	version uint64
	bytes   int64
}

// A cleanScan says where a namespace's uploaded values are, oldest first. It is immutable.
type cleanScan struct {
	began    time.Time
	inline   []cleanValue // on every replica of the shard
	byHolder map[uint64][]cleanValue
}

// cleanValues returns a scan that began less than evictInterval ago. One scan serves the eviction
// requests of many nodes, which arrive together because the drives of a job's hosts fill at the
// same time. A slightly outdated scan is harmless: a node's next request finds the values that this
// scan has missed, and evicting a value twice does nothing.
func (l *leader) cleanValues() (*cleanScan, error) {
	l.clean.Lock()
	defer l.clean.Unlock()
	if latest := l.clean.latest; latest != nil && time.Since(latest.began) < evictInterval {
		return latest, nil
	}
	scan := &cleanScan{began: time.Now(), byHolder: map[uint64][]cleanValue{}}
	var failure error
	err := l.uploader.queue.ScanClean(func(c *kvdv1.Change) bool {
		var used []*kvdv1.Piece
		used, failure = l.uploader.queue.CleanPieces(c)
		if len(used) == 0 && c.Size > 0 {
			scan.inline = append(scan.inline, cleanValue{c.Index, c.Size})
		}
		for node, bytes := range bytesByHolder(used) {
			scan.byHolder[node] = append(scan.byHolder[node], cleanValue{c.Index, bytes})
		}
		return failure == nil
	})
	if err := errors.Join(err, failure); err != nil {
		return nil, err
	}
	l.clean.latest = scan
	return scan, nil
}

// bytesByHolder returns the total size of the given pieces on each of their holders.
func bytesByHolder(all []*kvdv1.Piece) map[uint64]int64 {
	bytes := map[uint64]int64{}
	for _, p := range all {
		for _, node := range pieces.SyncedHolders(p) {
			bytes[node] += p.GetSize()
		}
	}
	return bytes
}

// pruneIfChanged calls prune if the queue's watermarks differ from last, which shows that changes
// have left the queue. It returns the watermarks to pass to the next call. Skipping the work lets
// the Raft group of an idle shard stay quiescent.
func (l *leader) pruneIfChanged(ctx context.Context, last layout.Watermarks) (layout.Watermarks, error) {
	watermarks, err := l.uploader.queue.Watermarks()
	if err != nil || bytes.Equal(watermarks, last) {
		return last, err
	}
	if err := l.prune(ctx, watermarks); err != nil {
		return last, err
	}
	return watermarks, nil
}

// A record describes what the cluster stores for a key whose changes have all reached the origin.
type record struct {
	key     []byte // see layout.WriteBackKey
	version uint64
	// placeholder is set if the record is a stub or a tombstone.
	placeholder, tombstone bool
}

// prune removes the tombstones and old stubs up to the watermarks, if there are enough of them.
func (l *leader) prune(ctx context.Context, watermarks layout.Watermarks) error {
	tombstones := 0
	var stubs []uint64
	err := l.scanClean(nil, watermarks, func(page []record) error {
		for _, r := range page {
			if r.tombstone {
				tombstones++
			} else if r.placeholder {
				stubs = append(stubs, r.version)
			}
		}
		return nil
	})
	due := tombstones + max(len(stubs)-keptStubs, 0)
	enough := due >= minPruned || (l.cfg.EagerPruning && due > 0)
	if err != nil || !enough {
		return err
	}
	oldestKept := oldestOfNewest(stubs, keptStubs)
	isKept := func(r record) bool { return !r.tombstone && (!r.placeholder || r.version >= oldestKept) }
	return l.scanClean(nil, watermarks, func(page []record) error {
		return l.forget(ctx, slices.DeleteFunc(page, isKept))
	})
}

// oldestOfNewest returns the lowest of the n highest versions, or zero if there are fewer than n.
// It may sort versions in place.
func oldestOfNewest(versions []uint64, n int) uint64 {
	if len(versions) < n {
		return 0
	}
	slices.Sort(versions)
	return versions[len(versions)-n]
}

// invalidateMetadata makes clients stop using their cached metadata for the directories of some
// records.
func (l *leader) invalidateMetadata(ctx context.Context, records []record) error {
	if chaos.Broken(chaos.StaleMetadataOutlivesRecord) {
		return nil
	}
	var dirs dirset.Set
	for _, r := range records {
		name := string(layout.WriteBackName(r.key))
		dirs = dirs.Union(dirset.Set{dirset.Dir(name)})
	}
	_, err := l.cfg.Catalogs.Update(ctx, l.ns.GetId(), func(c catalog.Catalog) error {
		c.Invalidate(dirs)
		return nil
	})
	return err
}

// forget removes clean records.
func (l *leader) forget(ctx context.Context, records []record) error {
	if len(records) == 0 {
		return nil
	}
	if err := l.invalidateMetadata(ctx, records); err != nil {
		return err
	}
	steps := make([]*kvdv1.WriteBackOp_Step, len(records))
	for i, r := range records {
		steps[i] = &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FORGET, Key: r.key, Index: r.version}
	}
	return l.Commit(ctx, steps...)
}

// scanClean calls f with pages of the records under a prefix whose versions are at or below their
// watermarks, which means that they have been uploaded. It omits a key if a request to the origin
// got no answer and may still take effect, because the record makes the key's next write wait for
// that request to expire.
func (l *leader) scanClean(prefix []byte, watermarks layout.Watermarks, f func([]record) error) error {
	id := l.ns.GetId()
	options := engine.ListOptions{
		Prefix:     layout.WriteBackKey(id, prefix),
		StartAfter: layout.WatermarkKey(id),
		KeysOnly:   true,
		KeepFlags:  layout.FlagManifest,
		Limit:      maxSteps,
		MaxBytes:   256 << 10,
	}
	for {
		items, more, err := l.replica.Store.List(id, options)
		if err != nil {
			return rpcerr.FromEngine(err)
		}
		var page []record
		for _, it := range items {
			options.StartAfter = it.Key
			state, err := l.uploader.queue.OriginState(it.Key)
			if err != nil {
				return rpcerr.FromEngine(err)
			}
			stored, err := l.uploader.queue.Record(it.Key)
			if err != nil {
				return rpcerr.FromEngine(err)
			}
			dirty := stored.Dirty || it.Value.Version > watermarks.Under(layout.WriteBackName(it.Key))
			if dirty || state.GetUnsettledUntilUnixMs() > l.cfg.Clock.Now().UnixMilli() {
				continue
			}
			page = append(page, record{
				key:         it.Key,
				version:     it.Value.Version,
				placeholder: fsm.IsPlaceholder(it.Value),
				tombstone:   fsm.IsTombstone(it.Value),
			})
		}
		if err := f(page); err != nil || !more {
			return err
		}
	}
}
