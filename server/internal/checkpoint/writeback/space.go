package writeback

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	evictInterval = time.Second
	pruneInterval = time.Minute
	// maxSteps limits the size of the log entries that evict or forget keys.
	maxSteps = 256
	// minUnlistedTombstones is the number of tombstones whose removal is worth invalidating what the
	// nodes have cached about unlisted keys.
	minUnlistedTombstones = 1000
	// keptStubs is the number of a namespace's newest stubs that stay although a listing has their
	// objects. Without its stub, a value gets the version, ETag and time of the origin's object.
	keptStubs = 100_000
)

// tidy evicts values and prunes records until ctx is done.
func (l *leader) reclaimSpace(ctx context.Context) {
	pruned := time.Now()
	var last pruneInputs
	for syncutil.Sleep(ctx, evictInterval) {
		ns := l.cfg.Namespaces.ByID(l.ns.GetId())
		if ns == nil {
			return
		}
		usage := l.replica.Usage(ns.GetId())
		err := l.evict(ctx, meta.DirtyLimit(ns)-usage.DirtyBytes-usage.OpenBytes)
		if err == nil && time.Since(pruned) >= pruneInterval {
			pruned = time.Now()
			last, err = l.pruneIfChanged(ctx, last)
		}
		if err != nil && ctx.Err() == nil {
			l.uploader.log.Info("failed to remove uploaded values; will retry", "err", err)
		}
	}
}

