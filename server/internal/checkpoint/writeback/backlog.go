package writeback

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// maxWait is how long GetBacklog waits for the requested changes to reach the origin.
	maxWait = 200 * time.Millisecond
	// pausePerChange, times the number of changes that are left, is the time between two checks of that wait.
	pausePerChange = 50 * time.Microsecond
	// leaderTimeout is how long a node looks for the leader of the shard with a namespace's upload
	// queue.
	leaderTimeout = 3 * time.Second
	// blockedAge is how long changes must have awaited upload before a temporary error makes their
	// namespace count as blocked.
	blockedAge = 10 * time.Second
	// listedDirectories is the number of directories that a backlog lists.
	listedDirectories = 1000
)

// ownBacklog describes a namespace's backlog, which is the
// part of its upload queue that the request selects. It refuses the flush of a fenced client.
func (s *Service) ownBacklog(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.BacklogRequest,
) (*kvdv1.Backlog, error) {
	if req.GetForRevision() {
		return s.revisionBacklog(ctx, ns, req)
	}
	if ns.GetPossibleLoss() != "" {
		// The cached record of the namespace may be outdated. Reading the latest one lets a flush
		// succeed right after an operator has acknowledged a possible loss of writes.
		ns = s.cfg.Meta.Latest(ctx, ns)
	}
	if req.GetFlush() {
		if err := s.cfg.Permits.CheckTimeline(req.GetTimeline()); err != nil {
			return nil, err
		}
		if err := s.cfg.Permits.CheckNoSuccessor(ctx); err != nil {
			return nil, err
		}
	}
	b, err := s.backlog(ctx, ns, req)
	if err != nil {
		return nil, err
	}
	// addFailure hides a loss while earlier changes can still be uploaded, so that a flush does not
	// give up too soon. The first request of a flush, which has no Wait, is told of the loss
	// anyway. That does no harm, because a flush with changes left never gives up at its first
	// response. And it is necessary, because an unmount looks only at that first response.
	if l := s.leaderOf(ns.GetId()); l != nil && req.GetFlush() && !req.GetWait() && b.GetLostChanges() > 0 {
		l.uploader.reportLoss(b, l.uploader.lostUnder(req.GetPrefix()))
	}
	if err := s.addLosses(ns, req, b); err != nil {
		return nil, err
	}
	if !req.GetFlush() {
		return b, nil
	}
	l := s.leaderOf(ns.GetId())
	// b.Pieces is large, since it can name most nodes of the cluster, and a flush does not use it.
	b.Pieces = nil
	if b.GetChanges() == 0 && s.queueIsEmpty(ns) {
		s.cfg.Permits.ReportClean(ctx, ns.GetId())
	}
	// The client compares the age of a discard with the duration of its flush, to tell whether the
	// discard concerns it. The age is computed last, because ReportClean can take seconds. An age
	// from before that delay would make an old discard seem to have happened during the flush.
	if l != nil && req.GetWait() && b.GetChanges() == 0 {
		l.uploader.discards.report(b, req.GetPrefix())
	}
	return b, nil
}

// revisionBacklog is like backlog for a client that is about to read the prefix from the origin.
// That client needs only the keys under the prefix. The result is therefore empty once those are
// uploaded, even if their job has other changes queued, such as a log outside the prefix. It has an
// error only if that error holds up a key under the prefix.
func (s *Service) revisionBacklog(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.BacklogRequest,
) (*kvdv1.Backlog, error) {
	all, err := s.backlog(ctx, ns, req)
	if err != nil {
		return nil, err
	}
	b := &kvdv1.Backlog{Through: all.Through, Changes: all.Changes, Bytes: all.Bytes, SentBytes: all.SentBytes}
	if b.Changes == 0 {
		return b, nil
	}
	if _, err := s.origin(ns); err != nil {
		b.Error = rpcerr.Item(err)
		return b, nil
	}
	err = s.asLeader(ctx, ns, func(_ context.Context, l *leader) error {
		oldest := l.uploader.queue.FirstUnder(string(req.GetPrefix()))
		switch {
		// The replica is being removed from this node, so its queue may wrongly look empty.
		case l.replica.Retired():
			return rpcerr.NoReplica(l.replica.Number)
		case oldest == 0, oldest > b.Through:
			b = &kvdv1.Backlog{Through: b.Through}
		default:
			l.uploader.addBlocker(b, oldest)
		}
		return nil
	})
	return b, err
}

