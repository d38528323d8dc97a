package writeback

import (
	"context"
	"iter"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/layout"
)

// # The order of uploads
//
// Uploading one change at a time would be correct but slow, since a checkpoint has a file for each
// rank. Uploading all at once could make a completion marker visible before the files, or delete
// the old checkpoint before the new one is complete. So a change waits for the changes of its job
// that its writer could have seen acknowledged. When a write arrives, the leader notes its commit
// index, which becomes Change.After. The writes of one bulk operation can name a lower index (see
// DeleteRequest.ordered_after). Each change has a turn in an order, and waits for:
//
//   - the earlier changes of its own key and of the key that it was copied from, and any pending
//     server-side copy of the object that it replaces (awaitKeys);
//   - all changes up to Change.After whose writers have declared a directory that overlaps its own
//     (awaitEarlier).
//
// fsm.ChangeSet defines that relation.
//
// For example, two ranks write the files a and b concurrently, and rank 0 then writes the marker.
// The files do not wait for each other, and the marker waits for both. If the upload of b keeps
// failing, the origin has a but no marker, as it would if a direct writer had stalled.
//
// # Large new files
//
// Ranks close their files at different times, and completing a multipart upload takes long, so by
// that rule 512 ranks would queue behind each other for minutes. A file above the inline size
// therefore waits only for the changes from before its writer opened it (Change.Opened), if the
// origin has no object under its key (task.awaitTurn).
//
// That is safe for two reasons. A new file overwrites nothing. And if it serves as a completion
// marker, the program opens it only after closing the files that it vouches for, so it still waits
// for those. The second reason fails if a client commits files long after the program has closed
// them. Such a client sets PutRequest.OrderedByCommit, which turns the exception off.
//
// # Logs
//
// Uploading every version of a log would put minutes of uploads ahead of a checkpoint. A log's
// change is therefore deferred for logInterval (awaitDue), during which later appends are merged
// into it, and puts of other keys do not wait for it. A completion marker thus does not imply that
// the origin has the latest logs.
//
// A delete does wait for logs, because it may remove data that has been moved into a log, or a file
// that the log's previous version names. A put destroys nothing under another key. The deferral
// ends early (expedite) if a change or a flush waits for the log, or if writers wait for room. A
// flush waits for all earlier changes of its directories, including logs. One log index for each
// directory, its watermark, is therefore enough to say what has been uploaded.

// logInterval is how long the upload of a log is deferred, so that many appends share one upload.
// The deferral ends early if a flush or another upload waits for the log.
const logInterval = 30 * time.Second

// An order tracks the changes that are being uploaded, and decides which must wait for which. Each
// waits only for those with lower Raft log indexes, so there can be no deadlock. The zero value is
// empty.
type order struct {
	mu      sync.Mutex
	changes fsm.ChangeSet
	turns   map[uint64]*turn // by log index
}

// A turn is the position of one change in the order of uploads. The task that uploads it uses the
// turn to wait for earlier changes.
type turn struct {
	order     *order
	queued    *kvdv1.Change // as of when the turn was added
	index     uint64
	storedKey []byte
	directory string
	isLog     bool

	// The upload of a log is deferred, and so is the FINISH step of any change. expedited is notified to
	// end the deferral, for example because a flush is waiting.
	expedited syncutil.Signal
	done      chan struct{} // closed when the change has left the queue

	// markUploaded closes uploaded, when the change has left the queue or will leave it with the uploader's
	// next log entry. isAwaited is set once another change waits for that.
	uploaded     chan struct{}
	markUploaded func()
	isAwaited    atomic.Bool

	// beginPublishing closes publishing, when the change no longer waits for others.
	publishing      chan struct{}
	beginPublishing func()
}

// add gives a queued change its turn. Its predecessors must have been added already, or it would not
// wait for them.
func (o *order) add(c *kvdv1.Change) *turn {
	t := &turn{
		order:      o,
		queued:     c,
		index:      c.Index,
		storedKey:  c.Key,
		directory:  string(c.Directory),
		isLog:      c.Log,
		expedited:  syncutil.NewSignal(),
		done:       make(chan struct{}),
		uploaded:   make(chan struct{}),
		publishing: make(chan struct{}),
	}
	t.markUploaded = sync.OnceFunc(func() { close(t.uploaded) })
	t.beginPublishing = sync.OnceFunc(func() { close(t.publishing) })
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.turns == nil {
		o.turns = map[uint64]*turn{}
	}
	o.turns[t.index] = t
	o.changes.Add(c)
	return t
}

