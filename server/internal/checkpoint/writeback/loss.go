package writeback

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Loss and rollback
//
// If all holders of a piece fail before its upload, an acknowledged write is lost. The origin must
// then stay usable: uploading the later changes would mark a checkpoint as complete that lacks a
// file, and delete the previous, intact one.
//
//  1. pieces.Monitor reports the queued changes that need a piece which no reachable node has. From
//     then on, checkEarlier stops every later change before its visible request. Earlier changes
//     continue.
//  2. After health.DeadAfter, which outlasts a restart, the change counts as lost (lostIndexes).
//     Service.CheckLoss then refuses new writes, and flushes fail with the names of the files.
//  3. If a holder returns, uploads resume by themselves, because the loss is derived and not
//     stored.
//  4. Otherwise an operator calls Service.Rollback, first to see the plan and then to confirm it.
//     Once the earlier changes have been uploaded, uploader.rollBack stops all tasks, aborts their
//     multipart uploads, and discards the lost change and all later ones. That also fences the
//     namespace's clients (see state/timeline.go). If the namespace has opted in,
//     Service.rollBackUnattended takes the operator's place.
//
// For example, the queue has step-2/a, step-2/b, the marker of step 2, and the deletes of step 1,
// and both holders of step-2/b fail. The origin gets step-2/a and nothing else. After the rollback,
// the namespace shows what the origin has, and the job resumes from step 1 with new clients.
//
// The rollback is one log entry, because a crash between several could leave a marker queued
// without its files. A change that was concurrent with the lost one, or that follows a lost log,
// may have reached the origin before the loss was known.
//
// A possible loss is a different case: the queue itself may have been lost, as in a recovery from
// quorum loss, so nobody knows which writes are missing. It is recorded in the namespace's record
// (lossOf), and fails flushes until an operator acknowledges it. It does not fail the writes of new
// clients, so that jobs can restart.

const (
	// namedKeys is the number of lost keys that an error names, and listedChanges the number of
	// changes that the plan of a rollback lists.
	namedKeys     = 5
	listedChanges = 1000

	// A rollback aborts multipart uploads and inspects objects for cleanUpConcurrency keys at a
	// time, and spends at most cleanUpTimeout on that.
	cleanUpConcurrency = 32
	cleanUpTimeout     = 4 * time.Second

	// lossCheckInterval is how often a leader considers rolling back by itself.
	lossCheckInterval = time.Second
)

// unavailableChanges returns, in order, the queued writes that cannot be uploaded because no node
// can serve some of their data.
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

// lostIndexes returns the sorted Raft log indexes of the queued writes whose data is lost. Some may
// have left the queue since. There are two sources: u.monitor finds data that no node has any more,
// and an upload task fails if the records that locate its data are missing, as they can be after a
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

// lossError returns a status error that reports the given queued writes as having lost their data,
// or nil if there are none.
func (u *uploader) lossError(lost []*kvdv1.Change) error {
	if len(lost) == 0 {
		return nil
	}
	var names []string
	for _, c := range lost[:min(len(lost), namedKeys)] {
		names = append(names, strconv.Quote(string(layout.WriteBackName(c.Key))))
	}
	keys := strings.Join(names, ", ")
	if len(lost) > namedKeys {
		keys += fmt.Sprintf(" and %d more", len(lost)-namedKeys)
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_LOST,
		"namespace %s has lost %s: the origin does not have the data yet, and no node that answers has all of it; "+
			"later changes are held back and new ones refused; start any nodes that are down, or stop the jobs and run "+
			"kvctl -n %[1]s resolve --rollback to return to what the origin has", u.name, keys)
}

// rollBack returns a plan to drop from the upload queue the first lost or outdated change, and all
// later writes and deletes. It carries out the plan only if req names the same range of Raft log
// indexes, which shows that the operator has seen the plan, and if everything before that range has
// been uploaded. Each affected key then reverts to the object that the origin has.
func (u *uploader) rollBack(ctx context.Context, req *kvdv1.RollbackRequest) (*kvdv1.RollbackPlan, error) {
	isDue := func(plan *kvdv1.RollbackPlan) bool {
		agreed := plan.From == req.GetFrom() && plan.Through == req.GetThrough()
		return agreed && plan.Changes > 0 && plan.EarlierChanges == 0
	}
	plan, _, err := u.planRollback()
	if err != nil || !isDue(plan) {
		return plan, err
	}
	var indexes []uint64
	for _, t := range u.currentTasks() {
		indexes = append(indexes, t.index)
	}
	err = u.whilePaused(ctx, indexes, func() error {
		var uncertain []*kvdv1.Change
		plan, uncertain, err = u.planRollback()
		if err != nil || !isDue(plan) {
			return err
		}
		if err := u.cluster.RecordRollback(ctx); err != nil {
			return err
		}
		steps := append(u.cleanUp(ctx, uncertain),
			&kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_ROLLBACK, Index: plan.From})
		if err := u.cluster.Commit(ctx, steps...); err != nil {
			return err
		}
		plan.Done = true
		u.log.Warn("rolled back a lost or outdated change and all later ones", "changes", plan.Changes, "bytes", plan.Bytes)
		return nil
	})
	return plan, err
}

