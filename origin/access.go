package origin

import (
	"context"
	"errors"
)

// CheckAccess reports whether a bucket refuses what a save and a restore need in a marked directory:
// reading, listing or writing. It returns [ErrDenied], [ErrFull] or nil. Other failures are left to
// [Origin.Ping], and the monitor is not told, because a refusal may concern only this directory.
//
// The check takes three requests, and creates nothing. Its write tries to create the mark that it
// has just read, and a bucket checks permissions before it finds that the condition does not hold. A
// store that ignores the condition replaces the mark with the same bytes. It gets no further write,
// since it may keep each version.
func (o *Origin) CheckAccess(ctx context.Context, dir string) error {
	id := o.mark.idOf(dir)
	key := dir + markKey(id)
	read := func(ctx context.Context) error { return o.readStart(ctx, key) }
	_, readErr := o.readOperation(read).run(ctx, func() {})
	if errors.Is(readErr, ErrDenied) {
		return o.wrap("read", key, readErr)
	}

	list := func(ctx context.Context) error {
		_, err := o.driver.List(ctx, Query{Prefix: key})
		return err
	}
	if _, err := o.readOperation(list).run(ctx, func() {}); errors.Is(err, ErrDenied) {
		return o.wrap("list", dir, err)
	}

	if readErr != nil || o.mark.wasReplaced.Load() {
		return nil
	}
	// The write can change nothing, so it takes no permit. A permit would record that the namespace may
	// have data that the bucket lacks, and a successor of this cluster would report a possible loss.
	_, err := o.markAgain(dir).run(ctx, func() {})
	if errors.Is(err, ErrDenied) || errors.Is(err, ErrFull) {
		return o.wrap("write", key, err)
	}
	o.mark.wasReplaced.Store(err == nil)
	return nil
}
