package writeback

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// # The order of uploads
//
// Uploading one change at a time would be correct but slow, since a checkpoint has a file for each
// rank. Uploading all at once could make a completion marker visible before the files, or delete
// the old checkpoint before the new one is complete. So a change waits for exactly those changes
// that its writer could have seen acknowledged. When a write arrives, the leader notes its commit
// index, which becomes Change.After. Each change has a turn in an order, and waits for:
//
//   - the earlier changes of its own key and of the key that it was copied from, and any pending
//     server-side copy of the object that it replaces (awaitKeys);
//   - all changes up to Change.After (awaitEarlier).
//
// For example, two ranks write the files a and b concurrently, and rank 0 then writes the marker.
// The files do not wait for each other, and the marker waits for both. If the upload of b keeps
// failing, the origin has a but no marker, as it would if a direct writer had stalled.
//
// # Logs
//
// A log, in this sense, is a value that grows by appends, such as a job's metrics file. Uploading
// every version would put minutes of uploads ahead of a checkpoint. A log's change is therefore
// deferred for logInterval (awaitDue), during which later appends are merged into it, and puts of
// other keys do not wait for it. A completion marker thus does not imply that the origin has the
// latest logs.
//
// A delete does wait for logs, because it may remove data that has been moved into a log, or a file
// that the log's previous version names. A put destroys nothing under another key. The deferral
// ends early (expedite) if a change or a flush waits for the log, or if writers wait for room. A
// flush waits for all earlier logs, so that the watermark can be a single number.

// logInterval is how long the upload of a file that grows by appends is deferred, so that many
// appends share one upload. The deferral ends early if a flush or another upload waits for the
// file.
const logInterval = 30 * time.Second

// An order tracks the queued writes and deletes that are being uploaded, and decides which must
// wait for which. Each waits only for those with lower Raft log indexes, so there can be no
// deadlock. The zero value is empty.
type order struct {
	mu    sync.Mutex
	turns []*turn // sorted by index
}

// A turn is the position of one queued write or delete in the order of uploads. The task that
// uploads it uses the turn to wait for earlier writes and deletes.
type turn struct {
	order     *order
	index     uint64
	storedKey []byte
	isLog     bool
	// stubSource is set if the queued write copies an origin object whose bytes the cluster does
	// not have. It is the key of that object.
	stubSource []byte

	// The upload of a file that jobs keep appending to is delayed, so that one request covers many
	// appends. expedited is notified to end that delay, for example because a flush is waiting.
	expedited syncutil.Signal
	done      chan struct{} // closed when the change has left the queue
}