// rollBackUnattended rolls l's namespace back whenever the same change has counted as lost for as
// long as the namespace allows, until l's term ends. A new leader counts that time again, since it
// cannot know whether the holders were back in between.
func (s *Service) rollBackUnattended(l *leader) {
	var oldest uint64 // the index of the oldest lost change, or zero
	var since time.Time
	for syncutil.Sleep(l.ctx, lossCheckInterval) {
		lost := l.uploader.lostChanges()
		if len(lost) == 0 {
			oldest = 0
			continue
		}
		if lost[0].Index != oldest {
			oldest = lost[0].Index
			since = time.Now()
		}
		ns := s.cfg.Namespaces.ByID(l.ns.GetId())
		after := time.Duration(ns.GetRollbackAfterMs()) * time.Millisecond
		if after == 0 || time.Since(since) < after {
			continue
		}
		plan, _, err := l.uploader.planRollback()
		if err == nil && plan.From == oldest {
			plan, err = s.rollBack(l.ctx, ns, &kvdv1.RollbackRequest{From: plan.From, Through: plan.Through})
		}
		switch {
		case plan.GetDone():
			l.uploader.log.Warn("rolled back because of --rollback-after; restart the namespace's jobs",
				"lost", string(layout.WriteBackName(lost[0].Key)), "after", after)
		case err != nil && l.ctx.Err() == nil:
			l.uploader.log.Warn("failed to roll back; will retry", "err", err)
		}
	}
}

// planRollback returns a plan for discarding the first queued change that is lost or outdated, and
// all that are queued after it. uncertain lists those of them whose keys may have something else in
// the origin than the cluster has recorded, because of its own requests or another cluster's.
func (u *uploader) planRollback() (plan *kvdv1.RollbackPlan, uncertain []*kvdv1.Change, err error) {
	plan = &kvdv1.RollbackPlan{}
	lostIndexes := u.lostIndexes()
	minGeneration, _ := u.cluster.MinUploadGeneration() // without the lease, no change counts as outdated
	if len(lostIndexes) == 0 && minGeneration == 0 {
		return plan, nil, nil
	}
	var earlier int64
	listedKeys := map[string]bool{}
	err = u.queue.Scan(0, func(c *kvdv1.Change) bool {
		_, lost := slices.BinarySearch(lostIndexes, c.Index)
		outdated := isOutdated(c, minGeneration)
		if plan.From == 0 && !lost && !outdated {
			earlier++
			return true
		}
		if plan.From == 0 {
			plan.From = c.Index
			plan.EarlierChanges = earlier
		}
		plan.Through = max(plan.Through, c.Version)
		plan.Changes++
		plan.Bytes += c.Size
		// Only listed keys are looked up for being outdated, which bounds the rollback's log entry.
		listed := len(plan.Listed) < listedChanges
		if hasBegun(c) || (outdated && listed && !listedKeys[string(c.Key)]) {
			uncertain = append(uncertain, c)
		}
		if listed {
			listedKeys[string(c.Key)] = true
			plan.Listed = append(plan.Listed, &kvdv1.RollbackPlan_Change{
				Key:    layout.WriteBackName(c.Key),
				Delete: c.Delete,
				Size:   c.Size,
				Lost:   lost,
			})
		}
		return true
	})
	if err != nil {
		return nil, nil, rpcerr.FromEngine(err)
	}
	return plan, uncertain, nil
}

// hasBegun reports whether the origin may already have received a request for a queued write or
// delete: the start of a multipart upload, a put or a delete.
func hasBegun(c *kvdv1.Change) bool { return c.UploadId != "" || c.Attempts > 0 }

// cleanUp aborts the multipart uploads of the given queued changes, and returns the Raft operations
// that drop the changes from the queue. If a request may have taken effect without an answer, or
// another cluster may have changed the key, the operation also records the object that the origin
// has now. cleanUp ignores failures, so that changes can be dropped while the origin is down.
func (u *uploader) cleanUp(ctx context.Context, changes []*kvdv1.Change) []*kvdv1.WriteBackOp_Step {
	ctx, cancel := context.WithTimeout(ctx, cleanUpTimeout)
	defer cancel()
	steps := make([]*kvdv1.WriteBackOp_Step, len(changes))
	minGeneration, _ := u.cluster.MinUploadGeneration() // as in planRollback
	var g errgroup.Group
	g.SetLimit(cleanUpConcurrency)
	for i, c := range changes {
		g.Go(func() error {
			u.abortDiscarded(ctx, c)
			steps[i] = &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_DISCARD, Index: c.Index}
			if c.Attempts > 0 || isOutdated(c, minGeneration) {
				steps[i].Origin = u.inspectDiscarded(ctx, c.Key)
			}
			return nil
		})
	}
	_ = g.Wait() // the goroutines log their failures and return nil
	return steps
}
