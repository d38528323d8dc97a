package main

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestFlushOfAnUnwrittenURLFails(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		b := &slowBucket{t: t}
		store := b.Store("b", func(_ context.Context, _ s3test.Request, serve func() error) error { return serve() })
		c := servertest.Start(t, 1, 1, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, store)
			cfg.IdleTime = servertest.IdleTime
		})
		b.run = runIn(t, c)
		// The bucket has an older checkpoint, as it does after a cluster has lost its disks.
		b.Put("runs/job/step-1", []byte("weights"))
		requireUnwritten := func(urls ...string) {
			t.Helper()
			for _, url := range urls {
				stderr, code := b.run("flush " + url)
				require.Equal(t, exitNotFound, code, "%s: %s", url, stderr)
				require.Contains(t, stderr, "no record of a write")
			}
		}
		requireUnwritten("s3://b", "s3://b/runs/job")

		b.mustRun("put s3://b/runs/job/step-2 weights")
		b.mustRun("put s3://b/runs/notes text")
		b.mustRun("namespace create team --origin s3://b/team --writable")
		b.mustRun("put s3://b/team/a/model weights")
		check := func() {
			t.Helper()
			for _, url := range []string{"s3://b", "s3://b/runs/job", "s3://b/team/a"} {
				b.mustRun("flush " + url)
			}
			requireUnwritten("s3://b/runs/jbo", "s3://b/runs/jo", "s3://b/runs/job/deeper", "s3://b/team/b")
		}
		check()
		b.mustRun("namespace drop team --yes")
		check()

		time.Sleep(3 * servertest.IdleTime)
		require.Len(t, c.Nodes[0].Cluster.Namespaces.List(), 1, "the idle namespace has been dropped")
		check()
	})
}