// add appends a queued write or delete to the order of uploads, and returns its position. Every
// earlier one that is still queued must have been added already, or c would not wait for it.
func (o *order) add(c *kvdv1.Change) *turn {
	t := &turn{
		order:     o,
		index:     c.Index,
		storedKey: c.Key,
		isLog:     c.Log,
		expedited: syncutil.NewSignal(),
		done:      make(chan struct{}),
	}
	if len(c.Stub) > 0 {
		t.stubSource = c.SourceKey
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.turns = append(o.turns, t)
	return t
}

// end removes t from the order of uploads, which unblocks the queued writes and deletes that wait
// for it.
func (t *turn) end() {
	t.order.mu.Lock()
	defer t.order.mu.Unlock()
	t.order.turns = slices.DeleteFunc(t.order.turns, func(other *turn) bool { return other == t })
	close(t.done)
}

func (t *turn) key() string { return string(layout.WriteBackName(t.storedKey)) }

// earlier returns the turns before t for which match returns true.
func (t *turn) earlier(match func(*turn) bool) (turns []*turn) {
	t.order.mu.Lock()
	defer t.order.mu.Unlock()
	for _, other := range t.order.turns {
		if other == t {
			break
		}
		if match(other) {
			turns = append(turns, other)
		}
	}
	return turns
}

// awaitKeys waits until the origin has the earlier queued changes on which t depends because of
// their keys; see dependsOnKey. If t's value was copied from another key, source is that key.
// awaitKeys returns false if ctx is done first.
func (t *turn) awaitKeys(ctx context.Context, source []byte) bool {
	turns := t.earlier(func(other *turn) bool { return t.dependsOnKey(other, source) })
	if !t.isLog {
		expedite(turns)
	}
	return await(ctx, turns)
}

// dependsOnKey reports whether t must wait for an earlier queued write or delete because of the
// keys that the two involve. That is so if the earlier one has t's key, if its key is source (the
// key from which t's value was copied), or if it has yet to copy the origin object that t replaces.
// Files that grow by appends are not exempt from this rule.
func (t *turn) dependsOnKey(earlier *turn, source []byte) bool {
	if earlier.isLog && !t.isLog && chaos.Broken(chaos.KeyUnordered) {
		return false
	}
	if bytes.Equal(earlier.stubSource, t.storedKey) {
		return true
	}
	return bytes.Equal(earlier.storedKey, t.storedKey) || bytes.Equal(earlier.storedKey, source)
}

// awaitDue delays the upload of a file that grows by appends until logInterval has passed or
// t.expedited is notified. It is called after the file's previous upload has ended, which bounds
// the bandwidth that one such file can use. It returns false if ctx is done first.
func (t *turn) awaitDue(ctx context.Context) bool {
	timer := time.NewTimer(logInterval)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-t.expedited:
	case <-ctx.Done():
		return false
	}
	return true
}

// awaitEarlier waits until the writes and deletes that c's writer could have seen acknowledged have
// left the upload queue. It skips writes to files that grow by appends, whose uploads are deferred,
// unless c is a delete. It returns false if ctx is done first.
func (t *turn) awaitEarlier(ctx context.Context, c *kvdv1.Change) bool {
	ordered := t.earlier(func(other *turn) bool { return t.mustFollow(other, c.After) })
	if !await(ctx, ordered) {
		return false
	}
	if !waitsForLogs(c) {
		return true
	}
	// A delete must also wait for earlier writes to files that grow by appends, whose uploads are
	// deferred. The deferral is ended only now that all other earlier changes have been uploaded,
	// so that each such file is uploaded once, with everything that was appended in the meantime.
	logs := t.earlier(func(other *turn) bool { return other.index <= c.After })
	expedite(logs)
	return await(ctx, logs)
}

// mustFollow reports whether t must reach the origin after an earlier queued change of any key.
// That is so if t's writer could have seen the earlier change acknowledged, meaning that its Raft
// index is at most after, the leader's commit index when t arrived. Writes to files that grow by
// appends are exempt, because their uploads are deferred and would delay checkpoints.
func (t *turn) mustFollow(earlier *turn, after uint64) bool {
	if (t.isLog && chaos.Broken(chaos.LogUnordered)) || (!t.isLog && chaos.Broken(chaos.UploadUnordered)) {
		return false
	}
	return earlier.index <= after && !earlier.isLog
}

// waitsForLogs reports whether c must wait for the deferred uploads of other files that grow by
// appends. Only a delete must. The deleted file's data may have been moved into such a file, or the
// version of such a file that the origin has may still refer to the deleted one. Neither applies to
// a directory marker, the empty object that represents a directory.
func waitsForLogs(c *kvdv1.Change) bool {
	isMarker := bytes.HasSuffix(c.Key, []byte("/"))
	return c.Delete && !isMarker && !chaos.Broken(chaos.DeleteBeforeLog)
}

// expedite ends the delay that awaitDue imposes on uploads of files that grow by appends, for the
// given turns. It has no effect on other uploads.
func expedite(turns []*turn) {
	for _, t := range turns {
		t.expedited.Notify()
	}
}

func await(ctx context.Context, turns []*turn) bool {
	for _, t := range turns {
		select {
		case <-t.done:
		case <-ctx.Done():
			return false
		}
	}
	return true
}
