package writeback

import (
	"context"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
)

// # Inspecting ahead
//
// A delete takes two requests, because the task inspects the key first. Services such as MinIO and Ceph ignore
// the condition of a delete, so only that inspection protects an object that another program has written. In
// a series of deletes, each task therefore inspects its key while the previous delete is in flight. It still
// sends its own delete only when its turn has come, and repeats an inspection that is no longer recent.
//
// kvd does not use a service's bulk delete.

// inspectAhead inspects the key of a delete once the delete before it has its turn. It does nothing if the task
// is not waiting for a delete. Errors are left to the next inspection.
func (t *task) inspectAhead(ctx context.Context) {
	if !t.change.Delete || origin.IsMarker(t.key()) {
		return
	}
	previous := t.order.find((*fsm.ChangeSet).OrderedPredecessors, t.change)
	if previous == nil || !previous.queued.Delete {
		return
	}
	select {
	case <-previous.publishing:
	case <-previous.done:
		return
	case <-ctx.Done():
		return
	}
	// A late request could change the key after the inspection.
	if wait, err := t.lateRequestWait(ctx); wait > 0 || err != nil {
		return
	}
	t.inspection = origin.NewInspection(t.origin.Inspect(ctx, t.key()))
}
