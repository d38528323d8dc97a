// Package local lets package client read and save under a URL without a cluster. Import the package
// for its side effect, and dial a URL without endpoints:
//
//	import _ "github.com/kvd-io/kvd/client/local"
//
//	c, err := client.Dial(ctx, client.Config{Namespace: "s3://my-bucket/runs/7", Writable: true})
//
// If the program also calls client.FromEnv, it uses a cluster whenever KVD_ENDPOINTS is set. This
// package is separate from package client because it links the libraries of the cloud providers.
// URLs begin with s3://, gs://, az://, hf:// or file://. The process finds its credentials in the
// same way as the provider's library does.
//
// Writes go directly to the origin, and return once the origin has them. Counters and locks need a
// cluster.
//
// Reads and revisions use the local cache, which is a process that all of a user's programs on a
// host share. The first program that needs the cache starts it by running kvd, which the program
// looks for in the directory of its own executable or in PATH. To install kvd, run:
//
//	go install github.com/kvd-io/kvd/cmd/kvd@latest
//
// If the cache cannot start, a writable Client logs a warning and reads from the origin, whereas
// Dial fails for a read-only Client. If the cache's directory is deleted, call Dial again.
// KVD_CACHE_DIR, KVD_CACHE_SIZE and KVD_CACHE_MEMORY configure the cache, and take effect only when
// the cache starts.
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
