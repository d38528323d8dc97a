package writeback

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/origin"
)

// publishMarker is like publish for a directory marker, which is an empty object whose key ends in
// a slash. A marker holds no data, so publishMarker does not check for another program's object.
// Nor does it guard against a timed-out request that takes effect later, which could at worst
// create or remove an empty directory.
func (t *task) publishMarker(ctx context.Context) error {
	// If a later change of this directory marker is already queued, it would supersede this one, so
	// the upload is skipped. That is common, because a mount deletes the marker of a new directory
	// as soon as the directory has a file.
	if !t.change.Delete && t.change.Next != 0 {
		return t.finish(ctx, "")
	}
	// A marker records no attempt, which would commit the postponed steps of the changes that it has waited for.
	if err := t.commit(ctx); err != nil {
		return err
	}
	w := t.write()
	w.Approve = func(origin.Object, string) error { return nil }
	var obj origin.Object
	var err error
	if t.change.Delete {
		err = t.origin.Delete(ctx, w)
	} else {
		obj, err = t.origin.Put(ctx, w, nil)
	}
	// If the origin rejects the directory marker's key as invalid, retrying would only block the
	// writes that are queued behind it. A directory marker holds no data, so the error is ignored
	// and the entry leaves the upload queue. A marker that was being created then exists only in
	// the cluster.
	if err != nil && !errors.Is(err, origin.ErrInvalidKey) {
		return err
	}
	return t.finish(ctx, obj.Version)
}
