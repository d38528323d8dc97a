package writeback

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Loss and rollback
//
// If all holders of a piece fail before its upload, an acknowledged write is lost. The origin must
// then stay usable: uploading the later changes would mark a checkpoint as complete that lacks a
// file, and delete the previous, intact one.
//
//  1. pieces.Monitor reports the queued changes that need a piece which no reachable node has. Their
//     dependents, the changes that wait for them, stay queued. All others continue.
//  2. After peerhealth.DeadAfter, which outlasts a restart, the change counts as lost
//     (lostIndexes). Service.CheckLoss then refuses new dependents, and flushes fail with the names
//     of the files.
//  3. If a holder returns, uploads resume by themselves, because the loss is computed from the
//     nodes' current health and is not stored.
//  4. Otherwise someone who may write there calls Service.Rollback, first to see the plan and then to
//     confirm it. uploader.discardLost stops the tasks of the lost changes and their dependents,
//     aborts their multipart uploads, and discards them. If the namespace has opted in, watchLosses
//     does that unattended.
//  5. The log entry that discards the changes also records their keys (see package fsm). Every open
//     client whose directory contains one of those keys is then fenced (see state/timeline.go).
//     Writers that are opened later can write and flush, so that the job can restart. A flush by a
//     client that is not opened for writing, such as "kvctl flush", asks about all earlier writes
//     under its URL. It fails until the keys have been written again or their loss is acknowledged.
//
// For example, a job has queued step-2/a, step-2/b, the marker of step 2, and the deletes of step 1,
// and both holders of step-2/b fail. The origin gets step-2/a and nothing else. After the rollback,
// the job's directory shows what the origin has, and the job resumes from step 1 with new clients. A
// job in another directory notices nothing.
//
// An operator can roll back the changes of one key in the same way although their data is not lost,
// for example if the origin refuses a checkpoint's file for good.
//
// A possible loss is a different case: the queue itself may have been lost, as in a recovery from
// quorum loss, so nobody knows which writes are missing. It is recorded in the namespace's record, and
// fails all flushes until it is acknowledged. It does not fail the writes of new clients, so that
// jobs can restart.
//
// Three alternatives were rejected. If every flush failed until a loss was acknowledged, a job
// could not restart unattended. If the acknowledgment ended the fence, a surviving rank could then
// write its completion marker. And if a rollback discarded all later changes, one job's loss would
// become every job's.

const (
	// listedChanges is the number of changes that the plan of a rollback lists.
	listedChanges = 1000

	// A rollback aborts multipart uploads and inspects objects for cleanUpConcurrency keys at a
	// time, and spends at most cleanUpTimeout on that.
	cleanUpConcurrency = 32
	cleanUpTimeout     = 4 * time.Second

	// lossCheckInterval is how often a leader considers rolling back by itself.
	lossCheckInterval = time.Second
)

// unavailableChanges returns, in order, the changes that cannot be uploaded because no node can
// serve some of their data.
func (u *uploader) unavailableChanges() []pieces.UnavailableValue {
	report := u.monitor.Report()
	if report == nil || len(report.Queued) == 0 {
		return nil
	}
	copyFailed := map[uint64]bool{}
	for _, t := range u.currentTasks() {
		copyFailed[t.index] = t.cannotCopy.Load()
	}
	needsNoPieces := func(v pieces.UnavailableValue) bool { return v.Copyable && !copyFailed[v.Index] }
	return slices.DeleteFunc(slices.Clone(report.Queued), needsNoPieces)
}

// lostIndexes returns the sorted Raft log indexes of the changes whose data is lost. Some may have
// left the queue since. There are two sources: u.monitor finds data that no node has any more, and
// an upload task fails if the records that locate its data are missing, as they can be after a
// recovery from quorum loss.
func (u *uploader) lostIndexes() (indexes []uint64) {
	for _, v := range u.unavailableChanges() {
		if v.Lost {
			indexes = append(indexes, v.Index)
		}
	}
	for _, t := range u.currentTasks() {
		if f := t.failure.Load(); f != nil && f.isLoss() {
			indexes = append(indexes, t.index)
		}
	}
	slices.Sort(indexes)
	return slices.Compact(indexes)
}

