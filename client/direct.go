package client

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/base/tuning"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/stack"
	"github.com/kvd-io/kvd/storage/origin"
)

// A direct Client serves a writable URL on a host that has no cluster. Only kvd's own programs can
// create one, because they must supply the origin's driver; see tuning.Direct. Of a Client's layers
// it has only objects. It leaves revisions and jobs to a Client of the local cache, and has neither
// locks nor multipart uploads that other clients could join.

// cacheRetryInterval is how long reads bypass a local cache that has failed to start.
const cacheRetryInterval = time.Minute

// directState is the state of a direct Client.
type directState struct {
	origin     *origin.Direct
	classifier *origin.Classifier // nil unless the origin has credentials
	dialCache  func(context.Context) (any, error)
	renewal    *conn.Renewal
	log        *slog.Logger

	dialing  *semaphore.Weighted // guards closed, failure and failedAt, and changes of cache
	closed   bool
	failure  error // of the latest dial
	failedAt time.Time
	cache    atomic.Pointer[Client] // nil until it is needed
}

func dialDirect(ctx context.Context, cfg Config, params *tuning.Direct) (*Client, error) {
	o, err := origin.OpenDirect(params.Store, origin.DirectConfig{
		Timeout:  cfg.CallTimeout,
		Window:   int64(tuning.Of(&cfg).Machine.ClientBytes()),
		SpoolDir: params.SpoolDir,
		Changed:  params.Changed,
		Logger:   cfg.Logger,
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	d := &directState{
		origin:     o,
		classifier: params.Store.Classifier,
		dialCache:  params.DialCache,
		renewal:    conn.NewRenewal(cfg.Logger),
		log:        cfg.Logger,
		dialing:    semaphore.NewWeighted(1),
	}
	c := &Client{cfg: cfg, direct: d}
	c.objects = object.NewDirect(o, d.cachedObjects, chunk.NewBudget(cfg.ReadAheadBytes))
	if !params.Check {
		return c, nil
	}
	ctx, cancel := context.WithTimeout(ctx, cfg.DialTimeout)
	defer cancel()
	if err := c.objects.CheckWritable(ctx); err != nil {
		_ = c.Close()
		return nil, fmt.Errorf("write a test object: %w", err)
	}
	return c, nil
}

// connect returns the Client of the local cache, which it dials if necessary. If a dial has failed
// within retryAfter, it returns that error instead.
func (d *directState) connect(ctx context.Context, retryAfter time.Duration) (*Client, error) {
	if cache := d.cache.Load(); cache != nil {
		return cache, nil
	}
	if err := d.dialing.Acquire(ctx, 1); err != nil {
		return nil, fmt.Errorf("%w: reach the local cache: %w", ErrUnavailable, err)
	}
	defer d.dialing.Release(1)
	if d.closed {
		return nil, ErrClosed
	}
	if d.cache.Load() == nil {
		if time.Since(d.failedAt) < retryAfter {
			return nil, d.failure
		}
		cache, err := d.dialCache(ctx)
		for d.renewal.Awaits(err) && syncutil.Sleep(ctx, time.Second) {
			cache, err = d.dialCache(ctx)
		}
		if err != nil && !errors.Is(err, context.Canceled) {
			d.failure = err
			d.failedAt = time.Now()
			d.log.Warn("failed to open the local cache; reads go to the origin", "err", err)
		}
		if err != nil {
			return nil, err
		}
		d.cache.Store(cache.(*Client))
		if d.renewal.Enabled() {
			d.cache.Load().cluster.Renewal().Enable()
		}
	}
	return d.cache.Load(), nil
}

// Cache implements [stack.Direct].
func (d *directState) Cache(ctx context.Context) (stack.Layers, error) {
	cache, err := d.connect(ctx, 0)
	if err != nil {
		return stack.Layers{}, err
	}
	return cache.layers(), nil
}

// DialedCache implements [stack.Direct].
func (d *directState) DialedCache() (stack.Layers, bool) {
	cache := d.cache.Load()
	if cache == nil {
		return stack.Layers{}, false
	}
	return cache.layers(), true
}

// AwaitCredentials implements [stack.Direct].
func (d *directState) AwaitCredentials() {
	d.renewal.Enable()
	if d.classifier != nil {
		d.classifier.AssumeWorked()
	}
	if cache := d.cache.Load(); cache != nil {
		cache.cluster.Renewal().Enable()
	}
}

func (d *directState) cachedObjects(ctx context.Context) (*object.Namespace, error) {
	cache, err := d.connect(ctx, cacheRetryInterval)
	if errors.Is(err, ErrClosed) {
		return nil, err
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", object.ErrNoCache, err)
	}
	return cache.objects, nil
}

func (d *directState) close() (err error) {
	_ = d.dialing.Acquire(context.Background(), 1) // only the context could make it fail
	defer d.dialing.Release(1)
	d.closed = true
	if cache := d.cache.Load(); cache != nil {
		err = cache.Close()
	}
	return errors.Join(err, d.origin.Close())
}

// connect returns the Client that has c's sessions with nodes, which is c unless that is direct.
func (c *Client) connect(ctx context.Context) (*Client, error) {
	if c.direct == nil {
		return c, nil
	}
	return c.direct.connect(ctx, 0)
}

// connected is like connect, but returns nil instead of dialing.
func (c *Client) connected() *Client {
	if c.direct == nil {
		return c
	}
	return c.direct.cache.Load()
}
