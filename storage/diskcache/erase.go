package diskcache

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

// An erasure asks a drive's writer to remove the segments of some namespaces.
type erasure struct {
	selects func(namespace uint32) bool
	done    chan error // buffered
}

// Erase durably removes the files of the selected namespaces, with all chunks that were stored or queued before
// the call. Its error names the drives that may still have some, which includes those that are out of use.
func (c *Cache) Erase(ctx context.Context, selects func(namespace uint32) bool) error {
	var errs []error
	for _, d := range c.drives {
		if err := d.awaitErasure(ctx, erasure{selects: selects, done: make(chan error, 1)}); err != nil {
			errs = append(errs, fmt.Errorf("erase chunks in %s: %w", d.dir, err))
		}
	}
	return errors.Join(errs...)
}

func (d *drive) awaitErasure(ctx context.Context, e erasure) error {
	requests := d.erasures
	for {
		if fault := d.fault.Load(); fault != nil {
			return fmt.Errorf("%w: %w", ErrNoDrive, fault)
		}
		select {
		case requests <- e:
			requests = nil
		case err := <-e.done:
			return err
		case <-time.After(driveTimeout): // The drive may have gone out of use.
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// erase runs on the writer goroutine.
func (d *drive) erase(selects func(namespace uint32) bool) error {
	if err := d.writeQueued(); err != nil {
		return err
	}
	for _, s := range d.segments() {
		if !selects(s.ns.id) {
			continue
		}
		d.detach(s)
		if err := d.removeFiles(s); err != nil {
			return err
		}
	}
	return d.monitor.call(func() error { return fsutil.SyncDir(d.cache.cfg.FS, d.dir) })
}
