package writeback

import (
	"context"
	"errors"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Copies that depend on their source
//
// If a client copies or renames a large value whose bytes only the origin has, the queue gets a stub
// that names the source's object. Another program can replace that object at any time, so the client
// does not report success while the stub is all there is:
//
//  1. The task has the origin copy the object into the parts of a multipart upload. Parts are invisible,
//     so they need not wait for the job's earlier uploads.
//  2. The task records the parts in the Raft log, so that any leader can complete the upload without
//     the source. The client waits for this step (CopyService.Await).
//  3. If the copy fails or cannot begin, the client writes the bytes to the key instead, with the ETag of
//     the stub.
//
// For example, a job renames a to b while the origin refuses writes, and so sends the bytes of a. Another
// program then replaces a. When the origin recovers, the stub is dropped and the bytes are uploaded.
//
// A stub is visible even if its call has failed or was interrupted, so a completion marker may depend on any
// stub. One that has lost its source therefore blocks the queue until an operator discards it, unless a later
// change of its key makes it needless (task.isDispensable). For the same reason, a transfer that finds a stub
// among its targets waits for step 2 before it keeps that target.

// A CopyService implements kvdv1.ServerCopyServer.
type CopyService struct {
	kvdv1.UnimplementedServerCopyServer
	*Service
}

// Await implements kvdv1.ServerCopyServer.
func (s CopyService) Await(ctx context.Context, req *kvdv1.ServerCopyRequest) (*kvdv1.AwaitServerCopyResponse, error) {
	ns, err := s.authorizeCache(ctx, meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if err := auth.FromContext(ctx).RequireWriteBack(ns); err != nil {
		return nil, err
	}
	// After the barrier, this node's replica has the request's put.
	if _, err := s.cfg.Shards.Barrier(ctx, s.shardOf(ns)); err != nil {
		return nil, err
	}
	resp := &kvdv1.AwaitServerCopyResponse{}
	return resp, s.asLeader(ctx, ns, func(ctx context.Context, l *leader) (err error) {
		resp.State, err = l.uploader.awaitCopy(ctx, req.GetVersion())
		if l.replica.Retired() { // its queue may wrongly look empty
			return rpcerr.NoReplica(l.replica.Number)
		}
		return err
	})
}

// awaitCopy waits for up to maxWait until the server-side copy with a log index no longer needs its source.
func (u *uploader) awaitCopy(ctx context.Context, index uint64) (kvdv1.AwaitServerCopyResponse_State, error) {
	ctx, cancel := context.WithTimeout(ctx, maxWait)
	defer cancel()
	for {
		applied := u.shard.AppliedIndex()
		c, err := u.queue.Change(index)
		if err != nil {
			return 0, rpcerr.FromEngine(err)
		}
		// A discard removes a change from the queue just as an upload does, so its absence proves nothing.
		if _, uploaded := u.uploadedIDs.Get(index); uploaded || len(c.GetPartTags()) > 0 {
			return kvdv1.AwaitServerCopyResponse_STATE_COPIED, nil
		}
		if c == nil {
			return kvdv1.AwaitServerCopyResponse_STATE_MISSING, nil
		}
		t := u.dispatcher.taskOf(c)
		switch {
		case t != nil && t.failure.Load() != nil:
			return kvdv1.AwaitServerCopyResponse_STATE_FAILING, nil
		case ctx.Err() == nil:
			_ = u.shard.WaitApplied(ctx, applied+1) // WaitApplied fails only if ctx is done
		case t != nil && t.isPreparing.Load():
			return kvdv1.AwaitServerCopyResponse_STATE_COPYING, nil
		default:
			return kvdv1.AwaitServerCopyResponse_STATE_QUEUED, nil
		}
	}
}

// isDispensable reports whether err means that the task's stub has lost its source, and the origin can do without
// that stub. It can if the key's next change follows directly, or if a client has sent the stub's bytes.
func (t *task) isDispensable(err error) bool {
	if !errors.Is(err, errSourceLost) {
		return false
	}
	// After a failure to read the queue, the next attempt decides.
	c, _ := t.queue.Change(t.index)
	next, _ := t.queue.Change(c.GetNext())
	if next != nil && t.queue.FollowsDirectly(c, next) {
		return true
	}
	for len(next.GetStub()) > 0 { // a call that is repeated queues another stub before it sends the bytes
		next, _ = t.queue.Change(next.Next)
	}
	replacement, _ := layout.DecodeAttributes(next.GetAttributes()) // validated before they were stored
	return next != nil && replacement.ETag == t.attributes().ETag
}

// drop removes the task's change from the upload queue without uploading it.
func (t *task) drop(ctx context.Context) error {
	if err := t.abortLogged(ctx); err != nil {
		return err
	}
	return t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_DISCARD})
}
