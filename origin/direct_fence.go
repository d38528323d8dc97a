package origin

import "context"

// A Fence is called before each request that changes a visible key. If it returns an error, the request is not
// sent, and the change fails with that error.
type Fence func(context.Context) error

// fenceKey is the context key of the Fence of a change in one origin.
type fenceKey struct{ origin *Origin }

// SetFence makes each change call newFence when it begins, and pass the resulting Fence. Call SetFence before any
// other method.
func (d *Direct) SetFence(newFence func() Fence) { d.newFence = newFence }

// BeginChange returns a context whose commits and deletes all belong to one change, which begins now. If ctx already
// belongs to a change, it is returned as it is. Without BeginChange, each commit or delete is a change of its own,
// which in the case of a Stream begins only after its parts have been uploaded.
func (d *Direct) BeginChange(ctx context.Context) context.Context {
	if d.newFence == nil || d.origin.fenceOf(ctx) != nil {
		return ctx
	}
	return context.WithValue(ctx, fenceKey{d.origin}, d.newFence())
}

// fenceOf returns the Fence of the change that ctx belongs to, or nil.
func (o *Origin) fenceOf(ctx context.Context) Fence {
	fence, _ := ctx.Value(fenceKey{o}).(Fence)
	return fence
}
