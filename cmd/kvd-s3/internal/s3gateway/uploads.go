package s3gateway

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// S3 has no request that ends a job, so a write returns before its upload. A gateway that serves one job
// stops after that job, however, and whatever runs next may read the real bucket. It therefore waits for its
// uploads when it stops, as other writers do.

// backlogTimeout limits the request with which an idle client looks for its uploads.
const backlogTimeout = time.Minute

// AwaitUploads waits until the origins have the changes that were made through the gateway. It fails as
// [core.Client.AwaitUploads] does. Call it after Shutdown.
func (g *Gateway) AwaitUploads(ctx context.Context) error {
	var errs []error
	for _, e := range g.clients.all() {
		if c := e.connected(); c != nil {
			errs = append(errs, c.AwaitUploads(ctx, c.Unflushed(), core.DefaultFlushTimeout, c.LogUploads(g.log)))
		}
	}
	return errors.Join(errs...)
}

func (p *pool) all() []*entry {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Values(p.entries))
}

// connected returns the entry's client, or nil while it has none.
func (e *entry) connected() *core.Client {
	select {
	case <-e.dialed:
		return e.client
	default:
		return nil
	}
}

// expire evicts an idle entry, unless AwaitUploads may still need its client.
func (p *pool) expire(e *entry) {
	ctx, cancel := context.WithTimeout(p.ctx, backlogTimeout)
	defer cancel()
	if c := e.connected(); c != nil && c.Unflushed() != 0 {
		if b, err := c.Backlog(ctx); b.Changes > 0 || core.Retryable(err) {
			p.postponeExpiry(e)
			return
		}
	}
	p.evict(e)
}

func (p *pool) postponeExpiry(e *entry) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.entries[e.key] == e {
		e.idle.Reset(idleTimeout)
	}
}
