package lock

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/sessiontest"
	"github.com/kvd-io/kvd/test/framework/testutil"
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

// A lockShard serves the lock requests of one lease.
type lockShard struct {
	ttl time.Duration

	mu     sync.Mutex
	down   bool
	locked map[string]bool
	// The next update that reaches the key stopAt ends there, with the outcome stopWith.
	stopAt   string
	stopWith kvdv1.LockResponse_Outcome
}

func (s *lockShard) with(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

func (s *lockShard) serve(
	ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	req, ok := request.(*kvdv1.LockRequest)
	if !ok {
		return next(ctx, request)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.down {
		return nil, status.Error(codes.Unavailable, "no leader")
	}
	resp := &kvdv1.LockResponse{
		Outcome: kvdv1.LockResponse_OUTCOME_GRANTED,
		Applied: 1,
		TtlMs:   uint64(s.ttl.Milliseconds()),
	}
	if req.Action != kvdv1.LockRequest_ACTION_UPDATE {
		return resp, nil
	}
	for _, l := range req.Locks {
		if string(l.Key) == s.stopAt {
			s.stopAt = ""
			resp.Outcome = s.stopWith
			break
		}
		s.locked[string(l.Key)] = l.Mode != unlocked
		resp.LocksSet++
	}
	return resp, nil
}

// A release that has failed is repeated until the cluster has made it, even if an update stops before it.
func TestFailedReleasesOutlastAnUpdateThatStops(t *testing.T) {
	for _, outcome := range []kvdv1.LockResponse_Outcome{
		kvdv1.LockResponse_OUTCOME_REFUSED,
		kvdv1.LockResponse_OUTCOME_UNFENCED,
		kvdv1.LockResponse_OUTCOME_SUPERSEDED,
	} {
		testutil.Bubble(t, func(t *testing.T) {
			shard := &lockShard{ttl: time.Minute, locked: map[string]bool{}}
			options := clienttest.Options{Server: []grpc.ServerOption{grpc.UnaryInterceptor(shard.serve)}}
			fake := clienttest.NewCluster(t, options)
			cfg := sessiontest.Config(fake, &clienttest.Net{Cluster: fake, Transport: "fake"})
			table := NewTable(sessiontest.Dial(t, cfg))
			released := []string{"a", "b", "c"}
			for _, key := range append(released, "kept") {
				require.NoError(t, table.Set(t.Context(), []byte(key), exclusive))
			}

			shard.with(func() { shard.down = true })
			for _, key := range released {
				require.Error(t, table.Set(t.Context(), []byte(key), unlocked))
			}
			shard.with(func() {
				shard.down = false
				shard.stopAt = "b"
				shard.stopWith = outcome
			})
			time.Sleep(shard.ttl)
			shard.with(func() {
				require.Equal(t, map[string]bool{"a": false, "b": false, "c": false, "kept": true}, shard.locked, outcome)
			})
		})
	}
}
