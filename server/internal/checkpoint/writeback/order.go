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

// logInterval is how long the upload of a log, a value that grows by appends, is deferred, unless a
// flush or another change waits for it.
const logInterval = 30 * time.Second

// An order tracks the queued changes that have a task, and decides which must wait for which. A
// change waits only for changes with lower indexes, so there can be no deadlock. The zero value is
// empty.
type order struct {
	mu    sync.Mutex
	turns []*turn // sorted by index
}

// A turn is one queued change's entry in an order. The change's task uses it to wait for earlier
// changes.
type turn struct {
	order     *order
	index     uint64
	storedKey []byte
	isLog     bool
	// stubSource is the key of the origin object from which the change is copied, if the cluster
	// has only a reference to that object (a stub) and not its bytes.
	stubSource []byte

	expedited syncutil.Signal // notified to end the deferral of an appended file's upload
	done      chan struct{}   // closed when the change has left the queue
}

// add appends a change to the order and returns its turn. Every earlier change that is still queued
// must have been added already.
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

// end removes t from its order, which unblocks the changes that wait for it.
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

// awaitKeys waits for the earlier changes that involve t's key or the key source, from which t's
// value was copied; see dependsOnKey. Like the other methods that wait, it returns false if ctx is
// done first.
func (t *turn) awaitKeys(ctx context.Context, source []byte) bool {
	turns := t.earlier(func(other *turn) bool { return t.dependsOnKey(other, source) })
	if !t.isLog {
		expedite(turns)
	}
	return await(ctx, turns)
}

// dependsOnKey reports whether t must wait for an earlier change because of the keys that the two
// involve. That is so if the earlier change has t's key, has the key source from which t was
// copied, or is a server-side copy of the object that t replaces. It holds even for values that
// grow by appends (logs).
func (t *turn) dependsOnKey(earlier *turn, source []byte) bool {
	if earlier.isLog && !t.isLog && chaos.Broken(chaos.KeyUnordered) {
		return false
	}
	if bytes.Equal(earlier.stubSource, t.storedKey) {
		return true
	}
	return bytes.Equal(earlier.storedKey, t.storedKey) || bytes.Equal(earlier.storedKey, source)
}

// awaitDue waits until a log, a value that grows by appends, is due for upload, which is after
// logInterval or once it is expedited. The interval starts when the key's previous upload has
// ended, which bounds the bandwidth that one log can take.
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

// awaitEarlier waits for the changes that were committed before c arrived at the leader. Unless c
// is a delete, it does not wait for those of logs, the values that grow by appends.
func (t *turn) awaitEarlier(ctx context.Context, c *kvdv1.Change) bool {
	ordered := t.earlier(func(other *turn) bool { return t.mustFollow(other, c.After) })
	if !await(ctx, ordered) {
		return false
	}
	if !waitsForLogs(c) {
		return true
	}
	// The deferred uploads of logs (values that grow by appends) start only after the other changes
	// have finished, so that each log is uploaded once, in its newest version.
	logs := t.earlier(func(other *turn) bool { return other.index <= c.After })
	expedite(logs)
	return await(ctx, logs)
}

// mustFollow reports whether t must reach the origin after an earlier change of any key. That is so
// if the earlier change is not to a log (a value that grows by appends) and its Raft index is at
// most after, the leader's commit index when t's change arrived (invariant 1).
func (t *turn) mustFollow(earlier *turn, after uint64) bool {
	if (t.isLog && chaos.Broken(chaos.LogUnordered)) || (!t.isLog && chaos.Broken(chaos.UploadUnordered)) {
		return false
	}
	return earlier.index <= after && !earlier.isLog
}

// waitsForLogs reports whether c must also wait for the earlier changes of logs, the values that
// grow by appends, under other keys. Only a delete does, because it may remove data that was moved
// into a log, or a file that the log's previous version names. Deleting a directory marker does
// neither.
func waitsForLogs(c *kvdv1.Change) bool {
	isMarker := bytes.HasSuffix(c.Key, []byte("/"))
	return c.Delete && !isMarker && !chaos.Broken(chaos.DeleteBeforeLog)
}

// expedite lets the deferred uploads among turns, those of values that grow by appends, start now.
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
