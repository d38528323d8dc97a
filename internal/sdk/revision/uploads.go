package revision

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Waiting for uploads
//
// A revision lists the origin, which gets a write only after the cluster has acknowledged it. A
// program that opens a dataset right after another has written it could thus miss some of the
// files. So before it lists, a client
//
//  1. asks the upload queue of its namespace for the log index of the last change under the prefix.
//     The response also names any other namespaces that write under the prefix, and the client asks
//     their queues the same (findUploads);
//  2. waits until no queue has a change under the prefix up to that queue's log index
//     (awaitUploads);
//  3. asks for a listing that begins after that.
//
// All log indexes are fixed before the wait, so a writer that keeps writing cannot delay the
// revision. Clients share listings, but not this wait. A shared wait would have to cover the writes
// before the last client's arrival, so the first client would wait for writes that it does not
// need.
//
// A live client takes the first two steps before it reads a directory that another namespace writes
// (Store.AwaitExternal). It cannot read that namespace's changes until they are in the origin.
//
// A possible loss does not hold up a listing. A lost cluster leaves no record of where it had
// writes, so it would otherwise stop every dataset in the namespace.
//
// Without a quorum, nobody knows which writes await upload, so a revision can lack them. If the
// directory has been written through the cluster, the client therefore first gives the upload
// queues five seconds to elect their leaders.

// quorumTimeout outlasts an election. If the upload queues do not answer within it, the client checks whether
// it may do without them.
const quorumTimeout = 5 * time.Second

// tryAwaitUploads finds and awaits the uploads under the prefix. It returns false if it knows of none, and there
// is no quorum to say more. Only a stored revision can then be opened.
func (l *lister) tryAwaitUploads(ctx context.Context) (uploaded bool, err error) {
	if l.store.outage.Load() != nil && !l.isWritten(l.store.Known()) {
		// The read of the catalog has already timed out for lack of a quorum. No writes are known
		// under the prefix, so it is not worth waiting for the upload queues to time out as well.
		return false, nil
	}
	timeout := quorumTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(deadline)/2)
	}
	finding, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	queues, err := l.findUploads(finding)
	if err != nil && finding.Err() != nil && ctx.Err() == nil {
		if len(queues) == 0 && l.mayIgnoreQueues(ctx) {
			return false, nil
		}
		queues, err = l.findUploads(ctx)
	}
	if err != nil {
		return false, err
	}
	return true, l.awaitUploads(ctx, queues)
}

// AwaitExternal waits until the origin has the changes under a prefix that other namespaces have
// acknowledged. It treats a blocked upload like an outage of the origin, and so waits until the
// call's time is up. Failing early would be worse, because many programs on a mount treat any error
// as a missing file or an empty directory.
func (s *Store) AwaitExternal(ctx context.Context, prefix string) error {
	l := &lister{store: s, prefix: prefix, awaitsOperator: true}
	queues, err := l.findUploads(ctx)
	if err != nil {
		return err
	}
	isOwn := func(q queue) bool { return q.overlap == 0 }
	return l.awaitUploads(ctx, slices.DeleteFunc(queues, isOwn))
}

// AwaitWorking is like AwaitExternal, but does not wait for a namespace whose uploads under the prefix are failing.
// It returns the IDs of those namespaces.
func (s *Store) AwaitWorking(ctx context.Context, prefix string) (failing []uint32, err error) {
	l := &lister{store: s, prefix: prefix}
	queues, err := l.findUploads(ctx)
	if err != nil {
		return nil, err
	}
	for _, q := range queues {
		if q.overlap == 0 {
			continue
		}
		if q.failing || l.awaitUploads(ctx, []queue{q}) != nil {
			failing = append(failing, q.overlap)
		}
	}
	return failing, nil
}

// AwaitUploads waits until the origin has the changes under a prefix, or one of them needs an operator.
func (s *Store) AwaitUploads(ctx context.Context, prefix string) error {
	l := &lister{store: s, prefix: prefix}
	queues, err := l.findUploads(ctx)
	if err != nil {
		return err
	}
	return l.awaitUploads(ctx, queues)
}

func (l *lister) isWritten(head *Head) bool {
	return head.Written.Overlaps(l.prefix) || head.External.Overlaps(l.prefix)
}

// mayIgnoreQueues reports whether the caller may open a stored revision although the upload queues
// have not responded. It may if the head shows no written directory that overlaps the prefix.
// Otherwise it may only if the catalog has no quorum either. While the catalog has one, the queues
// may just be slow, and ignoring them could omit acknowledged writes.
func (l *lister) mayIgnoreQueues(ctx context.Context) bool {
	head, err := l.store.Head(ctx, read.Newest)
	if err != nil {
		return false
	}
	if !l.isWritten(head) {
		return true
	}
	if head.Unconfirmed {
		l.warn("cannot reach a quorum, so a stored revision may lack writes that have not reached the bucket")
	}
	return head.Unconfirmed
}

