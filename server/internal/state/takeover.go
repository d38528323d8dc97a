package state

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// skippedIDs is the number of namespace IDs that a cluster leaves unused when it takes over another
// cluster's saved state. The other cluster may have created namespaces after its last save, and
// cache drives may still have their data. A new namespace with the same ID could be served that
// data.
const skippedIDs = 100

// lossCause is the value of NamespaceInfo.possible_loss for a namespace that may have had writes
// left to upload when this cluster took over from the previous one.
const lossCause = "the loss of the previous cluster"

// successor holds what a leaderTerm has observed while it waits for another cluster's lease to end.
type successor struct {
	// watched is the number of the newest lease record that has been read from the bucket.
	watched uint64
	// since is when the first read of that record returned.
	since time.Time
	// loaded is the lease record whose snapshot of the metadata this leader has loaded last, or
	// nil.
	loaded *kvdv1.StateRecord
}

// acquireLease makes one attempt to get the lease that lets this cluster upload. It loads the
// newest record, and takes the lease over if that record is released or has been the newest for the
// whole lease duration that it states.
func (t *leaderTerm) acquireLease(ctx context.Context) error {
	asked := time.Now()
	r, err := newest(ctx, t.cfg, t.store)
	if err != nil {
		return err
	}
	if err := t.confirmLeadership(ctx); err != nil {
		return err
	}
	lease := t.cfg.StateLease.Get()
	recordedByThisCluster := lease.GetClusterId() == t.cfg.Spec.GetClusterId()
	switch {
	case r == nil:
		return t.createState(ctx, lease)
	// The bucket already says that this cluster holds the lease. An earlier attempt wrote that
	// record but failed before it committed the same fact through Raft, so only the commit remains
	// to be done.
	case r.GetClusterId() == t.cfg.Spec.GetClusterId():
		return t.markHeld(ctx, lease, r)
	case recordedByThisCluster && t.cfg.leaseStatus() != waiting:
		return t.store.invalid("this cluster has been running without it, and it belongs to %s; "+
			"start the servers with an empty prefix, or with empty disks to load it", describeLeaseHolder(r))
	}
	t.watch(r)
	left := milliseconds(r.GetLeaseMs()) - asked.Sub(t.successor.since)
	if !r.GetReleased() && left > 0 {
		// Another cluster still holds the lease, so try again as soon as that lease ends. The timer
		// only sends a wake-up, so it is harmless if this node is no longer the leader by then.
		time.AfterFunc(left, t.renewals.wake.Notify)
		return t.load(ctx, lease, r, false)
	}
	if err := t.load(ctx, lease, r, true); err != nil {
		return err
	}
	return t.takeOver(ctx, r)
}

// watch notes that r, which another cluster wrote, is the newest record. A record that this leader
// has not seen before means that the lease may just have been renewed, so the wait for it to expire
// starts again.
func (t *leaderTerm) watch(r *kvdv1.StateRecord) {
	s := &t.successor
	if r.GetNumber() == s.watched {
		return
	}
	t.mu.Lock()
	t.mu.contested = s.watched != 0
	t.mu.Unlock()
	s.watched = r.GetNumber()
	s.since = time.Now()
}

// createState starts a saved cluster state in a bucket that has none. It writes the first record,
// which gives this cluster the lease.
func (t *leaderTerm) createState(ctx context.Context, lease *kvdv1.StateLease) error {
	if err := t.checkNoOverlap(t.cfg.Meta.Namespaces.List()); err != nil {
		return err
	}
	r := t.recordAfter(firstRecord(t.cfg.Spec))
	r.Number = 1
	// A cluster that moves here from another state comes after all that it has seen there, so that
	// its new writes may replace their objects.
	r.Generation = max(t.cfg.Spec.GetGeneration(), lease.GetGeneration()+1)
	r.MinGeneration = r.Generation
	r.Dirty = t.writableNamespaces()
	if err := t.write(ctx, r); err != nil {
		return err
	}
	return t.markHeld(ctx, lease, r)
}

// writableNamespaces returns the IDs of all writable namespaces. A cluster that accepted writes
// before it held the lease lists them all in its first lease record, because any of them may have
// writes to upload.
func (t *leaderTerm) writableNamespaces() (ids []uint32) {
	for _, ns := range t.cfg.Meta.Namespaces.List() {
		if ns.HasQueue() {
			ids = append(ids, ns.GetId())
		}
	}
	return ids
}

func (t *leaderTerm) recovered() bool { return t.cfg.Spec.GetRecoveredFrom() != "" }

