package writeback

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Recording which writes were concurrent
//
// Files that were uploaded concurrently can also be deleted concurrently, but the queue forgets a change
// once it is uploaded. The uploader therefore stores an origin.WriteSpan with each object, from which a
// client later forms waves of deletes (see package object).
//
// A span begins where the order of uploads says that the write began (order.go): at Change.After, or at
// Change.Opened for a large new file. Two writes whose spans overlap thus never depended on each other.
// These changes get no span, and are deleted one at a time:
//
//   - A merged change, because its After does not cover everything that preceded its last write.
//   - A log, because later files may depend on its earlier lines.
//   - A directory marker, because a file system cannot remove a directory together with its files.
//
// A bulk call has only some of its files in flight at a time, which would form a chain of small
// waves. All of its writes therefore count as having begun with the call.

// A spanRecorder adds spans to the write IDs of one uploader.
type spanRecorder struct {
	scope   layout.CacheScope
	url     string // of the origin
	created time.Time
}

// hasSpan reports whether the object of c gets a span.
func hasSpan(c *kvdv1.Change) bool {
	merged := c.Version != c.Index
	return !merged && !c.Log && !c.Delete && !origin.IsMarker(string(c.Key))
}

// writeID returns the write ID that is stored with the object of c. isNew says that the origin is known to
// lack the key.
func (r *spanRecorder) writeID(c *kvdv1.Change, isNew bool) string {
	id := writeIDOf(r.scope, c)
	if !hasSpan(c) {
		return id.String()
	}
	began := c.After
	if isNew && c.Opened != 0 {
		began = min(began, c.Opened)
	}
	return id.WithSpan(r.logID(c), began, r.url+string(layout.WriteBackName(c.Key)))
}

// logID returns the origin.WriteSpan.Log of c. The generation does not identify a log, because a cluster can be
// recovered twice from the same data. Each uploader therefore has IDs of its own.
func (r *spanRecorder) logID(c *kvdv1.Change) uint64 {
	created := r.created.Format(time.RFC3339Nano)
	sum := sha256.Sum256(fmt.Appendln(nil, r.scope.Seed, r.scope.Namespace, c.Generation, created))
	return binary.BigEndian.Uint64(sum[:])
}

// checkNew finds out whether a large file is new, if the file's span depends on that.
func (t *task) checkNew(ctx context.Context) error {
	c := t.change
	if c.Opened == 0 || c.Opened >= c.After || !hasSpan(c) {
		return nil
	}
	current, _, err := inspect(ctx, t.origin, t.key())
	t.isNew.Store(err == nil && len(current.GetVersion()) == 0)
	return err
}

// queuedWriteID returns the write ID of a key's newest change, or "" if it has none.
func (u *uploader) queuedWriteID(key []byte) (string, error) {
	newest, err := u.queue.LastChange(layout.WriteBackKey(u.scope.Namespace, key))
	if newest == nil {
		return "", err
	}
	t := u.dispatcher.taskOf(newest)
	return u.spans.writeID(newest, t != nil && t.isNew.Load()), nil
}
