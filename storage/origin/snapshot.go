package origin

import (
	"context"
	"sync/atomic"
)

type snapshotKey struct{}

// WithSnapshot returns a context in which all listings of an origin show the same state as the first,
// if its store can list a past state, such as a commit. The first must have returned a page before
// another begins.
func WithSnapshot(ctx context.Context) context.Context {
	return context.WithValue(ctx, snapshotKey{}, &atomic.Value{})
}

// Snapshot returns the state that a driver must list, or "" for the current one.
func Snapshot(ctx context.Context) string {
	state, ok := ctx.Value(snapshotKey{}).(*atomic.Value)
	if !ok {
		return ""
	}
	name, _ := state.Load().(string)
	return name
}

// SetSnapshot lets a driver name the state that it is listing.
func SetSnapshot(ctx context.Context, name string) {
	if state, ok := ctx.Value(snapshotKey{}).(*atomic.Value); ok {
		state.CompareAndSwap(nil, name)
	}
}
