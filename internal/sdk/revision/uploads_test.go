package revision_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// interceptQueues returns a Config.Connect under which each request to an upload queue first calls
// before, and fails if that does.
func interceptQueues(before func(context.Context) error) func(string) (grpc.ClientConnInterface, error) {
	intercept := func(
		ctx context.Context, method string, req, resp any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
		opts ...grpc.CallOption,
	) error {
		if method == kvdv1.WriteBack_GetBacklog_FullMethodName {
			if err := before(ctx); err != nil {
				return err
			}
		}
		return invoke(ctx, method, req, resp, cc, opts...)
	}
	return func(addr string) (grpc.ClientConnInterface, error) {
		return grpc.NewClient("passthrough:///"+addr,
			grpc.WithContextDialer(servertest.Dial),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithPerRPCCredentials(compat.Header{}),
			grpc.WithUnaryInterceptor(intercept))
	}
}

// startWithHeldUpload returns a cluster, and the URL of a bucket that has the object "old". The
// upload of an object named "new" fails until mayUpload is set.
func startWithHeldUpload(t *testing.T, mayUpload *atomic.Bool) (*servertest.CacheFixture, string) {
	bucket := &s3test.Memory{}
	bucket.Put("old", []byte("value"))
	store := bucket.Store("runs", func(_ context.Context, r s3test.Request, serve func() error) error {
		if r.Size > 0 && strings.HasSuffix(r.Key, "new") && !mayUpload.Load() {
			return origin.Answered(origin.ErrUnavailable)
		}
		return serve()
	})
	c := servertest.StartCache(t, 1, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, store) })
	return c, store.URL
}

// A stored revision still equals the bucket, but lacks an acknowledged write.
func TestRevisionWaitsForASlowUploadQueue(t *testing.T) {
	const queueDelay = 8 * time.Second // longer than a client waits for a quorum
	servertest.Virtual(t, func(t *testing.T) {
		var mayUpload atomic.Bool
		c, url := startWithHeldUpload(t, &mayUpload)
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "runs", Origin: url, Writable: true})
		require.NoError(t, err)
		writer := c.Dial("runs")
		servertest.RequireNames(t, servertest.MustAt(t, writer, ""), "", "old")
		_, err = writer.Put(c.Ctx, []byte("new"), []byte("value"))
		require.NoError(t, err)

		time.AfterFunc(2*queueDelay, func() { mayUpload.Store(true) })
		answerAt := time.Now().Add(queueDelay)
		c.ClientConfig.Connect = interceptQueues(func(ctx context.Context) error {
			syncutil.Sleep(ctx, time.Until(answerAt))
			return nil
		})
		c.ClientConfig.CallTimeout = time.Minute
		servertest.RequireNames(t, servertest.MustAt(t, c.Dial("runs"), ""), "", "new old")
	})
}

// The bucket lacks an acknowledged write of another namespace, and only its queue could say so.
func TestFailedUploadQueueDoesNotMakeAFileAbsent(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		var mayUpload atomic.Bool
		defer mayUpload.Store(true)
		c, url := startWithHeldUpload(t, &mayUpload)
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "job", Origin: url + "job/", Writable: true})
		require.NoError(t, err)
		_, err = c.Dial("job").Put(c.Ctx, []byte("new"), []byte("value"))
		require.NoError(t, err)

		c.ClientConfig.Connect = interceptQueues(func(context.Context) error {
			return status.Error(codes.PermissionDenied, "injected")
		})
		above := c.Dial(url)
		_, err = above.Stat(c.Ctx, []byte("old"))
		require.NoError(t, err)
		_, err = above.Stat(c.Ctx, []byte("job/new"))
		require.Error(t, err)
		require.NotErrorIs(t, err, kvd.ErrNotFound)
	})
}
