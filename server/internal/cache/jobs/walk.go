package jobs

import (
	"context"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/storage/index"
)

const (
	// walkers is the number of prefixes that one job lists at once.
	walkers = 32
	// sampleSize is the number of keys in one page of an object store's listing.
	sampleSize = 1000
	// A prefix is split into its subdirectories if the keys of its first page are in at least one
	// and at most maxSampledDirs of them. If there are more, they are so small that listing each
	// one separately would be slower.
	maxSampledDirs = 16
	// Listing the subdirectories of a prefix separately costs at least one request for each, and the
	// sample from which that is decided can underestimate their number. A listing therefore stops
	// dividing prefixes once it has met more than spareDirs subdirectories, plus maxSampledDirs for
	// each page of objects that it has found, which bounds the extra requests per page.
	spareDirs = 1024
)

// walker lists a prefix in parallel by splitting it into subdirectories. Unlike ranges of keys,
// prefixes divide the work correctly even if the store lists out of order.
type walker struct {
	origin readthrough.Scanner
	group  *errgroup.Group // nil if the walker does not split
	stop   context.CancelFunc

	mu      sync.Mutex // also serializes calls to visit
	visit   func([]origin.Object) error
	objects int
	dirs    int
	gaveUp  bool // the walker has stopped because its directories are too small
}

// walk passes every object with the prefix to visit, in batches and in no particular order.
//
// If most subdirectories turn out to be tiny, it calls restart and lists the whole prefix again
// sequentially, which takes fewer requests.
func walk(
	ctx context.Context, o readthrough.Scanner, prefix string, visit func([]origin.Object) error, restart func(),
) error {
	ctx = origin.WithSnapshot(ctx)
	parallelCtx, stop := context.WithCancel(ctx)
	defer stop()
	group, parallelCtx := errgroup.WithContext(parallelCtx)
	group.SetLimit(walkers)
	parallel := &walker{origin: o, group: group, stop: stop, visit: visit}
	group.Go(parallel.task(parallelCtx, prefix))
	err := group.Wait()
	if !parallel.gaveUp {
		return err
	}
	restart()
	return walkSequentially(ctx, o, prefix, visit)
}

// walkSequentially is like walk, but holds only one page at a time.
func walkSequentially(
	ctx context.Context, o readthrough.Scanner, prefix string, visit func([]origin.Object) error,
) error {
	sequential := &walker{origin: o, visit: visit}
	return sequential.list(ctx, prefix)
}

// task returns a function that lists a prefix, and that can run on its own goroutine.
func (w *walker) task(ctx context.Context, prefix string) func() error {
	return func() error {
		return syncutil.Catch(func() error { return w.list(ctx, prefix) })
	}
}

func (w *walker) deliver(objects []origin.Object) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.objects += len(objects)
	return w.visit(objects)
}

// admitDir counts another subdirectory, and reports whether the walker may list it. If there are
// too many for the number of objects found, it stops the whole parallel listing.
func (w *walker) admitDir() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.dirs++
	if w.dirs > spareDirs+w.objects*maxSampledDirs/sampleSize {
		w.gaveUp = true
		w.stop()
	}
	return !w.gaveUp
}

// list lists a prefix sequentially, unless its first page shows that it is worth splitting.
func (w *walker) list(ctx context.Context, prefix string) error {
	var page []origin.Object
	maySplit := w.group != nil
	split := false
	for o, err := range w.origin.Scan(ctx, prefix, false) {
		if err != nil {
			return err
		}
		page = append(page, o)
		if len(page) < sampleSize {
			continue
		}
		split = maySplit && worthSplitting(prefix, page)
		if split {
			break
		}
		if err := w.deliver(page); err != nil {
			return err
		}
		page = page[:0]
		maySplit = false
	}
	if split {
		return w.split(ctx, prefix)
	}
	return w.deliver(page)
}

func worthSplitting(prefix string, page []origin.Object) bool {
	dirs := map[string]bool{}
	for _, o := range page {
		if dir, ok := index.CommonPrefix(o.Key, prefix, "/"); ok {
			dirs[dir] = true
		}
	}
	return len(dirs) > 0 && len(dirs) <= maxSampledDirs
}

// split lists each subdirectory on its own goroutine, or on this one if the limit on goroutines has
// been reached.
func (w *walker) split(ctx context.Context, prefix string) error {
	for o, err := range w.origin.Scan(ctx, prefix, true) {
		if err != nil {
			return err
		}
		list := w.task(ctx, o.Key)
		switch {
		case !o.IsDir || o.Err != nil:
			err = w.deliver([]origin.Object{o})
		case !w.admitDir():
			return nil
		case !w.group.TryGo(list):
			err = list()
		}
		if err != nil {
			return err
		}
	}
	return nil
}
