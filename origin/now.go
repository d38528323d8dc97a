package origin

import (
	"context"
	"time"
)

// Now returns the time by the clock that dates the origin's objects, at some moment during the call.
// It is as coarse as [Object.ModTime], and zero if the store reports none. Now writes and deletes a
// hidden object, because a file system has no other way to tell, and an HTTP Date can be a proxy's.
func (o *Origin) Now(ctx context.Context) (time.Time, error) {
	var now time.Time
	err := o.WithProbeObject(ctx, func(probe ProbeObject) error {
		obj, _, err := o.Inspect(ctx, probe.key)
		now = obj.ModTime
		return err
	})
	return now, err
}