// lostChanges returns the queued changes that have lost their data, in order.
func (u *uploader) lostChanges() (lost []*kvdv1.Change) {
	for _, index := range u.lostIndexes() {
		// A failure to read the queue entry is ignored, because the shard's replica reports its own
		// storage errors.
		if c, _ := u.queue.Change(index); c != nil {
			lost = append(lost, c)
		}
	}
	return lost
}

// lossError returns a status error that reports the given changes as having lost their data, or nil
// if there are none.
func (u *uploader) lossError(lost []*kvdv1.Change) error {
	if len(lost) == 0 {
		return nil
	}
	losses := lossesOf(lost...)
	return rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_LOST,
		"%s was lost before its upload: no node that answers has all of the data; "+
			"the changes that must follow it are held back or refused; start any nodes that are down, or stop the job "+
			"and run %s --rollback to return to what the origin has",
		kv.NameLosses(u.url, losses), kv.ResolveLossesCommand(u.url, losses))
}

// lossesOf describes changes for a message.
func lossesOf(changes ...*kvdv1.Change) (losses []*kvdv1.Loss) {
	for _, c := range changes {
		losses = append(losses, &kvdv1.Loss{Key: layout.WriteBackName(c.Key), Directory: c.Directory})
	}
	return losses
}

// byDirectory groups changes by the directories of their writers, and otherwise keeps their order.
func byDirectory(changes []*kvdv1.Change) (groups [][]*kvdv1.Change) {
	positions := map[string]int{}
	for _, c := range changes {
		i, found := positions[string(c.Directory)]
		if !found {
			i = len(groups)
			positions[string(c.Directory)] = i
			groups = append(groups, nil)
		}
		groups[i] = append(groups[i], c)
	}
	return groups
}

func indexesOf(changes []*kvdv1.Change) (indexes []uint64) {
	for _, c := range changes {
		indexes = append(indexes, c.Index)
	}
	return indexes
}

// A dependentsCache holds the lost changes and their dependents. While any job has a loss, every
// new write must be checked against them, and without the cache each check would scan the queue.
// The cache stays valid while the same changes are lost, because new dependents are refused.
type dependentsCache struct {
	// anyLost is whether the latest check by watchLosses found a lost change.
	anyLost atomic.Bool

	mu     sync.Mutex
	lost   []uint64
	groups []lostGroup
}

// A lostGroup has the lost changes of one directory, and a set of them and their dependents.
type lostGroup struct {
	lost []*kvdv1.Change
	set  *fsm.ChangeSet
}

func (d *dependentsCache) forget() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.lost = nil
	d.groups = nil
}

// mayHaveLoss cheaply reports whether lostIndexes may return any. It notices a failed task only after
// lossCheckInterval.
func (u *uploader) mayHaveLoss() bool {
	report := u.monitor.Report()
	return (report != nil && len(report.Queued) > 0) || u.dependents.anyLost.Load()
}

// lostPredecessors returns the lost changes that would keep c from being uploaded. If c would wait
// for one lost change of a directory, directly or through its dependents, the result has all lost
// changes of that directory.
func (u *uploader) lostPredecessors(c *kvdv1.Change) (lost []*kvdv1.Change) {
	d := &u.dependents
	d.mu.Lock()
	defer d.mu.Unlock()
	if indexes := u.lostIndexes(); !slices.Equal(indexes, d.lost) {
		d.lost = indexes
		d.groups = nil
		for _, changes := range byDirectory(u.lostChanges()) {
			group := lostGroup{lost: changes, set: &fsm.ChangeSet{}}
			plan, _ := u.queue.PlanRollback(indexesOf(changes)) // the replica reports its own storage errors
			for _, discarded := range plan.Discarded {
				group.set.Add(discarded)
			}
			d.groups = append(d.groups, group)
		}
	}
	for _, group := range d.groups {
		if group.set.Blocks(c) {
			lost = append(lost, group.lost...)
		}
	}
	return lost
}

