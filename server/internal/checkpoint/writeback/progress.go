package writeback

import (
	"cmp"
	"math"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// This file says how far the uploads of some directories have come, and what holds them up. It
// ignores failures to read the queue, because the shard's replica reports those itself.

// wholeQueue is a log index above that of every change.
const wholeQueue = math.MaxUint64

// describe adds to b which nodes store the queued data, and the progress and first failure of the
// changes up to b.Through in the directories that overlap a prefix.
func (u *uploader) describe(b *kvdv1.Backlog, prefix string) {
	b.Pieces = u.dirtyPieces()
	lost := u.lostChanges()
	b.LostChanges = int64(len(lost))
	u.addProgress(b, u.queue.Directories(prefix, b.Through), lost)
}

// addProgress adds to b the progress of some directories' changes up to b.Through. It also adds the
// first failure among those changes and their blockers, which are the changes of other directories
// for which they ultimately wait. It returns the blockers. lost must list all lost changes of the
// queue.
func (u *uploader) addProgress(
	b *kvdv1.Backlog, directories []fsm.Directory, lost []*kvdv1.Change,
) (blockers []*kvdv1.Change) {
	tasks := u.dispatcher.tasksOf(directories, b.Through)
	for _, t := range tasks {
		b.SentBytes = min(b.SentBytes+t.sent.Load(), b.Bytes)
	}
	selected := map[string]bool{}
	for _, d := range directories {
		selected[d.Name] = true
	}
	for _, d := range directories {
		c := u.blocker(cmp.Or(d.OldestOrdered, d.OldestLog))
		if c == nil || selected[string(c.Directory)] {
			continue
		}
		blockers = append(blockers, c)
		if t := u.dispatcher.taskOf(c); t != nil {
			tasks = append(tasks, t)
		}
	}
	lost = slices.DeleteFunc(slices.Clone(lost), func(c *kvdv1.Change) bool {
		isOwn := selected[string(c.Directory)] && c.Index <= b.Through
		return !isOwn && !slices.ContainsFunc(blockers, func(other *kvdv1.Change) bool { return other.Index == c.Index })
	})
	u.addFailure(b, sortTasks(tasks), lost)
	return blockers
}

// addBlocker adds to b the failure, if any, of the blocker of the change with a log index.
func (u *uploader) addBlocker(b *kvdv1.Backlog, index uint64) {
	c := u.blocker(index)
	if c == nil {
		return
	}
	if slices.Contains(u.lostIndexes(), c.Index) {
		u.reportLoss(b, []*kvdv1.Change{c})
	} else if t := u.dispatcher.taskOf(c); t != nil {
		u.addFailure(b, []*task{t}, nil)
	}
}

// addFailure adds to b the first failure among some tasks and lost changes, both in order.
func (u *uploader) addFailure(b *kvdv1.Backlog, tasks []*task, lost []*kvdv1.Change) {
	// A loss makes a waiting flush give up. It is withheld while earlier changes are still being
	// uploaded, so that the flush waits for everything that can be saved. An earlier conflict comes
	// first too, because a rollback may have to wait until that is resolved.
	if len(lost) > 0 && !progressesBefore(tasks, lost[0].Index) && !conflictsBefore(tasks, lost[0].Index) {
		u.reportLoss(b, lost)
	}
	for _, t := range tasks {
		if until := t.unsettledUntil.Load(); until != nil && time.Now().Before(*until) {
			b.AwaitsLateRequest = true
		}
		if f := t.failure.Load(); f != nil && !f.isLoss() && b.Error == nil {
			b.BlockedKey = []byte(t.key())
			b.Error = f.err
			b.ErrorAgeMs = time.Since(f.began).Milliseconds()
		}
	}
}

// reportLoss makes some lost changes, if there are any, the failure of b.
func (u *uploader) reportLoss(b *kvdv1.Backlog, lost []*kvdv1.Change) {
	if len(lost) > 0 {
		b.BlockedKey = layout.WriteBackName(lost[0].Key)
		b.Error = rpcerr.Item(u.lossError(lost))
	}
}

// lostUnder returns the lost changes of the keys with a prefix, in order.
func (u *uploader) lostUnder(prefix []byte) []*kvdv1.Change {
	return slices.DeleteFunc(u.lostChanges(), func(c *kvdv1.Change) bool {
		return !layout.NameHasPrefix(layout.WriteBackName(c.Key), prefix)
	})
}

// progressesBefore reports whether some of the tasks precede a log index, and none of those is
// failing.
func progressesBefore(tasks []*task, index uint64) bool {
	isFailing := func(t *task) bool { return t.index < index && t.failure.Load() != nil }
	return len(tasks) > 0 && tasks[0].index < index && !slices.ContainsFunc(tasks, isFailing)
}

// conflictsBefore reports whether one of the tasks precedes a log index, and has met a conflict.
func conflictsBefore(tasks []*task, index uint64) bool {
	return slices.ContainsFunc(tasks, func(t *task) bool {
		f := t.failure.Load()
		return t.index < index && f != nil && f.err.GetDetail().GetReason() == kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT
	})
}

// blocker returns the change for which the change with a log index ultimately waits. It follows the
// chain of predecessors until it reaches a change that waits for no other, which may be the given
// change itself. It returns nil if the given change has left the queue.
func (u *uploader) blocker(index uint64) (last *kvdv1.Change) {
	for c, _ := u.queue.Change(index); c != nil; c = u.oldestPredecessor(c) {
		last = c
	}
	return last
}

// oldestPredecessor returns a change for which c waits, or nil. To avoid a scan of the queue, it
// considers only the oldest log and the oldest other change of each overlapping directory. That is
// enough to find a persistent failure, because the failing change becomes the oldest once those
// before it have been uploaded.
func (u *uploader) oldestPredecessor(c *kvdv1.Change) *kvdv1.Change {
	var candidates fsm.ChangeSet
	for _, d := range u.queue.Directories(string(c.Directory), wholeQueue) {
		for _, index := range []uint64{d.OldestOrdered, d.OldestLog} {
			if index == 0 || index >= c.Index {
				continue
			}
			earlier, _ := u.queue.Change(index)
			if earlier == nil {
				continue
			}
			candidates.Add(earlier)
			if candidates.Blocks(c) {
				return earlier
			}
		}
	}
	return nil
}

// describeDirectories returns the backlog of each directory that has changes, by name. originURL is
// the URL that the names are relative to.
func (u *uploader) describeDirectories(originURL string) map[string]*kvdv1.DirectoryBacklog {
	backlogs := map[string]*kvdv1.DirectoryBacklog{}
	lost := u.lostChanges()
	for _, d := range u.queue.Directories("", wholeQueue) {
		progress := &kvdv1.Backlog{Through: wholeQueue}
		blockers := u.addProgress(progress, []fsm.Directory{d}, lost)
		b := newDirectoryBacklog(u.queue, originURL, d, progress.Error, u.clock.Now())
		if len(blockers) > 0 {
			b.WaitsFor = prefixURL(originURL, string(blockers[0].Directory))
		}
		backlogs[d.Name] = b
	}
	return backlogs
}

// prefixURL returns the URL of a prefix, which may be a layout.ExactPrefix, for a message.
func prefixURL(originURL, prefix string) string {
	name, _ := layout.CutExactPrefix(prefix)
	return originURL + name
}

// checkEarlier enforces invariant 8. It returns a status error if a change before the log index, in
// a directory that overlaps the given one, lacks its data. It ignores logs.
func (u *uploader) checkEarlier(directory string, index uint64) error {
	var lacking []uint64
	for _, v := range u.unavailableChanges() {
		lacking = append(lacking, v.Index)
	}
	for _, t := range u.dispatcher.tasksOf(u.queue.Directories(directory, wholeQueue), index) {
		if f := t.failure.Load(); f != nil && f.isLoss() {
			lacking = append(lacking, t.index)
		}
	}
	for _, earlier := range lacking {
		if earlier >= index {
			continue
		}
		c, err := u.queue.Change(earlier)
		if err != nil {
			return err
		}
		if c != nil && !c.Log && objecturl.Overlap(directory, string(c.Directory)) {
			return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
				"waiting for the earlier write of %q, whose data is on no node that answers", layout.WriteBackName(c.Key))
		}
	}
	return nil
}
