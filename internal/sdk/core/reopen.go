package core

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// A Client's keys, locks and timeline belong to the namespace that it has opened. If that is dropped, its changes
// and flushes are fenced, and its reads go to a replacement: a Client that opens the same URL, but not for writing.
// Readers, Listings and the views of revisions have no replacement, because their versions and indexes are gone.

// WatchDrop is for a front end that dials the next Client itself. The result is done once only another namespace can
// serve the Client's URL, or has taken the name of its namespace that evicts. Calls then wait until the Client is
// closed. With [Client.AwaitCredentials], they also wait while its named namespace is gone, or its token does not
// grant what it has opened.
func (c *Client) WatchDrop() context.Context {
	layers, err := c.backend.layers()
	if err != nil {
		return context.Background()
	}
	return layers.Cluster.WatchDrop()
}

// WatchSuccessor returns a context that is done before the Client sends anything to a successor of its current cluster.
func (c *Client) WatchSuccessor() context.Context {
	layers, err := c.backend.layers()
	if err != nil {
		return context.Background()
	}
	return layers.Cluster.WatchSuccessor()
}

// A replacement is dialed when it is first needed. It is safe for concurrent use.
type replacement struct {
	client  atomic.Pointer[Client]
	dialing *semaphore.Weighted // guards closed, and changes of client
	closed  bool
}

func newReplacement() *replacement { return &replacement{dialing: semaphore.NewWeighted(1)} }

// open returns the replacement of a Client with the given configuration.
func (r *replacement) open(ctx context.Context, cfg Config) (*Client, error) {
	if c := r.client.Load(); c != nil {
		return c, nil
	}
	if err := r.dialing.Acquire(ctx, 1); err != nil {
		return nil, fmt.Errorf("%w: open %s again: %w", kvd.ErrUnavailable, cfg.Namespace, err)
	}
	defer r.dialing.Release(1)
	if r.closed {
		return nil, kvd.ErrClosed
	}
	if r.client.Load() == nil {
		if cfg.Writable {
			cfg.MaxAge = time.Nanosecond // a writer's reads accept no cached metadata
		}
		cfg.Writable = false
		cfg.Timeline = ""
		c, err := dialCluster(ctx, cfg)
		if err != nil {
			return nil, fmt.Errorf("open %s again: %w", cfg.Namespace, err)
		}
		r.client.Store(c)
	}
	return r.client.Load(), nil
}

func (r *replacement) close() error {
	_ = r.dialing.Acquire(context.Background(), 1) // only the context could make it fail
	defer r.dialing.Release(1)
	r.closed = true
	if c := r.client.Load(); c != nil {
		return c.Close()
	}
	return nil
}

// needsReplacement reports whether c can no longer read, but a replacement could.
func (c *Client) needsReplacement() bool {
	b, hasCluster := c.backend.(*clusterBackend)
	return hasCluster && c.revision == nil && b.Cluster.Dropped()
}

// reader returns the Client that serves c's reads, which it dials if necessary.
func (c *Client) reader(ctx context.Context) (_ *Client, err error) {
	for err == nil && c.needsReplacement() {
		c, err = c.backend.(*clusterBackend).replacement.open(ctx, c.cfg)
	}
	return c, err
}

// latest is like reader, but does not dial.
func (c *Client) latest() *Client {
	for c.needsReplacement() {
		next := c.backend.(*clusterBackend).replacement.client.Load()
		if next == nil {
			break
		}
		c = next
	}
	return c
}

// withReader calls read with the Client that serves c's reads. It repeats the call if that finds its namespace dropped.
func withReader[T any](ctx context.Context, c *Client, read func(*Client) (T, error)) (result T, err error) {
	for {
		if c, err = c.reader(ctx); err != nil {
			return result, err
		}
		if result, err = read(c); err == nil || !c.needsReplacement() {
			return result, err
		}
	}
}

// batchWithReader is like withReader for a call with the given number of results.
func batchWithReader(ctx context.Context, c *Client, size int, read func(*Client) []kvd.Result) []kvd.Result {
	for {
		reader, err := c.reader(ctx)
		if err != nil {
			return slices.Repeat([]kvd.Result{{Err: err}}, size)
		}
		if results := read(reader); !reader.needsReplacement() {
			return results
		}
	}
}
