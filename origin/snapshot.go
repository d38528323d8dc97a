package origin

import (
	"context"
	"sync/atomic"
)

// A Snapshotter is a [Driver] whose store may change many objects at once, as a commit does.
type Snapshotter interface {
	// HasSnapshots reports whether it does, and listings therefore honor [WithSnapshot].
	HasSnapshots() bool
	// CurrentSnapshot names the store's present state, if it has snapshots.
	CurrentSnapshot(context.Context) (string, error)
}

// HasSnapshots reports whether the origin goes through a series of states, such as commits, whose
// objects belong together.
func (o *Origin) HasSnapshots() bool {
	s, ok := o.driver.(Snapshotter)
	return ok && s.HasSnapshots()
}

// CurrentSnapshot names the present state of an origin, which must have snapshots.
func (o *Origin) CurrentSnapshot(ctx context.Context) (name string, err error) {
	s := o.driver.(Snapshotter)
	call := func(ctx context.Context) (err error) {
		name, err = s.CurrentSnapshot(ctx)
		return err
	}
	probe := func(ctx context.Context) error {
		_, err := s.CurrentSnapshot(ctx)
		return err
	}
	err = o.retry(ctx, "", o.readOperation(call), o.probeOperation(ctx, probe))
	return name, o.wrap("resolve", "", err)
}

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
