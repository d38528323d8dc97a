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

// logInterval is how long a log collects appends before it is uploaded, unless something waits for it.
const logInterval = 30 * time.Second

// An order holds the turns of the oldest queued changes, and decides which wait for which. A turn waits
// only for earlier ones, so there is no cycle. The zero value is empty.
type order struct {
	mu    sync.Mutex
	turns []*turn // by index
}

// A turn is a change's place in an order.
type turn struct {
	order      *order
	index      uint64
	storedKey  []byte
	isLog      bool
	stubSource []byte // the key whose object the change borrows, if any

	expedited syncutil.Signal // ends the deferral of a log
	done      chan struct{}   // closed when the change has left the queue
}

// add returns the turn of a change. Every earlier change that is still queued must have one.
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

// end lets the turns that wait for t go on.
func (t *turn) end() {
	t.order.mu.Lock()
	defer t.order.mu.Unlock()
	t.order.turns = slices.DeleteFunc(t.order.turns, func(other *turn) bool { return other == t })
	close(t.done)
}

func (t *turn) key() string { return string(layout.WrittenName(t.storedKey)) }

// earlier returns the turns before t that match.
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

// awaitKeys waits for the earlier changes of t's key, and of the key that it was copied from, if any. It also
// waits for those that borrow the object which t replaces. Like the other methods that wait, it returns
// false if ctx is done first.
func (t *turn) awaitKeys(ctx context.Context, source []byte) bool {
	turns := t.earlier(func(other *turn) bool {
		if other.isLog && !t.isLog && chaos.Broken(chaos.KeyUnordered) {
			return false
		}
		if bytes.Equal(other.stubSource, t.storedKey) {
			return true
		}
		return bytes.Equal(other.storedKey, t.storedKey) || bytes.Equal(other.storedKey, source)
	})
	if !t.isLog {
		expedite(turns)
	}
	return await(ctx, turns)
}

// awaitDue defers a log. The time starts when the key's previous upload has ended, which bounds the
// bandwidth that one log can take.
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

// awaitEarlier waits for the changes of other keys that were committed before c arrived.
//
// Only a delete waits for logs among them, because it may remove what a log has absorbed, or what the
// log's previous version names. Removing a directory marker does neither.
func (t *turn) awaitEarlier(ctx context.Context, c *kvdv1.Change) bool {
	ordered := t.earlier(func(other *turn) bool { return other.index <= c.After && !other.isLog })
	if (t.isLog && chaos.Broken(chaos.LogUnordered)) || (!t.isLog && chaos.Broken(chaos.UploadUnordered)) {
		ordered = nil
	}
	if !await(ctx, ordered) {
		return false
	}
	if !c.Delete || bytes.HasSuffix(c.Key, []byte("/")) || chaos.Broken(chaos.DeleteBeforeLog) {
		return true
	}
	// The logs are asked for only now, so that each is uploaded once, in its newest version.
	logs := t.earlier(func(other *turn) bool { return other.index <= c.After })
	expedite(logs)
	return await(ctx, logs)
}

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
