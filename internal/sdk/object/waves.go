package object

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/origin"
)

// # Waves
//
// Any file may be the completion marker of the files that were acknowledged before it began, so it must leave
// the origin before them. Files that were written concurrently cannot depend on each other in that way. We call
// such a group a wave. For example, the shards of 256 ranks form a few waves, and their marker forms another.
//
//  1. Each object is stored with an origin.WriteSpan, which says when its write began and was committed. A
//     cluster takes those from its log, and a client without a cluster numbers its own writes. Times, names and
//     sizes say nothing about concurrency.
//  2. InWriteOrder goes through the files from the oldest. A file joins the current wave if its span overlaps
//     the spans of all files in that wave. Any other file, with or without a span, begins a new wave. A wave
//     thus only joins neighbors in the order of writes. Another program's files have no spans, and form
//     a wave if they have the same time.
//  3. DeleteNewestFirst deletes the files of the newest wave concurrently, and then goes on to the previous
//     wave. If any delete fails, no further wave begins. A copy goes the other way (tree.go in package core).
//
// The upload queue orders a delete after all changes that were acknowledged before the delete arrived, which
// would divide a large wave again. Each delete therefore names the version after which it is ordered. That is
// the newest delete of the wave before, so a wave takes one step through the queue.
//
// A cluster acknowledges a delete long before the origin gets it, so another program can still replace a marker
// when the deletes of its data are queued behind it. The condition of a delete must therefore hold in the origin
// too, and a conflict there stops the queue. The oldest wave is exempt, because no file depends on it. The
// cluster drops such a delete if its object has been replaced.
//
// Without a cluster, the client inspects each key before it deletes the object. It inspects the keys of the next
// wave while the deletes of the current wave are in flight, so that a series takes one round trip for each file.

const (
	// parallelDeletes is the number of deletes that a wave has in flight.
	parallelDeletes = 256
	// maxListingAge is how long a delete through a cluster relies on the listing for the key's version. After
	// that, it asks the origin again, so that a key which was replaced long ago fails the call instead of
	// stopping the queue.
	maxListingAge = 10 * time.Second
)

// A wave summarizes the spans of some concurrent writes. The zero value accepts no further write.
type wave struct {
	log                       uint64
	lastBegan, firstCommitted uint64
}

func newWave(span origin.WriteSpan) wave {
	return wave{log: span.Log, lastBegan: span.Began, firstCommitted: span.Committed}
}

// join adds a write to the wave if it is concurrent with all others, and reports whether it is. The zero span
// is concurrent with nothing.
func (w *wave) join(span origin.WriteSpan) bool {
	lastBegan := max(w.lastBegan, span.Began)
	firstCommitted := min(w.firstCommitted, span.Committed)
	if span.Log != w.log || firstCommitted <= lastBegan {
		return false
	}
	w.lastBegan = lastBegan
	w.firstCommitted = firstCommitted
	return true
}

// inParallel calls do with the index of each item. After an error, it starts no further call. It lets those in
// flight finish, so that the caller learns their outcomes.
func inParallel(items iter.Seq2[int, kvd.Item], limit int, do func(int) error) error {
	calls, failed := errgroup.WithContext(context.Background())
	calls.SetLimit(limit)
	for i := range items {
		calls.Go(func() error {
			if failed.Err() != nil {
				return nil
			}
			return do(i)
		})
	}
	return calls.Wait()
}

// DeleteNewestFirst deletes the listed versions of some items of InWriteOrder, whose keys are relative to
// prefix. It calls deleted, never concurrently, with each item that still existed.
func (ns *Namespace) DeleteNewestFirst(
	ctx context.Context, prefix []byte, items []kvd.Item, deleted func(kvd.Item),
) error {
	d := waveDeleter{ns: ns.CacheListings(maxListingAge), prefix: prefix, deleted: deleted}
	defer d.inspecting.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for len(items) > 0 {
		older, newest := cutNewestWave(items)
		if err := d.deleteWave(ctx, newest, older); err != nil {
			return err
		}
		items = older
	}
	return nil
}