// A queue is the part of one namespace's upload queue that a revision waits for.
type queue struct {
	overlap uint32 // see kvdv1.BacklogRequest
	through uint64
	changes int64 // the number of changes that findUploads saw
	failing bool  // whether one of them had an error
}

// findUploads returns the queues that have changes under the prefix. With an error, it returns those found so far.
func (l *lister) findUploads(ctx context.Context) (queues []queue, err error) {
	for overlaps := []uint32{0}; len(overlaps) > 0; overlaps = overlaps[1:] {
		b, err := l.getBacklog(ctx, &kvdv1.BacklogRequest{Overlap: overlaps[0]})
		if err != nil {
			return queues, err
		}
		if b.GetChanges() > 0 {
			queues = append(queues, queue{
				overlap: overlaps[0],
				through: b.GetThrough(),
				changes: b.GetChanges(),
				failing: b.GetError() != nil,
			})
		}
		overlaps = append(overlaps, b.GetOverlaps()...)
	}
	return queues, nil
}

// awaitUploads waits until the origin has the changes of some queues.
func (l *lister) awaitUploads(ctx context.Context, queues []queue) error {
	var remaining int64
	for _, q := range queues {
		remaining += q.changes
	}
	l.nextNotice = time.Now()
	for _, q := range queues {
		remaining -= q.changes
		report := func(changes int64) { l.reportUploads(remaining + changes) }
		if err := l.awaitQueue(ctx, q, report); err != nil {
			return fmt.Errorf("read %s, which has writes that the bucket lacks: %w", l.url(), err)
		}
	}
	return nil
}

// awaitQueue waits until the origin has the changes of q. If an upload has an error that needs an
// operator, awaitQueue returns that error at once, unless l.awaitsOperator is set. It waits through
// other errors until ctx's deadline. Without a deadline, it gives up once the uploads have been
// failing without progress for CallTimeout.
func (l *lister) awaitQueue(ctx context.Context, q queue, report func(changes int64)) error {
	_, hasDeadline := ctx.Deadline()
	began := time.Now()
	progressed := began
	var last *kvdv1.Backlog
	// mostSent is the highest SentBytes since a change last left the queue. An upload that fails
	// and sends the same bytes again therefore does not count as progress.
	var mostSent int64
	for {
		elapsed := time.Since(began)
		b, err := l.getBacklog(ctx, &kvdv1.BacklogRequest{Overlap: q.overlap, Through: q.through, Wait: true})
		if err != nil && ctx.Err() != nil && last.GetError() != nil {
			return fmt.Errorf("%w: %w", ctx.Err(), conn.BacklogOf(last).Err)
		}
		if err != nil || b.GetChanges() == 0 {
			return err
		}
		report(b.GetChanges())
		failure := conn.BacklogOf(b).Err
		conn.ReportOutage(ctx, failure)
		advanced := b.GetChanges() < last.GetChanges() || b.GetSentBytes() > mostSent
		if advanced {
			mostSent = b.GetSentBytes()
		}
		isCurrent := b.GetErrorAgeMs() < elapsed.Milliseconds() // an earlier error may have been remedied
		switch {
		case failure != nil && isCurrent && !conn.Retryable(failure) && !l.awaitsOperator:
			return failure
		case failure == nil, advanced, b.GetAwaitsLateRequest():
			progressed = time.Now()
			traceProgress(ctx)
		case !hasDeadline && outage.Since(ctx, progressed) > l.store.cluster.Config().CallTimeout:
			return failure
		}
		last = b
	}
}

func (l *lister) reportUploads(pending int64) {
	if l.progress != nil {
		l.progress(Progress{PendingUploads: pending})
	} else if l.noticeIsDue() {
		l.warn("waiting for earlier writes to reach the bucket; kvctl flush URL shows any problem", "uploads", pending)
	}
}

// getBacklog fills in the namespace and prefix of a request, and sends it to the leader of its
// queue.
func (l *lister) getBacklog(ctx context.Context, req *kvdv1.BacklogRequest) (b *kvdv1.Backlog, err error) {
	cluster := l.store.cluster
	req.NamespaceId = cluster.Namespace().ID
	req.Prefix = []byte(l.prefix)
	req.ForRevision = true
	owner := cmp.Or(req.Overlap, req.NamespaceId)
	_, shard := cluster.Namespace().HashKey(layout.WatermarkKey(owner))
	err = cluster.CallLeader(ctx, "look for uploads", shard, func(ctx context.Context, r *conn.Remote) (err error) {
		b, err = r.WriteBack.GetBacklog(ctx, req)
		return err
	})
	return b, err
}
