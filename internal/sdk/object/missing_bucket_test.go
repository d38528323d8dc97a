package object_test

import (
	"context"
	"io"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// A removableDriver answers as S3 does while its bucket is missing.
type removableDriver struct {
	origin.Driver
	missing *atomic.Bool
}

func (d removableDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	if d.missing.Load() {
		return origin.Object{}, origin.ErrNotFound
	}
	return d.Driver.Stat(ctx, key)
}

func (d removableDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	if d.missing.Load() {
		return origin.Object{}, nil, origin.ErrMisconfigured
	}
	return d.Driver.Read(ctx, r)
}

func TestMissingBucketIsNotADeletedObject(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		bucket := &s3test.Memory{}
		bucket.Put("sample", []byte("cat"))
		store := bucket.Store("lab", func(_ context.Context, _ s3test.Request, serve func() error) error {
			time.Sleep(time.Millisecond)
			return serve()
		})
		var missing atomic.Bool
		open := store.Open
		store.Open = func(path string) (origin.Driver, error) {
			driver, err := open(path)
			return removableDriver{Driver: driver, missing: &missing}, err
		}
		cfg := servertest.StartWithStore(t, 1, store)
		cfg.Namespace = store.URL
		c, err := core.Dial(t.Context(), cfg)
		require.NoError(t, err)
		defer c.Close()
		get := func() error {
			c.Reopen()
			_, err := c.Get(t.Context(), []byte("sample"))
			return err
		}
		require.NoError(t, get())

		missing.Store(true)
		require.ErrorIs(t, get(), kvd.ErrOrigin)

		missing.Store(false)
		bucket.Delete("sample")
		require.ErrorIs(t, get(), kvd.ErrNotFound)
	})
}