// takeOver takes the lease from the cluster that wrote the record last, by appending this cluster's
// first record. The new record keeps last's dirty list. Until this cluster saves a snapshot, that
// list is the bucket's only evidence that those writes may be lost.
func (t *leaderTerm) takeOver(ctx context.Context, last *kvdv1.StateRecord) error {
	r := t.recordAfter(last)
	r.Generation = max(last.GetGeneration()+1, t.cfg.Spec.GetGeneration())
	if !last.GetReleased() || t.recovered() {
		r.MinGeneration = r.Generation
	}
	if t.recovered() {
		r.Dirty = slices.Compact(slices.Sorted(slices.Values(append(r.Dirty, t.writableNamespaces()...))))
	}
	// The recovered queues know nothing of what another cluster has done to the origins since.
	if t.recovered() && last.GetClusterId() != t.cfg.Spec.GetRecoveredFrom() {
		r.MinUploadGeneration = r.Generation
	}
	// A clean namespace can have a request in flight too, whose retry has succeeded.
	if !last.GetReleased() {
		r.Unsettled = slices.Compact(slices.Sorted(slices.Values(append(r.Unsettled, t.writableNamespaces()...))))
		r.DeleteWaitMs = t.cfg.RequestLifetime.Milliseconds()
	}
	if err := t.write(ctx, r); err != nil {
		return err
	}
	return t.markHeld(ctx, t.cfg.StateLease.Get(), r)
}

// markHeld records in the meta group that this cluster holds the lease, which lets it permit its
// nodes to write and upload.
func (t *leaderTerm) markHeld(ctx context.Context, previous *kvdv1.StateLease, r *kvdv1.StateRecord) error {
	op := &kvdv1.StateOp{Lease: t.newStateLease(held, r)}
	if r.GetGeneration() > 1 {
		op.LastNamespaceId = t.cfg.Meta.Namespaces.LastID() + skippedIDs
	}
	if err := t.proposeLease(ctx, previous, op); err != nil {
		return err
	}
	t.cfg.Logger.Info("this cluster holds the lease on the state", "state", t.store.name, "generation", r.GetGeneration())
	t.saves.wake.Notify()
	return nil
}

// load replaces the cluster's namespaces, tokens and catalogs with those in the saved
// snapshot that r names. The argument final is true for the load just before the takeover, when the
// cluster that wrote r can upload nothing more.
func (t *leaderTerm) load(ctx context.Context, lease *kvdv1.StateLease, r *kvdv1.StateRecord, final bool) error {
	loaded := t.successor.loaded
	unchanged := loaded.GetSnapshotNumber() == r.GetSnapshotNumber() && slices.Equal(loaded.GetDirty(), r.GetDirty())
	if loaded != nil && unchanged && !final {
		return nil
	}
	op := &kvdv1.StateOp{Lease: t.newStateLease(waiting, r)}
	if r.GetSnapshot() != nil {
		if err := t.store.supersededIfCollected(ctx, r, t.loadSnapshot(ctx, r, final, op)); err != nil {
			return err
		}
	}
	if err := t.proposeLease(ctx, lease, op); err != nil {
		return err
	}
	if loaded == nil && !final {
		t.cfg.Logger.Info("loaded the state; serving reads until its lease has run out",
			"state", t.store.name, "lease_holder", describeLeaseHolder(r),
			"lease", milliseconds(r.GetLeaseMs()))
	}
	t.successor.loaded = r
	return nil
}

