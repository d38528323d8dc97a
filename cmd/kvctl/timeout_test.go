package main

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestTimeoutLimitsTheWaitForASilentBucket(t *testing.T) {
	for name, test := range map[string]struct {
		nodes int
		line  string
	}{
		"get":               {nodes: 1, line: "get s3://b/data/a"},
		"get from three":    {nodes: 3, line: "get s3://b/data/a"},
		"get of a revision": {nodes: 3, line: "get s3://b/data/a --revision v1"},
		"get of a prefix":   {nodes: 1, line: "get --prefix s3://b/data"},
		"ls":                {nodes: 1, line: "ls s3://b/data"},
		"stat":              {nodes: 1, line: "stat s3://b/data/a"},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				var bucket s3test.Memory
				bucket.Put("data/a", []byte("sample"))
				var silent atomic.Bool
				store := bucket.Store("b", func(ctx context.Context, _ s3test.Request, serve func() error) error {
					if silent.Load() {
						<-ctx.Done()
						return ctx.Err()
					}
					return serve()
				})
				c := servertest.Start(t, test.nodes, 1, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, store) })
				run := runIn(t, c)
				stderr, code := run("tag s3://b/data v1")
				require.Zero(t, code, stderr)

				silent.Store(true)
				began := time.Now()
				stderr, code = run(test.line + " --timeout=1s")
				require.Less(t, time.Since(began), 1500*time.Millisecond, stderr)
				require.Equal(t, exitUnavailable, code, stderr)
				require.Contains(t, stderr, "s3://b/")
			})
		})
	}
}