// queueIsEmpty reports whether this node's replica of a namespace's upload queue has no changes.
func (s *Service) queueIsEmpty(ns *kvdv1.NamespaceInfo) bool {
	r := s.localReplica(ns)
	return r != nil && r.Usage(ns.GetId()).DirtyChanges == 0
}

// backlog describes the queued changes up to the log index req.Through, in the directories that
// overlap req.Prefix. If the index is zero, it uses that of the last change under the prefix.
// With req.Wait, it first waits briefly for those changes to be uploaded.
func (s *Service) backlog(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.BacklogRequest,
) (*kvdv1.Backlog, error) {
	// After a recovery from quorum loss, the namespace's metadata says that changes may have been
	// lost. A node that is still starting may not have applied that metadata, and would wrongly
	// report that everything is uploaded. The request is therefore refused until Run has started,
	// which is when queueErrors becomes non-nil.
	if s.queueErrors.Load() == nil {
		return nil, rpcerr.ErrStarting
	}
	r, err := s.cfg.Shards.Barrier(ctx, s.shardOf(ns))
	if err != nil {
		return nil, err
	}
	queue := r.Queue(ns.GetId())
	prefix := string(req.GetPrefix())
	through := req.GetThrough()
	if through == 0 && prefix == "" {
		return s.wholeBacklog(ns, r)
	}
	if through == 0 {
		through = queue.LastUnder(prefix)
	}
	if req.GetWait() {
		if l := s.leaderOf(ns.GetId()); l != nil {
			l.uploader.expedite(prefix, through)
		}
		awaitUploads(ctx, r.Shard, queue, prefix, through)
	}
	limits := s.cfg.Members.WriteLimits(ns)
	b := &kvdv1.Backlog{Namespace: ns.GetName(), Through: through, LimitBytes: limits.Dirty}
	directories := queue.Directories(prefix, through)
	b.Changes, b.Bytes = totalSize(directories)
	if err := queue.AwaitRemovals(ctx); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	if len(directories) > 0 {
		// Every host of a job may be flushing at once, so this path must not scan the queue. The
		// totals come from memory, and only the oldest change is read from storage.
		oldest, err := queue.Change(directories[0].Oldest)
		if err != nil {
			return nil, rpcerr.FromEngine(err)
		}
		b.AgeMs = ageMs(oldest, s.cfg.Clock.Now())
	}
	return s.addUploadStatus(ns, r, b, prefix)
}

func totalSize(directories []fsm.Directory) (changes, bytes int64) {
	for _, d := range directories {
		changes += d.Changes
		bytes += d.Bytes
	}
	return changes, bytes
}

// awaitUploads waits for up to maxWait until the directories that overlap a prefix have no change up
// to a log index.
func awaitUploads(ctx context.Context, shard *fsm.Shard, queue fsm.Queue, prefix string, through uint64) {
	ctx, cancel := context.WithTimeout(ctx, maxWait)
	defer cancel()
	for ctx.Err() == nil {
		applied := shard.AppliedIndex()
		changes, _ := totalSize(queue.Directories(prefix, through))
		if changes == 0 {
			return
		}
		_ = shard.WaitApplied(ctx, applied+1) // WaitApplied fails only if ctx is done
		// If every flush woke for every entry, the leader's work would grow with the product of the two. The
		// pause is not counted in entries, because one entry can finish a whole wave.
		if left, _ := totalSize(queue.Directories(prefix, through)); left > 0 {
			syncutil.Sleep(ctx, time.Duration(left)*pausePerChange)
		}
	}
}

