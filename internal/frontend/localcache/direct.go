package localcache

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/cloud"
)

// A Backend serves a URL without a cluster. It is a [Handle], which documents the methods, or a
// [DirectBackend].
type Backend interface {
	Dial(context.Context, core.Config) (*core.Client, error)
	Lost() context.Context
	Close()
}

// Dial returns a program's client of the URL in cfg.Namespace, and the Backend to close after it. The client
// reads through the local cache and, if cfg.Writable, writes straight to the origin.
//
// If cfg.Namespace is a name, it stands for a namespace of computed values on this host. The caller must then keep its
// user from storing anything there that other hosts need, or that cannot be computed again.
func Dial(ctx context.Context, cfg core.Config) (*core.Client, Backend, error) {
	var backend Backend
	var err error
	switch {
	case !core.IsURL(cfg.Namespace):
		backend, err = openValues(ctx, cfg.Namespace, Options{User: cfg.ClientName})
	case cfg.Writable:
		backend, err = OpenDirect(cfg.Namespace, Options{User: cfg.ClientName, CheckWritable: true})
	default:
		backend, err = Open(ctx, cfg.Namespace, Options{User: cfg.ClientName})
	}
	if err != nil {
		return nil, nil, err
	}
	c, err := backend.Dial(ctx, cfg)
	if err != nil {
		backend.Close()
		return nil, nil, err
	}
	return c, backend, nil
}

// A DirectBackend serves one client that writes straight to the origin of a URL. It opens the local cache
// only when that client first reads a value or a revision.
type DirectBackend struct {
	url   string // of a directory
	opts  Options
	store origin.Store
	cache atomic.Pointer[Handle]
	lost  context.Context
	lose  context.CancelCauseFunc
}

// DefaultSpoolDir returns the directory for writes that do not fit in memory. /tmp is often memory too.
func DefaultSpoolDir() string { return cmp.Or(os.Getenv("TMPDIR"), "/var/tmp") }

// OpenDirect returns a DirectBackend for a URL. It does not contact a bucket.
func OpenDirect(rawURL string, opts Options) (*DirectBackend, error) {
	store, err := cloud.NewStore(rawURL, cloud.Messages{InErrors: true})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	if !opts.Confined {
		store = store.Unconfined()
	}
	if err := createDirectory(store.URL); err != nil {
		return nil, fmt.Errorf("%w: create %s: %w", kvd.ErrOrigin, store.URL, err)
	}
	d := &DirectBackend{url: store.URL, opts: opts, store: store}
	if u, _ := objecturl.Parse(rawURL); u.Query != "" { // NewStore has checked the URL
		d.url += "?" + u.Query
	}
	d.lost, d.lose = context.WithCancelCause(context.Background())
	return d, nil
}

// createDirectory creates the directory that a file:// URL names, as a cluster would, because a
// writable prefix of a bucket need not exist either. It creates no parents, whose absence suggests a
// misspelling.
func createDirectory(url string) error {
	dir, isDir := strings.CutPrefix(url, "file://")
	if !isDir || os.Mkdir(dir, 0o777) != nil {
		return nil // it exists, or else the first request explains what is wrong
	}
	parent, err := os.Open(filepath.Dir(filepath.Clean(dir)))
	if err != nil {
		return err
	}
	defer func() { _ = parent.Close() }()
	// Some network file systems cannot sync a directory, and do not need to.
	if err := parent.Sync(); !errors.Is(err, syscall.EINVAL) && !errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	return nil
}

// Dial returns the client. cfg.CallTimeout limits the time for which its calls make no progress.
func (d *DirectBackend) Dial(ctx context.Context, cfg core.Config) (*core.Client, error) {
	cfg.Writable = false
	direct := cfg.WithDefaults()
	direct.Namespace = d.store.URL
	location := LocationOf(d.url)
	direct.Direct = &core.DirectConfig{
		Store:       d.store,
		SpoolDir:    cmp.Or(d.opts.SpoolDir, DefaultSpoolDir()),
		RewriteSize: d.opts.RewriteSize,
		Check:       d.opts.CheckWritable,
		DialCache:   func(ctx context.Context) (*core.Client, error) { return d.dialCache(ctx, cfg) },
		Changed: func(key string) {
			if err := invalidate(location, key); err != nil {
				direct.Logger.Warn("other programs on this host may not see a change until their cached metadata expires",
					"key", key, "err", err)
			}
		},
	}
	return core.Dial(ctx, direct)
}

func (d *DirectBackend) dialCache(ctx context.Context, cfg core.Config) (*core.Client, error) {
	handle, err := Open(ctx, d.url, d.opts)
	if err != nil {
		return nil, err
	}
	c, err := handle.Dial(ctx, cfg)
	if err != nil {
		handle.Close()
		return nil, err
	}
	d.cache.Store(handle)
	context.AfterFunc(handle.Lost(), func() { d.lose(context.Cause(handle.Lost())) })
	return c, nil
}

// Lost is like [Handle.Lost].
func (d *DirectBackend) Lost() context.Context { return d.lost }

// Close releases the local cache. Close the client first.
func (d *DirectBackend) Close() {
	if handle := d.cache.Load(); handle != nil {
		handle.Close()
	}
}
