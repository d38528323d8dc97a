//go:build linux

package main

import (
	"context"
	"math"
	"os"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/frontend/mount"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A backend is what serves a mount's source: a cluster, or the origin and the local cache.
type backend struct {
	config core.Config
	dial   func(context.Context, core.Config) (*core.Client, error)
	// failed delivers an error if the mount needs a new serving process.
	failed <-chan error
	// close releases the backend after its client.
	close func()
}

// The following functions open a backend, and adapt the mount's configuration to it.

func (s *mountSettings) openCluster(source string, cfg *mount.Config) (backend, error) {
	if err := s.credentials.Load(cfg.Logger); err != nil {
		return backend{}, cliflags.Usagef("%w", err)
	}
	failed := make(chan error, 1)
	dial := func(ctx context.Context, cfg core.Config) (*core.Client, error) {
		c, err := core.Dial(ctx, cfg)
		if err != nil {
			return nil, err
		}
		dropped := c.WatchDrop()
		context.AfterFunc(dropped, func() { failed <- context.Cause(dropped) })
		return c, nil
	}
	b := backend{config: s.cluster, dial: dial, failed: failed, close: func() {}}
	s.credentials.Apply(&b.config)
	b.config.Namespace, cfg.Prefix = splitSource(source)
	b.config.Writable = s.writable
	b.config.Env = os.Getenv
	return b, nil
}

func (s *mountSettings) openLocal(
	ctx context.Context, url string, point mount.Point, cfg *mount.Config, isNew bool,
) (backend, error) {
	dir, _ := parse.Env(localcache.DirVariable, parse.Path) // opening the cache reports an invalid path
	if dir != "" && point.CoversParentOf(dir+"/") {
		return backend{}, cliflags.Usagef("use the local cache in %s: it is inside the mount point; %s",
			dir, localcache.DirRemedy)
	}
	cfg.Direct = s.writable
	cfg.Logger.Info(localcache.Notice)
	opts := localcache.Options{User: cfg.Name, Confined: cfg.AllowOther, SpoolDir: cfg.SpoolDir}
	var handle localcache.Backend
	var err error
	if s.writable {
		opts.RewriteSize = int64(min(s.rewriteBytes, math.MaxInt64))
		opts.CheckWritable = isNew // a mount that is in use must come back whatever the bucket does
		handle, err = localcache.OpenDirect(url, opts)
	} else {
		handle, err = localcache.Open(ctx, url, opts)
	}
	if err != nil {
		return backend{}, err
	}
	failed := make(chan error, 1)
	context.AfterFunc(handle.Lost(), func() { failed <- context.Cause(handle.Lost()) })
	return backend{dial: handle.Dial, failed: failed, close: handle.Close}, nil
}
