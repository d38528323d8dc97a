package origin

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"
)

const (
	// MarkDir is the directory of an origin that holds its marks. Listings omit it.
	//
	// A mark is an object whose name is unique to a namespace. Each node defines its own stores, so one
	// name can lead to different places. The nodes that see the mark write to the same one.
	MarkDir = ".kvd-namespaces"

	// markInterval is how long a node goes on writing after it has last seen the mark.
	markInterval = 5 * time.Second
)

// A mark is the object that an Origin must see before it writes.
type mark struct {
	key  string // empty if none is required
	seen atomic.Pointer[time.Time]
}

// Mark creates the mark with the given ID. It can be repeated.
func (o *Origin) Mark(ctx context.Context, id string) error {
	w := Write{Key: MarkDir + "/" + id, ID: id}
	_, err := o.put(ctx, w, []byte("kvd uploads to this location only while this object exists.\n"))
	return o.wrap("write", w.Key, err)
}

// RequireMark makes Inspect and all writes fail with [ErrMisconfigured] while the origin lacks the mark
// with the given ID. Call it before any other method.
func (o *Origin) RequireMark(id string) { o.mark.key = MarkDir + "/" + id }

func (o *Origin) checkMark(ctx context.Context) error {
	seen := o.mark.seen.Load()
	if o.mark.key == "" || seen != nil && time.Since(*seen) < markInterval {
		return nil
	}
	began := time.Now()
	err := o.request(ctx, o.mark.key, func(ctx context.Context) error {
		_, err := o.driver.Stat(ctx, o.mark.key)
		return err
	})
	if errors.Is(err, ErrNotFound) {
		return fmt.Errorf("%w: this node does not see %s, which marks the namespace's origin; give every node the same "+
			"directory or bucket, or, if no node sees it, create an empty file of that name in the origin", ErrMisconfigured, o.mark.key)
	}
	if err == nil {
		o.mark.seen.Store(&began)
	}
	return err
}
