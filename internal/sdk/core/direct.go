package core

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
)

// A direct Client serves a writable URL on a host that has no cluster. It leaves revisions and jobs to a
// Client of the local cache, and has no multipart blobs that other clients could join.

// DirectConfig makes a client write straight to an origin instead of dialing a cluster. The caller supplies
// the store, so that the SDK does not link the libraries of the cloud providers.
type DirectConfig struct {
	// Store has the client's URL.
	Store origin.Store
	// SpoolDir, RewriteSize and Changed are as in direct.Config.
	SpoolDir    string
	RewriteSize int64
	Changed     func(key string)
	// Check makes Dial fail unless it can write a test object.
	Check bool
	// DialCache returns a Client that reads the URL through
	// the local cache. It is called when that is first needed, and the direct client closes the result.
	DialCache func(context.Context) (*Client, error)
}

// cacheRetryInterval is how long reads bypass a local cache that has failed to start.
const cacheRetryInterval = time.Minute

// directBackend is the backend of a direct Client.
type directBackend struct {
	objects    object.DirectNamespace
	origin     *direct.Direct
	locks      *lock.BucketTable
	classifier *origin.Classifier // nil unless the origin has credentials
	dialCache  func(context.Context) (*Client, error)
	renewal    *conn.Renewal
	log        *slog.Logger

	dialing  *semaphore.Weighted // guards closed, failure and failedAt, and changes of cache
	closed   bool
	failure  error // of the latest dial
	failedAt time.Time
	cache    atomic.Pointer[Client] // nil until it is needed
}

func dialDirect(ctx context.Context, cfg Config) (*Client, error) {
	params := cfg.Direct
	o, err := direct.Open(params.Store, direct.Config{
		Timeout:     cfg.CallTimeout,
		Window:      int64(cfg.Machine.ClientBytes()),
		SpoolDir:    params.SpoolDir,
		RewriteSize: params.RewriteSize,
		Changed:     params.Changed,
		Logger:      cfg.Logger,
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	d := &directBackend{
		origin:     o,
		locks:      lock.NewBucketTable(o, cfg.Logger),
		classifier: params.Store.Classifier,
		dialCache:  params.DialCache,
		renewal:    conn.NewRenewal(cfg.Logger),
		log:        cfg.Logger,
		dialing:    semaphore.NewWeighted(1),
	}
	d.objects = object.NewDirect(o, d.cachedObjects, chunk.NewBudget(cfg.ReadAheadBytes))
	c := &Client{cfg: cfg, objects: d.objects.Namespace, backend: d}
	if !params.Check {
		return c, nil
	}
	ctx, cancel := context.WithTimeout(ctx, cfg.DialTimeout)
	defer cancel()
	if err := d.objects.CheckWritable(ctx); err != nil {
		_ = c.Close()
		return nil, fmt.Errorf("write a test object: %w", err)
	}
	return c, nil
}

// openCache returns the Client of the local cache, which it dials if necessary. If a dial has failed
// within retryAfter, it returns that error instead.
func (d *directBackend) openCache(ctx context.Context, retryAfter time.Duration) (*Client, error) {
	if cache := d.cache.Load(); cache != nil {
		return cache, nil
	}
	if err := d.dialing.Acquire(ctx, 1); err != nil {
		return nil, fmt.Errorf("%w: reach the local cache: %w", kvd.ErrUnavailable, err)
	}
	defer d.dialing.Release(1)
	if d.closed {
		return nil, kvd.ErrClosed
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
		d.cache.Store(cache)
		if d.renewal.Enabled() {
			cache.AwaitCredentials()
		}
	}
	return d.cache.Load(), nil
}

func (d *directBackend) layers() (*object.Layers, error) { return nil, object.ErrNeedsCluster }

func (d *directBackend) connect(ctx context.Context, _ *Client) (*Client, error) {
	return d.openCache(ctx, 0)
}

func (d *directBackend) connected(*Client) *Client { return d.cache.Load() }

func (d *directBackend) stats() kvd.Stats {
	var s kvd.Stats
	if cache := d.cache.Load(); cache != nil {
		s = cache.Stats()
	}
	s.Writes = d.objects.Writes()
	return s
}

func (d *directBackend) awaitCredentials() {
	d.renewal.Enable()
	if d.classifier != nil {
		d.classifier.AssumeWorked()
	}
	if cache := d.cache.Load(); cache != nil {
		cache.AwaitCredentials()
	}
}

func (d *directBackend) cachedObjects(ctx context.Context) (*object.Namespace, error) {
	cache, err := d.openCache(ctx, cacheRetryInterval)
	if errors.Is(err, kvd.ErrClosed) {
		return nil, err
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", object.ErrNoCache, err)
	}
	return cache.objects, nil
}

func (d *directBackend) close() (err error) {
	d.locks.Close()
	d.objects.Close()
	_ = d.dialing.Acquire(context.Background(), 1) // only the context could make it fail
	defer d.dialing.Release(1)
	d.closed = true
	if cache := d.cache.Load(); cache != nil {
		err = cache.Close()
	}
	return errors.Join(err, d.origin.Close())
}