// wholeBacklog describes all of a namespace's dirty changes. It reads only the first entry of the
// upload queue.
func (s *Service) wholeBacklog(ns *kvdv1.NamespaceInfo, r *replica.Replica) (*kvdv1.Backlog, error) {
	limits := s.cfg.Members.WriteLimits(ns)
	b := &kvdv1.Backlog{Namespace: ns.GetName(), Through: r.AppliedIndex(), LimitBytes: limits.Dirty}
	size, err := r.QueueSize(ns.GetId())
	if err != nil {
		return nil, err
	}
	b.Changes = size.Changes
	b.Bytes = size.Bytes
	b.AgeMs = ageMs(size.Oldest, s.cfg.Clock.Now())
	return s.addUploadStatus(ns, r, b, "")
}

// addUploadStatus completes b, a description of the upload queue in replica r. It adds the bytes
// reserved for writes that clients have not finished, and the progress and first error of
// the uploads to the origin.
func (s *Service) addUploadStatus(
	ns *kvdv1.NamespaceInfo, r *replica.Replica, b *kvdv1.Backlog, prefix string,
) (*kvdv1.Backlog, error) {
	var err error
	b.Replacements, err = r.Queue(ns.GetId()).Replacements()
	switch {
	case err != nil:
		return nil, rpcerr.FromEngine(err)
	case r.Retired():
		// A partly deleted replica has an empty queue, which would look as if everything had been
		// uploaded.
		return nil, rpcerr.NoReplica(r.Number)
	case s.cfg.Namespaces.Dropped(ns.GetId()):
		// Dropping a namespace empties its queue without uploading the changes.
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE, "%s was dropped",
			objecturl.Describe(ns.GetName()))
	}
	b.OpenBytes = r.Usage(ns.GetId()).OpenBytes
	b.WritersWaiting = s.claims.writersWaiting(ns.GetId())
	b.ShuttingDownNodes = s.cfg.Pieces.ShuttingDown()
	if b.Changes == 0 {
		if l := s.leaderOf(ns.GetId()); l != nil && b.OpenBytes > 0 {
			b.Pieces = l.uploader.dirtyPieces()
		}
		return b, nil
	}
	if _, err := s.origin(ns); err != nil {
		b.Error = rpcerr.Item(err)
	} else if l := s.leaderOf(ns.GetId()); l != nil {
		l.uploader.describe(b, prefix)
	}
	b.Blocked = isBlocked(b.Error, b.AgeMs)
	return b, nil
}

// BlockedReason returns why the uploads of a declared directory are blocked, or "" if they are not
// or this node is not the leader. It reads the result of a periodic check, and so is cheap enough
// to call for every write.
func (s *Service) BlockedReason(namespace uint32, directory string) string {
	return s.blockedBy(namespace, directory).GetMessage()
}

// blockedBy is like BlockedReason, but returns the whole error, or nil.
func (s *Service) blockedBy(namespace uint32, directory string) *kvdv1.ItemError {
	if queueErrors := s.queueErrors.Load(); queueErrors != nil {
		return (*queueErrors)[namespace][directory]
	}
	return nil
}

// A queueError says, by directory, why some of a namespace's queued changes cannot be uploaded.
type queueError map[string]*kvdv1.ItemError

// recordQueueErrors stores why each upload queue that this node leads is blocked, so that
// BlockedReason need not read the queues.
func (s *Service) recordQueueErrors() {
	queueErrors := map[uint32]queueError{}
	for _, ns := range s.cfg.Namespaces.List() {
		r := s.localReplica(ns)
		if r == nil || r.ServedTerm() == 0 || r.Usage(ns.GetId()).DirtyChanges == 0 {
			continue
		}
		b, _ := s.wholeBacklog(ns, r) // the replica reports its own storage errors
		if b.GetError() == nil && b.GetLostChanges() == 0 {
			continue
		}
		failures := queueError{}
		for name, d := range s.directoryBacklogs(ns, r, b) {
			if d.Blocked {
				failures[name] = d.Error
			}
		}
		queueErrors[ns.GetId()] = failures
	}
	s.queueErrors.Store(&queueErrors)
}

