package writeback

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Eviction and pruning
//
// After its upload, a value stays in the cluster so that a restarted job can read it quickly. Its
// key also keeps a record, because reads of other keys use the namespace's current revision, which
// is a listing of the origin that may predate the upload. Both must be bounded, and
// leader.reclaimSpace does that in two stages.
//
// Eviction frees the data. It replaces a clean value by a stub, which is a manifest that points to
// the origin's object and keeps the value's version, attributes and ETag. The oldest values go
// first. Clean values may use what dirty values and reservations leave of the dirty limit (evict),
// and no more of a node's disk than that node has free (Service.makeRoom, evictFromNode).
//
// Pruning removes records: clean values, stubs, and tombstones, which are the records of deleted
// keys. Without its record, a key reads as the current revision has it, so a record can go only if
// that is not older (invariant 6):
//
//  1. A listing job records the namespace's watermark before it lists the origin.
//  2. Once the listing is published, it is at least as recent as every record up to that watermark.
//     prune removes those that are tombstones, that the listing contradicts, or that are old stubs
//     (record.obsolete).
//  3. If the listing merely omits an uploaded object, findHidden first looks the object up.
//  4. A tombstone that hides no listed object is removed without a new listing, because a job that
//     rotates checkpoints may never list.
//
// For example, the current revision has the key a, and a job deletes it. Removing the tombstone
// right after the upload would make a reappear. The tombstone therefore stays until a listing that
// began after the delete reached the origin has been published.

const (
	evictInterval = time.Second
	pruneInterval = time.Minute
	// maxSteps limits the number of keys that one log entry evicts or removes.
	maxSteps = 256
	// minUnlistedTombstones is how many tombstones must accumulate outside the prefixes that have a
	// saved listing before prune removes them. Removing even one requires invalidating all nodes'
	// cached lookups of such keys, which may still have the deleted object.
	minUnlistedTombstones = 1000
	// keptStubs is the number of a namespace's newest stubs, the records of evicted values, that
	// prune keeps even though a listing has their objects. Removing a stub is visible to clients,
	// because the value then gets the version, ETag and time of the origin's object.
	keptStubs = 100_000
)

// reclaimSpace periodically evicts uploaded values and prunes obsolete records, until ctx is done.
func (l *leader) reclaimSpace(ctx context.Context) {
	pruned := time.Now()
	var last pruneInputs
	for syncutil.Sleep(ctx, evictInterval) {
		ns := l.cfg.Namespaces.ByID(l.ns.GetId())
		if ns == nil {
			return
		}
		usage := l.replica.Usage(ns.GetId())
		err := l.evict(ctx, l.cfg.Members.WriteLimits(ns).Dirty-usage.DirtyBytes-usage.OpenBytes)
		if err == nil && time.Since(pruned) >= pruneInterval {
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

// cleanValues returns a scan that began less than evictInterval ago. Nodes share it, because the
// drives of a job's hosts fill at the same time. A value that it lacks is found at the node's next
// request, and evicting one that is gone does nothing.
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

// pruneInputs summarizes the state that decides which records of uploaded keys can be removed.
// watermarks say up to which Raft log indexes the origin has all writes. sequence is the version of
// the catalog of the origin's listings, and running is the number of listings in progress. Pruning
// has new work only if one of them has changed.
type pruneInputs struct {
	watermarks string
	sequence   uint64
	running    int
}

// pruneIfChanged removes the obsolete records of all keys unless the inputs equal last, and returns
// the inputs of the latest successful pruning. Skipping the work lets idle shards stay quiesced.
func (l *leader) pruneIfChanged(ctx context.Context, last pruneInputs) (pruneInputs, error) {
	watermarks, err := l.uploader.queue.Watermarks()
	if err != nil {
		return last, err
	}
	c, err := l.cfg.Catalogs.Peek(ctx, l.ns.GetId())
	if err != nil {
		return last, err
	}
	inputs := pruneInputs{watermarks: string(watermarks), sequence: c.Sequence, running: len(c.Running())}
	if inputs == last {
		return last, nil
	}
	if err := l.prune(ctx, nil); err != nil {
		return last, err
	}
	return inputs, nil
}

// A record describes what the cluster stores for a key whose changes have all reached the origin.
type record struct {
	name    []byte
	version uint64
	// placeholder is set if the record is a stub or a tombstone.
	placeholder, tombstone bool
	originVersion          string // the version of the origin's object, as the cluster last knew it
}

// prune removes nothing yet.
func (l *leader) prune(context.Context, []byte) error { return nil }

// oldestOfNewest returns the lowest of the n highest versions, or zero if there are fewer than n.
// It may sort versions in place.
func oldestOfNewest(versions []uint64, n int) uint64 {
	if len(versions) < n {
		return 0
	}
	slices.Sort(versions)
	return versions[len(versions)-n]
}

// forget removes obsolete records. It keeps a record whose object the origin still has and
// merely omits from listings.
func (l *leader) forget(ctx context.Context, records []obsoleteRecord) error {
	hidden, err := findHidden(ctx, l.origin.Stat, l.uploader.log, records)
	if err != nil {
		return err
	}
	var steps []*kvdv1.WriteBackOp_Step
	for i, r := range records {
		if hidden[i] {
			continue
		}
		steps = append(steps, &kvdv1.WriteBackOp_Step{
			Action: kvdv1.WriteBackOp_ACTION_FORGET,
			Key:    layout.WriteBackKey(l.ns.GetId(), []byte(r.name)),
			Index:  r.version,
		})
	}
	for batch := range slices.Chunk(steps, maxSteps) {
		if err := l.Commit(ctx, batch...); err != nil {
			return err
		}
	}
	return nil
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
			dirty := it.Value.Version > watermarks.Under(layout.WriteBackName(it.Key))
			if dirty || state.GetUnsettledUntilUnixMs() > l.cfg.Clock.Now().UnixMilli() {
				continue
			}
			page = append(page, record{
				name: layout.WriteBackName(it.Key), version: it.Value.Version, originVersion: string(state.GetVersion()),
				placeholder: fsm.IsPlaceholder(it.Value), tombstone: fsm.IsTombstone(it.Value),
			})
		}
		if err := f(page); err != nil || !more {
			return err
		}
	}
}
