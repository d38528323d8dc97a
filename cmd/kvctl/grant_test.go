package main

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// slowUpload exceeds the default of --timeout.
const slowUpload = 25 * time.Second

// A slowBucket is s3://b with a cluster. It answers no request for a file named "slow" until slowUpload has passed.
type slowBucket struct {
	s3test.Memory
	t     *testing.T
	run   runFunc
	admin *admin.Client
}

func withSlowBucket(t *testing.T, f func(*testing.T, *slowBucket)) {
	t.Setenv(core.WaitForUploadsVariable, "0") // so that a put leaves its upload in progress
	servertest.Virtual(t, func(t *testing.T) {
		b := &slowBucket{t: t}
		end := time.Now().Add(slowUpload)
		store := b.Store("b", func(ctx context.Context, r s3test.Request, serve func() error) error {
			if strings.HasSuffix(r.Key, "/slow") && !syncutil.Sleep(ctx, time.Until(end)) {
				return ctx.Err()
			}
			return serve()
		})
		c := servertest.Start(t, 1, 1, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, store) })
		b.run = runIn(t, c)
		var err error
		b.admin, err = admin.Dial(kvd.Config{Endpoints: c.Configs[0].Join, Dialer: servertest.Dial})
		require.NoError(t, err)
		defer b.admin.Close()
		f(t, b)
	})
}

func (b *slowBucket) mustRun(line string) (stderr string) {
	b.t.Helper()
	stderr, code := b.run(line)
	require.Zero(b.t, code, "%s: %s", line, stderr)
	return stderr
}

func TestNewBoundaryWaitsForUploads(t *testing.T) {
	for _, line := range []string{
		"token create job --grant s3://b/runs:read",
		"grant team/job s3://b/runs:read",
		"namespace create runs --origin s3://b/runs --writable",
		"apply " + servertest.SecretFile(t, `grants: {team/job: ["s3://b/runs:read"]}`),
	} {
		withSlowBucket(t, func(t *testing.T, b *slowBucket) {
			b.mustRun("-n s3://b/runs put slow weights")
			// The time ends between two attempts. During one, the outcome would be unknown.
			stderr, code := b.run(line + " --timeout 2125ms")
			require.Equal(t, exitUnavailable, code, stderr)
			require.Contains(t, stderr, "kvctl flush s3://b/runs/")

			require.Contains(t, b.mustRun(line), "waiting for uploads")
			require.Equal(t, "weights", string(b.Contents("runs/slow")))
		})
	}
}

func TestCommandsAboveABoundaryChangeNothing(t *testing.T) {
	withSlowBucket(t, func(t *testing.T, b *slowBucket) {
		keys := []string{"p/new/a", "p/new/runs/model", "p/old/a", "p/old/runs/model", "p/old/z"}
		for _, key := range keys {
			b.Put(key, []byte(key))
		}
		b.mustRun("grant team/job s3://b/p/old/runs:read")
		for _, line := range []string{
			"del --prefix s3://b/p/old",
			"mv --prefix s3://b/p/old s3://b/p/other",
			"mv --prefix s3://b/p/old/runs s3://b/p/other",
			"cp --prefix s3://b/p/new s3://b/p/old",
			"mv s3://b/p/old/runs/model s3://b/p/model",
			"-n s3://b/p mv old/runs/model model",
		} {
			stderr, code := b.run(line)
			require.Equal(t, exitDenied, code, "%s: %s", line, stderr)
			require.Contains(t, stderr, "s3://b/p/old/runs/")
			stderr, code = b.run("flush s3://b")
			require.Contains(t, []int{0, exitNotFound}, code, stderr) // The command may have written nothing at all.
			require.Subset(t, b.Keys("p/"), keys, line)
			for _, key := range b.Keys("p/") {
				require.True(t, strings.Contains(key, ".kvd-") || string(b.Contents(key)) == key, "%s wrote %s", line, key)
			}
		}
		b.mustRun("cp --prefix s3://b/p/old s3://b/p/other")
		b.mustRun("del --prefix s3://b/p/old/runs")
	})
}