// rollBack returns a plan to discard the changes that req selects, and their dependents. It carries
// out the plan only if req names the same range of Raft log indexes, which shows that the caller has
// seen it.
func (u *uploader) rollBack(ctx context.Context, req *kvdv1.RollbackRequest) (*kvdv1.RollbackPlan, error) {
	lost := u.lostIndexes()
	roots, err := u.rollbackRoots(req, lost)
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	rollback, err := u.queue.PlanRollback(roots)
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	plan := u.describeRollback(rollback, lost)
	if plan.Changes > 0 && plan.From == req.GetFrom() && plan.Through == req.GetThrough() {
		plan.Done, err = u.discardLost(ctx, roots, rollback)
	}
	return plan, err
}

// rollbackRoots returns the indexes of the changes of req's key, or else those of the lost or outdated
// changes under its prefix.
func (u *uploader) rollbackRoots(req *kvdv1.RollbackRequest, lost []uint64) ([]uint64, error) {
	if !req.GetIsKey() {
		return u.lostOrOutdated(lost, req.GetPrefix())
	}
	changes, err := u.queue.ChangesOf(layout.WriteBackKey(u.scope.Namespace, req.GetPrefix()))
	return indexesOf(changes), err
}

// lostOrOutdated returns the indexes of the changes under a prefix that are among lost, or outdated.
func (u *uploader) lostOrOutdated(lost []uint64, prefix []byte) (indexes []uint64, err error) {
	minGeneration, _ := u.cluster.MinUploadGeneration() // without the lease, no change counts as outdated
	if len(lost) == 0 && minGeneration == 0 {
		return nil, nil
	}
	err = u.queue.Scan(0, func(c *kvdv1.Change) bool {
		_, isLost := slices.BinarySearch(lost, c.Index)
		if (isLost || isOutdated(c, minGeneration)) && layout.NameHasPrefix(layout.WriteBackName(c.Key), prefix) {
			indexes = append(indexes, c.Index)
		}
		return true
	})
	return indexes, err
}

func (u *uploader) describeRollback(r fsm.Rollback, lost []uint64) *kvdv1.RollbackPlan {
	plan := &kvdv1.RollbackPlan{Through: r.Through, EarlierChanges: int64(len(r.Earlier))}
	if len(r.Discarded) > 0 {
		plan.Url = kv.LossesURL(u.url, lossesOf(r.Discarded...))
	}
	for _, c := range r.Discarded {
		plan.From = r.Discarded[0].Index
		plan.Changes++
		plan.Bytes += c.Size
		if len(plan.Listed) < listedChanges {
			_, isLost := slices.BinarySearch(lost, c.Index)
			plan.Listed = append(plan.Listed, &kvdv1.RollbackPlan_Change{
				Key:    layout.WriteBackName(c.Key),
				Delete: c.Delete,
				Size:   c.Size,
				Lost:   isLost,
			})
		}
	}
	return plan
}

