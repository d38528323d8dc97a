// Package local lets package client read and save under a URL without a cluster. Import it for that effect, and
// dial a URL without endpoints:
//
//	import _ "github.com/kvd-io/kvd/client/local"
//
//	c, err := client.Dial(ctx, client.Config{Namespace: "s3://my-bucket/runs/7", Writable: true})
//
// With client.FromEnv, the same program uses a cluster if KVD_ENDPOINTS is set. This is a package of its own
// because it links the libraries of the cloud providers. URLs begin with s3://, gs://, az://, hf:// or file://, and
// the process finds its credentials as the provider's library does.
//
// Writes go straight to the origin, and return once that has them. Counters and locks need a cluster.
//
// Reads and revisions use the local cache, a process that all of a user's programs on a host share. The first to
// need it starts it, by running kvd from the directory of its own executable or from PATH. To install that:
//
//	go install github.com/kvd-io/kvd/cmd/kvd@latest
//
// If the cache cannot start, a writable Client logs a warning and reads from the origin, whereas Dial fails for a
// read-only one. If the cache's directory is deleted, dial again. KVD_CACHE_DIR, KVD_CACHE_SIZE and
// KVD_CACHE_MEMORY configure the cache when it starts.
//
// This package is public: it is part of the Go SDK.
package local

import (
	"context"

	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func init() { core.DialLocal = dial }

func dial(ctx context.Context, cfg core.Config) (c *core.Client, release func(), err error) {
	c, backend, err := localcache.Dial(ctx, cfg.WithDefaults())
	if err != nil {
		return nil, nil, err
	}
	return c, backend.Close, nil
}
