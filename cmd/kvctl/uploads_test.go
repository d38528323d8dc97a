package main

import (
	"context"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// An uploadBucket is s3://b. It delays each request, and refuses to store run/refused.
type uploadBucket struct {
	s3test.Memory
	stuck atomic.Bool // whether the uploads of run/stuck fail for now
}

func withUploadBucket(t *testing.T, f func(*testing.T, shell, *uploadBucket)) {
	servertest.Virtual(t, func(t *testing.T) {
		b := &uploadBucket{}
		store := b.Store("b", func(_ context.Context, r s3test.Request, serve func() error) error {
			time.Sleep(100 * time.Millisecond)
			switch {
			case r.Size > 0 && r.Key == "run/refused":
				return origin.Answered(origin.ErrDenied)
			case r.Size > 0 && r.Key == "run/stuck" && b.stuck.Load():
				return origin.Answered(origin.ErrUnavailable)
			}
			return serve()
		})
		c := servertest.Start(t, 1, 1, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, store) })
		f(t, shell{t: t, endpoint: c.Configs[0].Join[0]}, b)
	})
}

func TestCommandsInADirectoryWaitForTheirUploads(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "loaded"), []byte("v"), 0o600))
	withUploadBucket(t, func(t *testing.T, sh shell, b *uploadBucket) {
		for _, step := range []struct{ args, added, removed string }{
			{args: "put d/a v", added: "d/a"},
			{args: "cp d/a b", added: "b"},
			{args: "mv b c", added: "c", removed: "b"},
			{args: "del c", removed: "c"},
			{args: "mv --prefix d/ e/", added: "e/a", removed: "d/a"},
			{args: "del --prefix e/", removed: "e/a"},
			{args: "load " + dir, added: "loaded"},
		} {
			sh.run("-n s3://b/run " + step.args)
			if step.added != "" {
				require.Equal(t, "v", string(b.Contents("run/"+step.added)), step.args)
			}
			if step.removed != "" {
				require.Empty(t, b.Contents("run/"+step.removed), step.args)
			}
		}

		b.stuck.Store(true)
		err := sh.try("-n s3://b/run put stuck v").err
		require.Equal(t, exitUnknown, exitCode(err))
		require.ErrorContains(t, err, "the cluster keeps uploading")
		b.stuck.Store(false)
		sh.run("flush s3://b/run")
		require.Equal(t, exitDenied, exitCode(sh.try("-n s3://b/run put refused v").err))
	})
}

func TestCommandsCanLeaveTheirUploadsToTheCluster(t *testing.T) {
	t.Setenv(core.WaitForUploadsVariable, "0")
	withUploadBucket(t, func(t *testing.T, sh shell, b *uploadBucket) {
		b.stuck.Store(true)
		sh.run("-n s3://b/run put stuck v")
		require.Empty(t, b.Contents("run/stuck"))
		b.stuck.Store(false)
	})
}

func TestCopyOmitsNoNameUnlessTold(t *testing.T) {
	withUploadBucket(t, func(t *testing.T, sh shell, b *uploadBucket) {
		b.Put("run/a/model", []byte("v"))
		b.Put("run/a/x//y", []byte("v"))
		require.ErrorContains(t, sh.try("-n s3://b/run cp --prefix a/ b/").err, "--skip-invalid")
		require.Empty(t, b.Contents("run/b/model"))
		sh.run("-n s3://b/run cp --prefix a/ b/ --skip-invalid")
		require.Equal(t, "v", string(b.Contents("run/b/model")))
	})
}
