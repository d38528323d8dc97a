//go:build linux

package agent

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// list responds with the items of one listing. The request's fields are the prefix, the key to start
// after and the delimiter. The result describes the names that the listing has skipped.
func (c *conn) list(ctx context.Context) error {
	var args struct {
		Limit    int
		KeysOnly bool `json:"keys_only"` // encode the items with appendKey
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	var skipped kvd.Skipped
	opts := []core.ListOption{
		core.StartAfter(c.req.field(1)), core.Delimiter(c.req.field(2)), core.KeysOnly(),
		core.Limit(args.Limit), core.ListConsistency(c.req.consistency), core.CountSkipped(&skipped),
	}
	ctx, dog := watchListing(ctx, string(c.req.field(0)), c.req.timeout)
	defer dog.stop()
	for item, err := range c.client.List(ctx, c.req.field(0), opts...) {
		if err != nil {
			return dog.explain(err)
		}
		if args.KeysOnly {
			c.resp.appendKey(item.Key)
		} else {
			c.resp.appendItem(item, nil)
		}
		dog.items.Add(1)
		if len(c.resp.buf) < partSize {
			continue
		}
		dog.paused.Store(true)
		if err := c.sendPart(); err != nil {
			return err
		}
		dog.items.Add(1)
		dog.paused.Store(false)
	}
	c.resp.Result = skippedResult(skipped)
	return nil
}

func skippedResult(s kvd.Skipped) map[string]any {
	return map[string]any{"count": s.Count, "example": s.Example}
}

// listing describes the listing of the prefix in the request's first field. The response body holds
// the position of the key in each further field.
func (c *conn) listing(ctx context.Context) error {
	if len(c.req.fields) == 0 {
		return errMalformed
	}
	prefix := c.req.field(0)
	ctx, dog := watchListing(ctx, string(prefix), c.req.timeout)
	defer dog.stop()
	listing, err := c.openListing(ctx, prefix)
	if err != nil {
		return dog.explain(err)
	}
	for _, key := range c.req.fields[1:] {
		position, err := listing.Position(ctx, key)
		if err != nil {
			return dog.explain(err)
		}
		c.resp.append(uint64(position))
		dog.items.Add(1)
	}
	skipped, err := listing.Skipped(ctx)
	if err != nil {
		return dog.explain(err)
	}
	ref := reference{id: listing.Revision(), prefix: string(prefix), file: parseReference(c.revision).file}
	c.resp.Result = map[string]any{
		"revision": ref.String(), "length": listing.Len(), "digest": listing.Digest(),
		"skipped": skippedResult(skipped),
	}
	return nil
}

// prefixListing is the listing of a prefix in one revision.
type prefixListing struct {
	*core.Listing
	prefix   string
	revision string // see conn.revision
}

// openListing returns the listing of prefix in the request's revision, or else a new one. It keeps
// the last one, because a dataset names the same listing in each of its requests.
func (c *conn) openListing(ctx context.Context, prefix []byte) (*core.Listing, error) {
	last := c.lastListing
	if last.Listing != nil && last.prefix == string(prefix) && c.revision != "" && last.revision == c.revision {
		return last.Listing, nil
	}
	listing, err := c.client.Listing(ctx, prefix, core.WithConsistency(c.req.consistency))
	if err != nil {
		return nil, err
	}
	c.lastListing = prefixListing{listing, string(prefix), c.revision}
	return listing, nil
}

// A watchdog cancels a listing that makes no progress. A deadline would not do, because a listing
// may have any length, and may first have to wait for a job that lists the origin.
type watchdog struct {
	items  atomic.Int64 // increases while the listing makes progress
	paused atomic.Bool  // set while the listing waits for its client

	ctx    context.Context
	cancel context.CancelCauseFunc
}

// watchListing returns a context that ends once neither the watchdog's items nor a job that a call with
// that context waits for have advanced for one to two times the timeout. The caller must stop the watchdog.
func watchListing(ctx context.Context, prefix string, timeout time.Duration) (context.Context, *watchdog) {
	w := &watchdog{}
	w.ctx, w.cancel = context.WithCancelCause(ctx)
	go func() {
		var last int64
		start := time.Now()
		for syncutil.Sleep(w.ctx, timeout) {
			items := w.items.Load()
			inOutage := outage.Since(ctx, start) < timeout
			if items == last && !w.paused.Load() && !inOutage {
				w.cancel(fmt.Errorf("list %q: %w: no progress for %v; "+
					"kvctl cluster health shows whether a node or the bucket is failing",
					prefix, context.DeadlineExceeded, timeout))
			}
			last = items
		}
	}()
	return core.WithJobTrace(w.ctx, func() { w.items.Add(1) }), w
}

func (w *watchdog) stop() { w.cancel(nil) }

// explain adds to err the reason for which the watchdog canceled the listing, if it did.
func (w *watchdog) explain(err error) error {
	if cause := context.Cause(w.ctx); cause != nil {
		return fmt.Errorf("%w (%v)", cause, err)
	}
	return err
}