// evict replaces the oldest clean values by stubs until the others take at most keep bytes.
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
	type value struct {
		version uint64
		bytes   int64 // on the node
	}
	var values []value
	var total int64
	var failure error
	err := l.uploader.queue.ScanClean(func(c *kvdv1.Change) bool {
		var used []*kvdv1.Piece
		used, failure = l.uploader.queue.CleanPieces(c)
		bytes := bytesOn(req.GetNodeId(), used)
		if len(used) == 0 && req.GetHasReplica() {
			bytes = c.Size
		}
		if bytes > 0 {
			values = append(values, value{c.Index, bytes})
			total += bytes
		}
		return failure == nil
	})
	if err := errors.Join(err, failure); err != nil {
		return rpcerr.FromEngine(err)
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

// bytesOn returns the size of the pieces of which a node has a copy.
func bytesOn(node uint64, all []*kvdv1.Piece) (total int64) {
	for _, p := range all {
		if slices.Contains(pieces.SyncedHolders(p), node) {
			total += p.GetSize()
		}
	}
	return total
}

// pruneInputs changes whenever pruning may have new work.
type pruneInputs struct {
	watermark, sequence uint64
	running             int
}

// pruneIfChanged prunes all keys unless nothing has changed since last, which keeps idle shards asleep.
func (l *leader) pruneIfChanged(ctx context.Context, last pruneInputs) (pruneInputs, error) {
	watermark, err := l.uploader.queue.Watermark()
	if err != nil {
		return last, err
	}
	c, err := l.cfg.Catalogs.Peek(ctx, l.ns.GetId())
	if err != nil {
		return last, err
	}
	inputs := pruneInputs{watermark: watermark, sequence: c.Sequence, running: len(c.Running())}
	if inputs == last {
		return last, nil
	}
	if err := l.prune(ctx, nil); err != nil {
		return last, err
	}
	return inputs, nil
}

// A record is a written key that is clean.
type record struct {
	name    []byte
	version uint64
	// placeholder is set for a stub or tombstone.
	placeholder, tombstone bool
	originVersion          string // as the cluster knows it
}

// obsolete reports whether a record must or may be removed. listed is the version that the catalog's
// current revision has for it, and stubs from the version oldestKept on are wanted. Without a listing,
// the caller must have invalidated the descriptions.
func (r record) obsolete(c catalog.Catalog, listed string, oldestKept uint64) bool {
	listing := catalog.Longest(c.Listings, r.name)
	if listing.GetWatermark() >= r.version {
		// The listing is the newer word. A value that it confirms stays, so that it keeps its identity.
		return r.tombstone || listed != r.originVersion || (r.placeholder && r.version < oldestKept)
	}
	// Jobs that rotate checkpoints leave many tombstones and may never list. One can go if nothing is
	// below it, and no running job can have seen the deleted object.
	outdated := func(j *kvdv1.Job) bool { return j.Watermark < r.version && bytes.HasPrefix(r.name, j.Prefix) }
	return r.tombstone && listed == "" && !slices.ContainsFunc(c.Running(), outdated)
}

// prune removes the obsolete records under a prefix.
func (l *leader) prune(ctx context.Context, prefix []byte) error {
	// The watermark is read first, so a job that the catalog does not have begins after those changes.
	watermark, err := l.uploader.queue.Watermark()
	if err != nil {
		return err
	}
	c, err := l.cfg.Catalogs.Read(ctx, l.ns.GetId())
	if err != nil {
		return err
	}
	isUnlisted := func(r record) bool { return catalog.Longest(c.Listings, r.name) == nil }
	unlisted := 0
	var stubs []uint64
	err = l.scanClean(prefix, watermark, func(page []record) error {
		for _, r := range page {
			if r.tombstone && isUnlisted(r) {
				unlisted++
			}
			if r.placeholder && !r.tombstone {
				stubs = append(stubs, r.version)
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	oldestKept := oldestOfNewest(stubs, keptStubs)
	invalidate := unlisted >= minUnlistedTombstones
	if invalidate {
		c, err = l.cfg.Catalogs.Update(ctx, l.ns.GetId(), func(c catalog.Catalog) error {
			c.Invalidate()
			return nil
		})
		if err != nil {
			return err
		}
	}
	return l.scanClean(prefix, watermark, func(page []record) error {
		if !invalidate {
			page = slices.DeleteFunc(page, isUnlisted)
		}
		return l.forgetObsolete(ctx, c, page, oldestKept)
	})
}

// oldestOfNewest returns the lowest of the n highest versions, or zero if there are fewer. It sorts them.
func oldestOfNewest(versions []uint64, n int) uint64 {
	if len(versions) < n {
		return 0
	}
	slices.Sort(versions)
	return versions[len(versions)-n]
}

func (l *leader) forgetObsolete(ctx context.Context, c catalog.Catalog, page []record, oldestKept uint64) error {
	names := make([]string, len(page))
	for i, r := range page {
		names[i] = string(r.name)
	}
	entries, err := l.viewOf(c).Find(ctx, names)
	if err != nil {
		return indexError(err)
	}
	var obsolete []obsoleteRecord
	for i, r := range page {
		if listed := entries[i].Version; r.obsolete(c, listed, oldestKept) {
			obsolete = append(obsolete, obsoleteRecord{
				name:     names[i],
				version:  r.version,
				uploaded: r.originVersion,
				listed:   listed,
			})
		}
	}
	_, err = l.forget(ctx, obsolete)
	return err
}

// forget removes the records that are not merely hidden from the listing, and returns their names.
func (l *leader) forget(ctx context.Context, records []obsoleteRecord) (removed map[string]bool, err error) {
	hidden, err := findHidden(ctx, l.stat, l.uploader.log, records)
	if err != nil {
		return nil, err
	}
	removed = map[string]bool{}
	var steps []*kvdv1.WriteBackOp_Step
	for i, r := range records {
		if hidden[i] {
			continue
		}
		removed[r.name] = true
		steps = append(steps, &kvdv1.WriteBackOp_Step{
			Action: kvdv1.WriteBackOp_ACTION_FORGET,
			Key:    layout.WrittenKey(l.ns.GetId(), []byte(r.name)),
			Index:  r.version,
		})
	}
	for batch := range slices.Chunk(steps, maxSteps) {
		if err := l.Commit(ctx, batch...); err != nil {
			return nil, err
		}
	}
	return removed, nil
}

// scanClean passes pages of the records under a prefix that are at or below a watermark to f. It omits
// keys with stray requests, which the cluster must remember until they have expired.
func (l *leader) scanClean(prefix []byte, watermark uint64, f func([]record) error) error {
	id := l.ns.GetId()
	options := engine.ListOptions{
		Prefix:     layout.WrittenKey(id, prefix),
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
			if it.Value.Version > watermark || state.GetUnsettledUntilUnixMs() > l.cfg.Clock.Now().UnixMilli() {
				continue
			}
			page = append(page, record{
				name: layout.WrittenName(it.Key), version: it.Value.Version, originVersion: string(state.GetVersion()),
				placeholder: fsm.IsPlaceholder(it.Value), tombstone: fsm.IsTombstone(it.Value),
			})
		}
		if err := f(page); err != nil || !more {
			return err
		}
	}
}

func indexError(err error) error {
	if errors.Is(err, index.ErrDamaged) {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_DAMAGED_INDEX, "%v; run kvctl refresh on the outermost listed prefix", err)
	}
	return err
}
