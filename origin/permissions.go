package origin

import (
	"context"
	"errors"
)

// probeMarkID names the mark that shows that a role which may not delete can write. Such a role would
// leave a probe object each time, so all its checks create this one object, or find that it exists.
// A bucket checks permissions before conditions, so both prove the same.
const probeMarkID = "probe"

// mayDelete reports whether a probe object could be removed again. It finds that out by deleting
// the object's key, which must not exist yet.
func (o *Origin) mayDelete(ctx context.Context, key string) (bool, error) {
	if o.location.Bucket == "" {
		return true, nil
	}
	err := o.invisibleWrite(ctx, key, func(ctx context.Context) error {
		return o.driver.Delete(ctx, Write{Key: key})
	})
	if errors.Is(err, ErrUnavailable) || ctx.Err() != nil {
		return false, err
	}
	// Any other fault also fails the write that follows, whose error explains it better.
	return !errors.Is(err, ErrDenied), nil
}

// ProbeWithoutDelete verifies that objects can be written, if the probe object at key could not be
// deleted. It reports whether that was so.
func (o *Origin) ProbeWithoutDelete(ctx context.Context, key string) (probed bool, err error) {
	mayDelete, err := o.mayDelete(ctx, key)
	if err != nil || mayDelete {
		return false, o.wrap("write", key, err)
	}
	dir := o.markedDir(key)
	return true, o.wrap("write", dir+markKey(probeMarkID), o.putMark(ctx, dir, probeMarkID))
}
