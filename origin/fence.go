package origin

import "context"

// A Fence is called before each request that changes a visible key. If it returns an error, the request is not
// sent, and the change fails with that error.
type Fence func(context.Context) error

// fenceKey is the context key of the Fence of a change in one origin.
type fenceKey struct{ origin *Origin }

// WithFence returns a context whose requests to the origin all belong to one change, which has the given Fence.
func (o *Origin) WithFence(ctx context.Context, fence Fence) context.Context {
	return context.WithValue(ctx, fenceKey{o}, fence)
}

// FenceOf returns the Fence of the change that ctx belongs to, or nil.
func (o *Origin) FenceOf(ctx context.Context) Fence {
	fence, _ := ctx.Value(fenceKey{o}).(Fence)
	return fence
}
