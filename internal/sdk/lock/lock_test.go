package lock

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/sessiontest"
	"github.com/kvd-io/kvd/test/testutil"
)

func TestLeaseIsRenewedWhileAFenceWaits(t *testing.T) {
	const ttl, fence = 6 * time.Second, 7
	testutil.Bubble(t, func(t *testing.T) {
		recovered := make(chan struct{})
		var renewals atomic.Int64
		serve := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			req, ok := request.(*kvdv1.LockRequest)
			if !ok {
				return next(ctx, request)
			}
			resp := &kvdv1.LockResponse{
				Outcome:  kvdv1.LockResponse_OUTCOME_GRANTED,
				Applied:  1,
				LocksSet: uint32(len(req.Locks)),
				TtlMs:    uint64(ttl.Milliseconds()),
			}
			switch {
			case req.Action == kvdv1.LockRequest_ACTION_FENCE:
				select {
				case <-recovered:
				case <-ctx.Done():
					return nil, ctx.Err()
				}
			case req.Action != kvdv1.LockRequest_ACTION_UPDATE:
			case len(req.Locks) == 0:
				renewals.Add(1)
			case string(req.Locks[0].Key) == "revoked" && req.Fence < fence:
				resp.Outcome = kvdv1.LockResponse_OUTCOME_UNFENCED
				resp.Fence = fence
				resp.LocksSet = 0
			}
			return resp, nil
		}
		options := clienttest.Options{Shards: 2, Server: []grpc.ServerOption{grpc.UnaryInterceptor(serve)}}
		fake := clienttest.NewCluster(t, options)
		cfg := sessiontest.Config(fake, &clienttest.Net{Cluster: fake, Transport: "fake"})
		cfg.CallTimeout = time.Hour
		table := NewTable(sessiontest.Dial(t, cfg))
		const exclusive = kvdv1.LockMode_LOCK_MODE_EXCLUSIVE
		require.NoError(t, table.Set(t.Context(), []byte("held"), exclusive))

		result := make(chan error, 1)
		go func() { result <- table.Set(t.Context(), []byte("revoked"), exclusive) }()
		for range 3 {
			time.Sleep(ttl)
			require.NotZero(t, renewals.Swap(0))
		}
		require.Empty(t, result)
		close(recovered)
		require.NoError(t, <-result)
	})
}
