package direct

import (
	"context"

	"github.com/kvd-io/kvd/origin"
)

// SetFence makes each change call newFence when it begins, and pass the resulting Fence. Call SetFence before any
// other method.
func (d *Direct) SetFence(newFence func() origin.Fence) { d.newFence = newFence }

// BeginChange returns a context whose commits and deletes all belong to one change, which begins now. If ctx already
// belongs to a change, it is returned as it is. Without BeginChange, each commit or delete is a change of its own,
// which in the case of a Stream begins only after its parts have been uploaded.
func (d *Direct) BeginChange(ctx context.Context) context.Context {
	if d.newFence == nil || d.origin.FenceOf(ctx) != nil {
		return ctx
	}
	return d.origin.WithFence(ctx, d.newFence())
}
