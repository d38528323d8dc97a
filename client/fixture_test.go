package client_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const bucketURL = "s3://bucket/"

// A fixture is a cluster with a bucket, in virtual time.
type fixture struct {
	t       *testing.T
	cluster *servertest.Cluster
	bucket  s3test.Memory
	down    atomic.Bool // whether requests to the bucket fail
}

// withFixture runs test with a cluster of the given size. See servertest.Virtual for what test must not do.
func withFixture(t *testing.T, nodes int, test func(*testing.T, *fixture), change ...func(*server.Config)) {
	servertest.Virtual(t, func(t *testing.T) {
		f := &fixture{t: t}
		bucket := f.bucket.Store("bucket", func(_ context.Context, _ s3test.Request, serve func() error) error {
			time.Sleep(time.Millisecond)
			if f.down.Load() {
				return origin.Answered(origin.ErrUnavailable)
			}
			return serve()
		})
		addBucket := func(cfg *server.Config) { cfg.Stores = []origin.Store{bucket} }
		f.cluster = servertest.Start(t, nodes, 1, append(change, addBucket)...)
		test(t, f)
	})
}

// reach adds to cfg what a client needs to reach the cluster.
func (f *fixture) reach(cfg client.Config) client.Config {
	cfg.Endpoints = f.cluster.Configs[0].Join
	cfg.Dialer = servertest.Dial
	cfg.Transport = "grpc"
	return cfg
}

func (f *fixture) dial(cfg client.Config) *client.Client { return dial(f.t, f.reach(cfg)) }

// dataset returns a client of a directory in the bucket, in which each key is its own value.
func (f *fixture) dataset(keys ...string) *client.Client {
	for _, key := range keys {
		f.bucket.Put("data/"+key, []byte(key))
	}
	return f.dial(client.Config{Namespace: bucketURL + "data"})
}

func dial(t *testing.T, cfg client.Config) *client.Client {
	t.Helper()
	c, err := client.Dial(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c
}

// within returns a context that expires after d.
func within(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

func valueOf(t *testing.T, c *client.Client, key string) string {
	t.Helper()
	item, err := c.Get(t.Context(), []byte(key))
	require.NoError(t, err)
	return string(item.Value)
}

func stat(t *testing.T, c *client.Client, key string, opts ...client.StatOption) client.Info {
	t.Helper()
	info, err := c.Stat(t.Context(), []byte(key), opts...)
	require.NoError(t, err)
	return info
}

func list(t *testing.T, c *client.Client, prefix string, opts ...client.ListOption) (items []client.Item) {
	t.Helper()
	for item, err := range c.List(t.Context(), []byte(prefix), opts...) {
		require.NoError(t, err)
		items = append(items, item)
	}
	return items
}