// directoryBacklogs divides a namespace's whole backlog by the names of its directories.
func (s *Service) directoryBacklogs(
	ns *kvdv1.NamespaceInfo, r *replica.Replica, whole *kvdv1.Backlog,
) map[string]*kvdv1.DirectoryBacklog {
	if l := s.leaderOf(ns.GetId()); l != nil {
		return l.uploader.describeDirectories(ns.GetOrigin())
	}
	// No uploader is running, for example because the origin cannot be opened. The namespace's
	// error then applies to every directory.
	backlogs := map[string]*kvdv1.DirectoryBacklog{}
	queue := r.Queue(ns.GetId())
	for _, d := range queue.Directories("", wholeQueue) {
		backlogs[d.Name] = newDirectoryBacklog(queue, ns.GetOrigin(), d, whole.GetError(), s.cfg.Clock.Now())
	}
	return backlogs
}

func newDirectoryBacklog(
	queue fsm.Queue, originURL string, d fsm.Directory, failure *kvdv1.ItemError, now time.Time,
) *kvdv1.DirectoryBacklog {
	oldest, _ := queue.Change(d.Oldest) // the replica reports its own storage errors
	age := ageMs(oldest, now)
	return &kvdv1.DirectoryBacklog{
		Url:      prefixURL(originURL, d.Name),
		Changes:  d.Changes,
		Bytes:    d.Bytes,
		AgeMs:    age,
		Error:    failure,
		Blocked:  isBlocked(failure, age),
		Deferred: d.OldestOrdered == 0,
	}
}

// compareUrgency puts failing backlogs first, and then the oldest.
func compareUrgency(a, b *kvdv1.DirectoryBacklog) int {
	switch {
	case a.Error != nil && b.Error == nil:
		return -1
	case a.Error == nil && b.Error != nil:
		return 1
	}
	return cmp.Or(cmp.Compare(b.AgeMs, a.AgeMs), cmp.Compare(a.Url, b.Url))
}

// ageMs returns how long a change has been queued, or zero for nil.
func ageMs(c *kvdv1.Change, now time.Time) int64 {
	if c == nil {
		return 0
	}
	return max(now.UnixMilli()-c.UnixMs, 0)
}

// isBlocked reports whether a backlog's error needs an operator or has outlasted a few retries.
func isBlocked(e *kvdv1.ItemError, ageMs int64) bool {
	return needsOperator(e) || (e != nil && ageMs >= blockedAge.Milliseconds())
}

// LedBacklog returns a namespace's backlog if this node leads its queue, and nil otherwise. It does
// not wake an idle shard.
func (s *Service) LedBacklog(ns *kvdv1.NamespaceInfo) *kvdv1.Backlog {
	r := s.localReplica(ns)
	if r == nil || r.ServedTerm() == 0 {
		return nil
	}
	// An error is ignored, because a replica that cannot be read reports its own failure.
	b, err := s.wholeBacklog(ns, r)
	if err != nil || s.addLosses(ns, nil, b) != nil {
		return nil
	}
	if b.GetChanges() > 0 {
		directories := slices.SortedFunc(maps.Values(s.directoryBacklogs(ns, r, b)), compareUrgency)
		b.Directories = directories[:min(len(directories), listedDirectories)]
	}
	b.Saves = describeSaves(r.Queue(ns.GetId()), ns.GetOrigin(), s.cfg.Clock.Now())
	return b
}

// blockedReason returns the label under which metrics report an error.
func blockedReason(e *kvdv1.ItemError) string {
	switch e.GetDetail().GetReason() {
	case kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT:
		return "conflict"
	case kvdv1.ErrorDetail_REASON_ORIGIN_DENIED:
		return "denied"
	case kvdv1.ErrorDetail_REASON_ORIGIN_FULL:
		return "full"
	case kvdv1.ErrorDetail_REASON_VALUE_LOST:
		return "lost"
	case kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED, kvdv1.ErrorDetail_REASON_ORIGIN_ARCHIVED,
		kvdv1.ErrorDetail_REASON_CORRUPT, kvdv1.ErrorDetail_REASON_DAMAGED_INDEX:
		return "other"
	}
	return "unavailable"
}

// needsOperator reports whether e is an upload error that retrying alone will not end.
func needsOperator(e *kvdv1.ItemError) bool { return e != nil && blockedReason(e) != "unavailable" }