// discardLost carries out the rollback that was planned for the changes with the indexes in roots. Each
// of its keys then reverts to the object that the origin has. It does nothing and returns false while
// the keys' earlier changes are being uploaded, or if the plan is out of date.
func (u *uploader) discardLost(ctx context.Context, roots []uint64, plan fsm.Rollback) (done bool, err error) {
	if len(plan.Earlier) > 0 {
		return false, u.expediteEarlier(plan.Earlier)
	}
	if err := u.cluster.PrepareRollback(ctx); err != nil {
		return false, err
	}
	defer u.dependents.forget()
	err = u.whilePaused(ctx, indexesOf(plan.Discarded), func() error {
		// The plan is computed again now that the tasks are paused. Since it was made, they may
		// have created multipart uploads that must be aborted, or even finished because a holder
		// has returned.
		current, err := u.queue.PlanRollback(roots)
		if err != nil || !slices.Equal(indexesOf(current.Discarded), indexesOf(plan.Discarded)) {
			return err
		}
		err = u.cluster.Commit(ctx, &kvdv1.WriteBackOp_Step{
			Action:  kvdv1.WriteBackOp_ACTION_ROLLBACK,
			Index:   plan.Through,
			Lost:    roots,
			Origins: u.cleanUp(ctx, current.Discarded),
		})
		if err != nil {
			return err
		}
		remaining, err := u.queue.Change(plan.Discarded[0].Index)
		done = err == nil && remaining == nil
		return err
	})
	if done {
		u.log.Warn("rolled back changes, and those that waited for them",
			"first", string(layout.WriteBackName(plan.Discarded[0].Key)), "changes", len(plan.Discarded))
	}
	return done, err
}

// expediteChanges ends the deferral of the logs among the changes with the given indexes.
func (u *uploader) expediteChanges(indexes []uint64) {
	for _, index := range indexes {
		if c, _ := u.queue.Change(index); c != nil { // the replica reports its own storage errors
			u.expedite(string(c.Directory), index)
		}
	}
}

// expediteEarlier starts the uploads of the changes with the given sorted indexes, if they are deferred.
// It returns a status error if one of them is held up by a failure that retrying will not end.
func (u *uploader) expediteEarlier(earlier []uint64) error {
	u.expediteChanges(earlier)
	blocked := u.lostIndexes()
	for _, t := range u.currentTasks() {
		if f := t.failure.Load(); f != nil && needsOperator(f.err) {
			blocked = append(blocked, t.index)
		}
	}
	slices.Sort(blocked)
	heldUp, err := u.queue.PlanRollback(blocked)
	if err != nil {
		return rpcerr.FromEngine(err)
	}
	for _, c := range heldUp.Discarded {
		if _, found := slices.BinarySearch(earlier, c.Index); found {
			return rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT,
				"an earlier change of %q must reach the origin first, but is blocked: %s",
				layout.WriteBackName(c.Key), u.whyBlocked(c))
		}
	}
	return nil
}

// whyBlocked returns the message of the failure that holds up c, including its remedy. It considers
// only the changes up to c. Referring the operator to "kvctl flush" is a last resort, because a
// flush covers later changes too, and might report only the loss that the operator is trying to
// roll back.
func (u *uploader) whyBlocked(c *kvdv1.Change) string {
	b := &kvdv1.Backlog{Through: c.Index}
	u.describe(b, string(c.Directory))
	return cmp.Or(b.GetError().GetMessage(), "see kvctl flush "+shellword.Quote(u.url+dirset.Dir(string(c.Directory))))
}

// watchLosses performs unattended rollbacks until ctx is done. The function after returns the
// namespace's delay for them, or zero if they are disabled. A directory is rolled back once its
// oldest lost change has been lost for that long. A new leader starts the delay again, since it
// cannot know whether the holders were back in between.
func (u *uploader) watchLosses(ctx context.Context, after func() time.Duration) {
	var since map[uint64]time.Time // by the index of each directory's oldest lost change
	for syncutil.Sleep(ctx, lossCheckInterval) {
		// A log that must be rebuilt from the origin (rebuild.go) is unreadable until its upload
		// has finished, so that upload is not deferred.
		u.expediteChanges(u.copyableChanges())
		groups := byDirectory(u.lostChanges())
		u.dependents.anyLost.Store(len(groups) > 0)
		previous := since
		since = map[uint64]time.Time{}
		var due [][]*kvdv1.Change
		for _, lost := range groups {
			oldest := lost[0].Index
			since[oldest] = cmp.Or(previous[oldest], time.Now())
			if limit := after(); limit > 0 && time.Since(since[oldest]) >= limit {
				due = append(due, lost)
			}
		}
		for _, lost := range u.mergeRollbacks(due) {
			u.rollBackUnattended(ctx, lost)
		}
	}
}