// end removes t from the order of uploads, which unblocks the changes that wait for it.
func (t *turn) end() {
	t.order.mu.Lock()
	defer t.order.mu.Unlock()
	delete(t.order.turns, t.index)
	t.order.changes.Remove(t.queued)
	t.markUploaded()
	close(t.done)
}

func (t *turn) key() string { return string(layout.WriteBackName(t.storedKey)) }

// predecessors is a method of fsm.ChangeSet that finds one kind of a change's predecessors.
type predecessors func(*fsm.ChangeSet, *kvdv1.Change) iter.Seq[uint64]

// find returns the turn of one of c's predecessors, or nil. It prefers a recently queued
// predecessor. By the time that one is uploaded, most others are too, so await needs few
// iterations.
func (o *order) find(kind predecessors, c *kvdv1.Change) *turn {
	o.mu.Lock()
	defer o.mu.Unlock()
	for index := range kind(&o.changes, c) {
		t := o.turns[index]
		if t.isLog && !c.Log && !c.Delete && chaos.Broken(chaos.KeyUnordered) {
			continue
		}
		return t
	}
	return nil
}

// await waits until c has no predecessors of a kind. It returns false if ctx is done first.
func (o *order) await(ctx context.Context, kind predecessors, c *kvdv1.Change) bool {
	for t := o.find(kind, c); t != nil; t = o.find(kind, c) {
		select {
		case <-t.done:
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// findPending is like find for the ordered predecessors that the origin does not have yet.
func (o *order) findPending(c *kvdv1.Change) *turn {
	o.mu.Lock()
	defer o.mu.Unlock()
	for index := range o.changes.OrderedPredecessors(c) {
		select {
		case <-o.turns[index].uploaded:
		default:
			return o.turns[index]
		}
	}
	return nil
}

// expedite ends the deferrals among c's predecessors of a kind.
func (o *order) expedite(kind predecessors, c *kvdv1.Change) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for index := range kind(&o.changes, c) {
		o.turns[index].expedited.Notify()
	}
}

// awaitKeys waits until the origin has the changes on which c depends because of their keys. It
// returns false if ctx is done first.
func (o *order) awaitKeys(ctx context.Context, c *kvdv1.Change) bool {
	if !c.Log {
		o.expedite((*fsm.ChangeSet).KeyPredecessors, c)
	}
	return o.await(ctx, (*fsm.ChangeSet).KeyPredecessors, c)
}

// awaitDue defers the upload of a log until logInterval has passed or t.expedited is notified. It
// is called after the log's previous upload has ended, which bounds the bandwidth that one log can
// use. It returns false if ctx is done first.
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

// awaitEarlier waits until the origin has the changes on which c depends because of their
// directories. It returns false if ctx is done first.
func (o *order) awaitEarlier(ctx context.Context, c *kvdv1.Change) bool {
	if (c.Log && chaos.Broken(chaos.LogUnordered)) || (!c.Log && chaos.Broken(chaos.UploadUnordered)) {
		return true
	}
	for t := o.findPending(c); t != nil; t = o.findPending(c) {
		t.isAwaited.Store(true)
		select {
		case <-t.uploaded:
		case <-ctx.Done():
			return false
		}
	}
	// The deferral of logs is ended only now that all other earlier changes have been uploaded, so
	// that each is uploaded once, with everything that was appended in the meantime.
	o.expedite((*fsm.ChangeSet).LogPredecessors, c)
	return o.await(ctx, (*fsm.ChangeSet).LogPredecessors, c)
}

// awaitTurn is like awaitEarlier for a task whose value is final, but lets a large new file go ahead
// of the changes that were made while it was open.
func (t *task) awaitTurn(ctx context.Context) bool {
	c := t.change
	if c.Opened == 0 {
		return t.order.awaitEarlier(ctx, c)
	}
	asOpened := &kvdv1.Change{Directory: c.Directory, After: min(c.Opened, c.After)}
	if !chaos.Broken(chaos.NewFileUnordered) && !t.order.awaitEarlier(ctx, asOpened) {
		return false
	}
	if t.order.findPending(c) == nil {
		return true
	}
	// Only the origin can tell that the file is new, because the cluster has no record of most keys.
	var current *kvdv1.OriginState
	inspected := t.retry(ctx, func(ctx context.Context) (err error) {
		current, _, err = inspect(ctx, t.origin, t.key())
		return err
	})
	if !inspected {
		return false
	}
	isNew := len(current.GetVersion()) == 0 || chaos.Broken(chaos.OverwriteUnordered)
	return isNew || t.order.awaitEarlier(ctx, c)
}
