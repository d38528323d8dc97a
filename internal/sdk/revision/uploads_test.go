package revision_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// delayQueues returns a Config.Connect under which no upload queue answers before the given time.
func delayQueues(until time.Time) func(string) (grpc.ClientConnInterface, error) {
	delay := func(
		ctx context.Context, method string, req, resp any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
		opts ...grpc.CallOption,
	) error {
		if method == kvdv1.WriteBack_GetBacklog_FullMethodName {
			syncutil.Sleep(ctx, time.Until(until))
		}
		return invoke(ctx, method, req, resp, cc, opts...)
	}
	return func(addr string) (grpc.ClientConnInterface, error) {
		return grpc.NewClient("passthrough:///"+addr,
			grpc.WithContextDialer(servertest.Dial),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithPerRPCCredentials(compat.Header{}),
			grpc.WithUnaryInterceptor(delay))
	}
}

// A stored revision still equals the bucket, but lacks an acknowledged write.
func TestRevisionWaitsForASlowUploadQueue(t *testing.T) {
	const queueDelay = 8 * time.Second // longer than a client waits for a quorum
	servertest.Virtual(t, func(t *testing.T) {
		var mayUpload atomic.Bool
		bucket := &s3test.Memory{}
		bucket.Put("old", []byte("value"))
		store := bucket.Store("runs", func(_ context.Context, r s3test.Request, serve func() error) error {
			if r.Size > 0 && strings.HasSuffix(r.Key, "new") && !mayUpload.Load() {
				return origin.Answered(origin.ErrUnavailable)
			}
			return serve()
		})
		c := servertest.StartCache(t, 1, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, store) })
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "runs", Origin: store.URL, Writable: true})
		require.NoError(t, err)
		writer := c.Dial("runs")
		servertest.RequireNames(t, servertest.MustAt(t, writer, ""), "", "old")
		_, err = writer.Put(c.Ctx, []byte("new"), []byte("value"))
		require.NoError(t, err)

		time.AfterFunc(2*queueDelay, func() { mayUpload.Store(true) })
		c.ClientConfig.Connect = delayQueues(time.Now().Add(queueDelay))
		c.ClientConfig.CallTimeout = time.Minute
		servertest.RequireNames(t, servertest.MustAt(t, c.Dial("runs"), ""), "", "new old")
	})
}
