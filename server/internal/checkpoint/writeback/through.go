package writeback

import (
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
)

// BeginWriteThrough discards the changes that an earlier process has left in the write-through
// namespace, and returns their number. Those writes were never acknowledged to the application, and
// the origin may have newer objects by now. The namespace uploads nothing before this call has
// succeeded, and no client may write to it until then.
func (s *Service) BeginWriteThrough(ctx context.Context) (discarded int, err error) {
	ns, err := s.cfg.Meta.NamespaceByName(ctx, s.cfg.WriteThrough)
	switch {
	case err == nil:
		discarded, err = s.discardQueue(ctx, ns)
	case rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE:
		err = nil
	}
	if err == nil {
		close(s.throughBegun)
	}
	return discarded, err
}

// discardQueue waits until this node leads the shard that stores a namespace's upload queue, and
// then drops all queued writes and deletes without uploading them.
func (s *Service) discardQueue(ctx context.Context, ns *kvdv1.NamespaceInfo) (discarded int, err error) {
	for {
		_, err = s.cfg.Shards.Barrier(ctx, s.shardOf(ns))
		if err == nil {
			err = s.asLeader(ctx, ns, func(ctx context.Context, l *leader) (err error) {
				discarded, err = l.uploader.discardAll(ctx)
				return err
			})
		}
		if err == nil || !syncutil.Sleep(ctx, minRetryDelay) {
			return discarded, err
		}
	}
}

// discardAll drops all writes and deletes from the upload queue and returns their number. It must
// be called before any upload task starts, or a task could still send a dropped write.
func (u *uploader) discardAll(ctx context.Context) (discarded int, err error) {
	var begun []*kvdv1.Change
	err = u.queue.Scan(0, func(c *kvdv1.Change) bool {
		discarded++
		if hasBegun(c) {
			begun = append(begun, c)
		}
		return true
	})
	if err != nil || discarded == 0 {
		return 0, err
	}
	steps := append(u.cleanUp(ctx, begun), &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_DISCARD_ALL})
	return discarded, u.cluster.Commit(ctx, steps...)
}

// isWithdrawn reports whether the client of a write-through namespace is discarding c because it
// has stopped waiting for the upload, rather than because the origin has refused c.
func (u *uploader) isWithdrawn(c *kvdv1.Change) bool {
	refused := func(t *task) bool {
		f := t.failure.Load()
		return t.index == c.Index && f != nil && needsOperator(f.err)
	}
	return u.writeThrough && !slices.ContainsFunc(u.currentTasks(), refused)
}
