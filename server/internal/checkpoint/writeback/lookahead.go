package writeback

import (
	"context"
	"sync"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
)

// # Inspecting ahead
//
// A change takes two requests, because the task inspects the key first. Services such as MinIO and Ceph ignore
// the condition of a delete, so only that inspection protects an object that another program has written. A
// task that waits for another change therefore inspects its key while that change is in flight, and a series of
// changes or of waves takes one round trip for each. The task still sends its own request only when its turn has
// come, and repeats an inspection that is no longer recent.
//
// kvd does not use a service's bulk delete.

// inspectAhead inspects the key of a delete or a small put once the change before it has its turn. It does nothing
// if the task is not waiting for a change. Errors are left to the next inspection.
func (t *task) inspectAhead(ctx context.Context) {
	c := t.change
	needsInspection := c.Delete || (!t.multipart() && !t.isLog && c.Opened == 0 && !t.isProbablyNew())
	if !needsInspection || origin.IsMarker(t.key()) || chaos.Broken(chaos.UploadUnordered) {
		return
	}
	previous := t.order.find((*fsm.ChangeSet).OrderedPredecessors, c)
	if previous == nil {
		return
	}
	select {
	case <-previous.publishing:
	case <-previous.done:
		return
	case <-ctx.Done():
		return
	}
	t.inspection = t.inspectEarly(ctx)
}

// inspectDuringCopy calls uploadParts. If the origin copies the parts, that often takes only a few round trips, so
// the key is inspected meanwhile.
func (t *task) inspectDuringCopy(ctx context.Context, uploadParts func(context.Context) error) error {
	var inspecting sync.WaitGroup
	defer inspecting.Wait()
	if t.isCopy() && t.failure.Load() == nil {
		inspecting.Go(func() { t.inspection = t.inspectEarly(ctx) })
	}
	return uploadParts(ctx)
}

// inspectEarly returns an inspection for a later attempt, or nil.
func (t *task) inspectEarly(ctx context.Context) *origin.Inspection {
	// A late request could change the key after the inspection.
	if wait, err := t.lateRequestWait(ctx); wait > 0 || err != nil {
		return nil
	}
	return origin.NewInspection(t.origin.Inspect(ctx, t.key()))
}