// mergeRollbacks joins the groups of lost changes whose rollbacks have a key in common, as they can if
// a writer's directory contains both. Each could otherwise wait forever for an earlier change that the
// other's loss holds back. Unrelated groups stay apart, so that one that must wait delays no other.
func (u *uploader) mergeRollbacks(groups [][]*kvdv1.Change) (merged [][]*kvdv1.Change) {
	type rollback struct {
		lost []*kvdv1.Change
		keys map[string]bool
	}
	var disjoint []rollback
	for _, lost := range groups {
		plan, _ := u.queue.PlanRollback(indexesOf(lost)) // the replica reports its own storage errors
		joined := rollback{lost: lost, keys: map[string]bool{}}
		for _, c := range plan.Discarded {
			joined.keys[string(c.Key)] = true
		}
		var others []rollback
		for _, r := range disjoint {
			if slices.ContainsFunc(plan.Discarded, func(c *kvdv1.Change) bool { return r.keys[string(c.Key)] }) {
				joined.lost = slices.Concat(joined.lost, r.lost)
				maps.Copy(joined.keys, r.keys)
			} else {
				others = append(others, r)
			}
		}
		others = append(others, joined)
		disjoint = others
	}
	for _, r := range disjoint {
		slices.SortFunc(r.lost, func(a, b *kvdv1.Change) int { return cmp.Compare(a.Index, b.Index) })
		merged = append(merged, r.lost)
	}
	return merged
}

func (u *uploader) rollBackUnattended(ctx context.Context, lost []*kvdv1.Change) {
	roots := indexesOf(lost)
	plan, err := u.queue.PlanRollback(roots)
	done := false
	if err == nil && len(plan.Discarded) > 0 {
		done, err = u.discardLost(ctx, roots, plan)
	}
	switch {
	case done:
		for _, changes := range byDirectory(lost) {
			url := prefixURL(u.url, string(changes[0].Directory))
			u.log.Warn("rolled back because of --rollback-after; restart the job", "url", url)
		}
	case err != nil && ctx.Err() == nil:
		u.log.Warn("failed to roll back; will retry", "err", err)
	}
}

// cleanUp aborts the multipart uploads of changes that are about to be discarded. If a request may
// have taken effect without an answer, or another writer may have changed the key, it looks up
// what the origin has now, and returns the results in a map by the changes' log indexes. It ignores
// failures, so that changes can be discarded while the origin is down.
func (u *uploader) cleanUp(ctx context.Context, changes []*kvdv1.Change) map[uint64]*kvdv1.OriginState {
	ctx, cancel := context.WithTimeout(ctx, cleanUpTimeout)
	defer cancel()
	minGeneration, _ := u.cluster.MinUploadGeneration() // without the lease, no change counts as outdated
	conflicting := map[uint64]bool{}
	for _, t := range u.currentTasks() {
		if f := t.failure.Load(); f != nil {
			conflicting[t.index] = blockedReason(f.err) == "conflict"
		}
	}
	states := make([]*kvdv1.OriginState, len(changes))
	var g errgroup.Group
	g.SetLimit(cleanUpConcurrency)
	for i, c := range changes {
		// A whole queue can be outdated, and each lookup adds its result to the rollback's log
		// entry. To bound that entry, being outdated causes a lookup only for the first
		// listedChanges changes.
		uncertain := c.Attempts > 0 || conflicting[c.Index] || (isOutdated(c, minGeneration) && i < listedChanges)
		g.Go(func() error {
			u.abortDiscarded(ctx, c)
			if uncertain {
				states[i] = u.inspectDiscarded(ctx, c.Key)
			}
			return nil
		})
	}
	_ = g.Wait() // the goroutines log their failures and return nil
	origins := map[uint64]*kvdv1.OriginState{}
	for i, state := range states {
		if state != nil {
			origins[changes[i].Index] = state
		}
	}
	return origins
}
