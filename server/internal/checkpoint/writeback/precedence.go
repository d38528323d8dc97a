package writeback

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/origin"
)

// # Other kvd writers
//
// Another kvd writer is a client without a cluster, or a cluster that neither descends from this
// one nor is its ancestor. kvd has acknowledged its writes too, so an older change must not replace
// them. For example, a node dies with latest=200 queued, a shell that lacks KVD_ENDPOINTS writes
// latest=300 straight to the bucket, and the node restarts.
//
// Yet replacing such an object is normal: yesterday's job ran without a cluster, and today's has
// one. A change may therefore replace the object if the object is known to be the older of the two.
// The version that uploader.learn has recorded is no evidence, because learn looks at the origin
// only after the change was committed. Either of the following is sufficient:
//
//   - The object's modification time in the origin is before the time of the change. The uploader
//     measures the offset of the origin's clock from its own, so the clocks need not be
//     synchronized.
//   - The modification time is too close to the change to decide, but the other writer's own
//     timestamp, in the object's write ID, is before the change. A wrong clock can thus misorder only
//     writes that are less than maxTie apart.
//
// The timestamp need not agree with the modification time, because it is taken when the write begins.
// For example, a job takes seven seconds to write a file without a cluster, and then at once replaces
// the file through this cluster.
//
// If the change's client had seen the object's version, or has relied on it, the object counts as
// earlier unless the same evidence shows it to be later. The version alone proves nothing, because
// a bucket derives it from the bytes: it stays the same if the other writer stores the same bytes
// again.
//
// A change is dated by the leader that accepted it. If a later leader uploads the change, the
// difference between their clocks adds to the error. S3 dates a multipart upload by its start, so a
// file that was open during the change counts as earlier, which is a valid order of two concurrent
// writes.
//
// An object may also come from another namespace of this cluster, which served the key before a
// boundary was added or dropped. The cluster has then dated both writes, so the origin need not
// confirm the time. The origin often could not, because it records the time of the upload, which
// may be long after the write.
//
// A delete leaves no write ID, and neither does a file system without extended attributes. Both
// count as another program's change.

const (
	// modTimeResolution is the precision that is assumed for an origin's times. No origin is
	// coarser than an HTTP date, which has whole seconds.
	modTimeResolution = time.Second
	// maxTie is the longest interval within which a writer's own clock decides the order.
	maxTie = 5 * time.Second
	// offsetLifetime is how long a measurement of the origin's clock is used.
	offsetLifetime = time.Minute
)

// checkPrecedence returns an error that wraps origin.ErrConflict if the object is another kvd
// writer's, and does not count as preceding the change. conflict must have returned nil.
func (o observedObject) checkPrecedence(ctx context.Context, originClock *originClock) error {
	_, related := o.relatedWrite()
	if o.change.Condition == kvdv1.Change_CONDITION_NONE || o.writeID == "" || related || o.isEarlierOwnWrite() {
		return nil
	}
	// An ordinary write has CONDITION_UNTIL_STALE. With the remaining conditions, the writer has
	// relied on a particular version, and the method conflict has checked that the origin has that
	// version.
	replacesAny := o.change.Condition == kvdv1.Change_CONDITION_UNTIL_STALE
	isEarlier := !replacesAny || (o.known.GetSeen() != 0 && o.isKnown())
	if !o.current.ModTime.IsZero() {
		modified, err := originClock.toLocal(ctx, o.current.ModTime)
		if err != nil {
			return fmt.Errorf("read the origin's clock: %w", err)
		}
		changed := time.UnixMilli(o.change.UnixMs)
		isEarlier = precedes(modified, o.writeID, changed) || (isEarlier && !follows(modified, o.writeID, changed))
	}
	if !isEarlier {
		return otherWriterError{}
	}
	return nil
}

// isEarlierOwnWrite reports whether this cluster or a predecessor accepted the object's write before the
// change, in any namespace.
func (o observedObject) isEarlierOwnWrite() bool {
	id, ok := origin.ParseClusterWriteID(o.writeID)
	isOwn := ok && bytes.HasPrefix(id.Tag, clusterTag(o.scope)) && id.Generation <= o.change.Generation
	return isOwn && id.UnixMs < o.change.UnixMs
}

type otherWriterError struct{}

func (otherWriterError) Error() string {
	return "the object was written through kvd without this cluster, and may be newer than this change"
}

func (otherWriterError) Unwrap() error { return origin.ErrConflict }

// precedes reports whether an object is known to be older than a change. modified is its time
// according to the origin, and writeID has its time according to its writer.
func precedes(modified interval, writeID string, changed time.Time) bool {
	claimed := origin.WriteTime(writeID)
	isTrusted := modified.confirms(claimed) || (!claimed.IsZero() && modified.confirms(changed))
	return modified.latest.Before(changed) || (isTrusted && claimed.Before(changed))
}

// follows is like precedes, but reports whether the object is known to be newer.
func follows(modified interval, writeID string, changed time.Time) bool {
	claimed := origin.WriteTime(writeID)
	return modified.earliest.After(changed) || (modified.confirms(claimed) && claimed.UnixMilli() > changed.UnixMilli())
}

// An interval bounds the time of an event, by this node's clock.
type interval struct{ earliest, latest time.Time }

// confirms reports whether the interval is short, and contains t.
func (i interval) confirms(t time.Time) bool {
	return i.latest.Sub(i.earliest) <= maxTie && !t.Before(i.earliest) && !t.After(i.latest)
}

// An originClock converts an origin's times to this node's. It is safe for concurrent use.
type originClock struct {
	local     clock.Clock
	originNow func(context.Context) (time.Time, error)

	// measuring guards the fields below, and is held during a measurement, so that all tasks share one.
	measuring *semaphore.Weighted
	reading   time.Time // the latest result of originNow
	readAt    interval
}

func newOriginClock(local clock.Clock, originNow func(context.Context) (time.Time, error)) *originClock {
	return &originClock{local: local, originNow: originNow, measuring: semaphore.NewWeighted(1)}
}

// toLocal returns the interval in which the origin's clock showed t.
func (c *originClock) toLocal(ctx context.Context, t time.Time) (interval, error) {
	if err := c.measuring.Acquire(ctx, 1); err != nil {
		return interval{}, err
	}
	defer c.measuring.Release(1)
	if now := c.local.Now(); now.Sub(c.readAt.latest).Abs() > offsetLifetime {
		reading, err := c.originNow(ctx)
		if err != nil {
			return interval{}, err
		}
		c.reading = reading
		c.readAt = interval{earliest: now, latest: c.local.Now()}
	}
	sinceReading := t.Sub(c.reading)
	return interval{
		earliest: c.readAt.earliest.Add(sinceReading).Add(-modTimeResolution),
		latest:   c.readAt.latest.Add(sinceReading).Add(modTimeResolution),
	}, nil
}