// loadSnapshot reads the snapshot of a cluster that the record r names from the bucket. It writes
// the revisions and tags of each namespace straight into the shards. The namespaces and tokens
// belong in the meta group, so it adds them to op, which the caller commits there in one log entry.
func (t *leaderTerm) loadSnapshot(ctx context.Context, r *kvdv1.StateRecord, final bool, op *kvdv1.StateOp) error {
	snapshot, err := t.store.snapshot(ctx, r)
	if err != nil {
		return err
	}
	namespaces := snapshot.GetCluster().GetNamespaces()
	if err := t.checkNoOverlap(namespaces); err != nil {
		return err
	}
	if err := t.mergeNamespaces(r, namespaces, op); err != nil {
		return err
	}
	op.LastNamespaceId = snapshot.GetCluster().GetLastNamespaceId()
	op.Drops = snapshot.GetCluster().GetDrops()
	op.ReplaceTokens = true
	op.Tokens = snapshot.GetCluster().GetTokens()
	// This cluster was rebuilt by "kvd recover". Either its recovered data or the snapshot in the
	// bucket may be outdated, and still contain a token that has been revoked. Keep only the tokens
	// that are in both, so that no revoked token becomes valid again.
	if t.recovered() {
		op.Tokens = slices.DeleteFunc(op.Tokens, func(rec *kvdv1.TokenRecord) bool {
			return t.cfg.Meta.Tokens.Find(rec.GetInfo().GetId()) == nil
		})
	}
	for _, ns := range withCatalogs(namespaces) {
		// restoreCatalog does nothing unless order is higher than in its previous call for the
		// namespace, so each snapshot is normally restored once. But while this cluster waited for
		// the lease, it may have listed a writable namespace's origin, to which the old cluster was
		// still uploading. The load just before the takeover (final) therefore uses a higher order,
		// which discards that outdated listing even if the snapshot is unchanged.
		order := 2 * r.GetSnapshotNumber()
		if final && meta.IsOwned(namespaces, ns) {
			order = 2*r.GetNumber() + 1
		}
		if err := t.restoreCatalog(ctx, snapshot, ns, order); err != nil {
			return err
		}
	}
	return t.restoreLosses(ctx, r, snapshot)
}

// mergeNamespaces adds to op the changes that replace the cluster's namespaces with the saved
// ones, and records a possible loss of writes for those that r lists as not fully uploaded. A
// cluster that "kvd recover" has built also keeps its own namespaces, because their upload queues
// may hold writes.
func (t *leaderTerm) mergeNamespaces(r *kvdv1.StateRecord, saved []*kvdv1.NamespaceInfo, op *kvdv1.StateOp) error {
	local := t.cfg.Meta.Namespaces
	for _, ns := range saved {
		have := local.ByID(ns.GetId())
		if t.recovered() && have == nil && local.Dropped(ns.GetId()) {
			continue
		}
		isSameKind := have.GetOrigin() == ns.GetOrigin() && have.GetEvict() == ns.GetEvict()
		conflicts := have != local.ByName(ns.GetName()) || (have != nil && !isSameKind)
		if t.recovered() && conflicts {
			if ns.GetEvict() {
				continue // It has only settings, which are no reason to refuse the recovered data.
			}
			return t.store.invalid("its namespace %s is not the one that was recovered; "+
				"start the servers with an empty prefix", ns.GetName())
		}
		ns = proto.CloneOf(ns)
		queueSurvives := have != nil && r.GetClusterId() == t.cfg.Spec.GetRecoveredFrom()
		if t.recovered() && have != nil {
			// The recovered disks are newer than their own cluster's snapshot, but know nothing of
			// what later clusters have lost.
			if queueSurvives || ns.GetPossibleLoss() == "" {
				ns.PossibleLoss = have.GetPossibleLoss()
			}
			ns.RolledBack = ns.RolledBack || have.GetRolledBack()
			ns.Ownership = cmp.Or(have.GetOwnership(), ns.GetOwnership())
		}
		if slices.Contains(r.GetDirty(), ns.GetId()) && !queueSurvives {
			ns.PossibleLoss = lossCause
		}
		op.Namespaces = append(op.Namespaces, ns)
	}
	for _, have := range local.List() {
		isSaved := slices.ContainsFunc(saved, func(ns *kvdv1.NamespaceInfo) bool { return ns.GetId() == have.GetId() })
		if meta.IsSavedInState(have) && !isSaved && !t.recovered() {
			op.Dropped = append(op.Dropped, have.GetId())
		}
	}
	return nil
}

func (t *leaderTerm) checkNoOverlap(namespaces []*kvdv1.NamespaceInfo) error {
	for _, ns := range namespaces {
		if err := checkNoOverlap(t.cfg.name(), ns); err != nil {
			return t.store.invalid("%s", rpcerr.Item(err).GetMessage())
		}
	}
	return nil
}

func (t *leaderTerm) restoreCatalog(
	ctx context.Context, snapshot *kvdv1.StateSnapshot, ns *kvdv1.NamespaceInfo, order uint64,
) error {
	saved := snapshot.GetCatalogs()[ns.GetId()]
	segments := newSegmentCache(t.store)
	putIndex := func(id uint64) error {
		return t.cfg.Catalogs.PutIndex(ctx, ns.GetId(), id, segments.open(ctx, snapshot.GetIndexes()[id]))
	}
	if err := t.cfg.Catalogs.Restore(ctx, ns, saved, order, putIndex); err != nil {
		return fmt.Errorf("load namespace %s: %w", ns.GetName(), err)
	}
	return nil
}
