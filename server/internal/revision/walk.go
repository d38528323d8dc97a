package revision

import (
	"context"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// walkers is the number of prefixes that one job lists at once.
	walkers = 32
	// sampleSize is the number of keys in one page of an object store's listing.
	sampleSize = 1000
	// A prefix is split if its first page has keys in at least one and at most maxSampledDirs
	// subdirectories. With more, they are so small that listing each would take more time.
	maxSampledDirs = 16
)

// walker lists a prefix in parallel by splitting it into subdirectories. Unlike ranges of keys,
// prefixes divide the work correctly even if the store lists out of order.
type walker struct {
	origin cache.Lister
	group  *errgroup.Group

	mu    sync.Mutex // serializes calls to visit
	visit func([]origin.Object) error
}

// walk passes every object with the prefix to visit, in batches and in no particular order.
func walk(ctx context.Context, o cache.Lister, prefix string, visit func([]origin.Object) error) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(walkers)
	w := &walker{origin: o, group: group, visit: visit}
	group.Go(func() error { return w.list(ctx, prefix) })
	return group.Wait()
}

func (w *walker) deliver(objects []origin.Object) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.visit(objects)
}

// list lists a prefix sequentially, unless its first page shows that it is worth splitting.
func (w *walker) list(ctx context.Context, prefix string) error {
	var page []origin.Object
	first := true
	split := false
	for o, err := range w.origin.List(ctx, prefix, "") {
		if err != nil {
			return err
		}
		page = append(page, o)
		if len(page) < sampleSize {
			continue
		}
		split = first && worthSplitting(prefix, page)
		if split {
			break
		}
		if err := w.deliver(page); err != nil {
			return err
		}
		page = page[:0]
		first = false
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

// split lists each subdirectory on its own goroutine, or on this one if all walkers are busy.
func (w *walker) split(ctx context.Context, prefix string) error {
	for o, err := range w.origin.ListDir(ctx, prefix, "") {
		if err != nil {
			return err
		}
		list := func() error { return w.list(ctx, o.Key) }
		if !o.IsDir || o.Err != nil {
			err = w.deliver([]origin.Object{o})
		} else if !w.group.TryGo(list) {
			err = list()
		}
		if err != nil {
			return err
		}
	}
	return nil
}
