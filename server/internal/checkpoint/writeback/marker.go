package writeback

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/storage/origin"
)

// publishMarker is like publish for a directory marker. A marker holds no data, so it never conflicts, and
// a late request does too little harm to make later changes wait for it.
func (t *task) publishMarker(ctx context.Context) error {
	// A mount deletes the marker of a new directory as soon as that has a file.
	if !t.change.Delete && t.change.Next != 0 {
		return t.finish(ctx, "")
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
	// A marker that the store cannot hold stays in the cluster.
	if err != nil && !errors.Is(err, origin.ErrInvalidKey) {
		return err
	}
	return t.finish(ctx, obj.Version)
}