// cutNewestWave divides items into the last wave and all before it.
func cutNewestWave(items []kvd.Item) (older, newest []kvd.Item) {
	start := max(len(items)-1, 0)
	for start > 0 && (items[start].WriteOrder == items[start-1].WriteOrder || chaos.Broken(chaos.DeleteAllAtOnce)) {
		start--
	}
	return items[:start], items[start:]
}

// A waveDeleter deletes one wave after the other.
type waveDeleter struct {
	ns      *Namespace
	prefix  []byte
	deleted func(kvd.Item)
	// after is a version up to which the upload queue has all changes that must precede the next wave. It is
	// zero if no such version is known.
	after uint64

	ahead      map[string]chan *origin.Inspection // of the next wave's keys; see inspectAhead
	inspecting sync.WaitGroup
}

// inspectAhead starts to inspect the keys with which a direct namespace will begin a wave. It returns, for each
// of those keys, a channel that gets the result.
func (d *waveDeleter) inspectAhead(ctx context.Context, items []kvd.Item) map[string]chan *origin.Inspection {
	if d.ns.direct == nil {
		return nil
	}
	results := map[string]chan *origin.Inspection{}
	for _, it := range items[max(len(items)-parallelDeletes, 0):] {
		result := make(chan *origin.Inspection, 1)
		d.inspecting.Go(func() { result <- d.ns.direct.origin.InspectAhead(ctx, string(d.prefix)+string(it.Key)) })
		results[string(it.Key)] = result
	}
	return results
}

// deleteWave deletes the items of a wave. older has the items of all waves that are to follow.
func (d *waveDeleter) deleteWave(ctx context.Context, items, older []kvd.Item) error {
	var (
		mu        sync.Mutex
		newest    uint64 // the highest version of the wave's deletes
		anyAbsent bool
	)
	inspections := d.ahead
	_, next := cutNewestWave(older)
	d.ahead = d.inspectAhead(ctx, next)
	remove := func(it kvd.Item, after uint64) error {
		opts := WriteOptions{IfVersion: it.Version, InOrigin: d.ns.hasQueue() && len(older) > 0, orderedAfter: after}
		if inspection, ok := inspections[string(it.Key)]; ok {
			opts.inspected = <-inspection
		}
		version, err := d.ns.Delete(ctx, slices.Concat(d.prefix, it.Key), opts)
		mu.Lock()
		defer mu.Unlock()
		switch {
		case err == nil:
			newest = max(newest, version)
			d.deleted(it)
		case isAbsent(err):
			anyAbsent = true
		case errors.Is(err, kvd.ErrConflict):
			return fmt.Errorf("%q was written meanwhile; stop its writer, and try again: %w", it.Key, err)
		default:
			return fmt.Errorf("%q: %w", it.Key, err)
		}
		return nil
	}
	// A delete that names no version is ordered by its arrival. The rest of its wave can then follow the
	// changes just before it.
	for d.after == 0 && len(items) > 0 && d.ns.hasQueue() {
		last := len(items) - 1
		if err := remove(items[last], 0); err != nil {
			return err
		}
		items = items[:last]
		d.after = max(newest, 1) - 1
	}
	err := inParallel(slices.Backward(items), parallelDeletes, func(i int) error { return remove(items[i], d.after) })
	d.after = newest
	if anyAbsent {
		// Another client has deleted a key, which may be a marker. That delete may still be queued, and its
		// version is unknown.
		d.after = 0
	}
	return err
}

// isAbsent reports whether a delete, with or without a condition, has failed because its key does not exist.
func isAbsent(err error) bool {
	conflict, ok := errors.AsType[*kvd.ConflictError](err)
	return errors.Is(err, kvd.ErrNotFound) || (ok && conflict.Current == 0)
}
