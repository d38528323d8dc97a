package admin

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/leader"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A node that is waiting for a leader is distinguished from one that is hung.
func TestNoLeaderDiagnosis(t *testing.T) {
	for name, x := range map[string]struct {
		shards []*kvdv1.ShardReplica
		hangs  bool
		want   string // substring of the diagnosis; empty for a hung node
	}{
		"no leader": {
			shards: []*kvdv1.ShardReplica{{Shard: 0}, {Shard: 1, LeaderNode: 1}},
			hangs:  false,
			want:   "no known leader",
		},
		"remote leader": {shards: []*kvdv1.ShardReplica{{Shard: 0, LeaderNode: 7}}, hangs: false, want: "node 7"},
		"local leader": {
			shards: []*kvdv1.ShardReplica{{Shard: 0, LeaderNode: 1}},
			hangs:  false,
			want:   "on the leader",
		},
		"leader not reported": {shards: nil, hangs: false, want: "waiting for the leader"},
		"hung node":           {shards: nil, hangs: true, want: ""},
	} {
		runVirtual(t, name, func(t *testing.T) {
			n := &fakeNode{
				hangMembers: true,
				hangStatus:  x.hangs,
				hanging:     &gauge{},
				status:      &kvdv1.StatusResponse{ClusterId: "c", NodeId: 1, Shards: x.shards},
			}
			a := startNodes(t, 2*time.Second, n)
			if x.want == "" {
				_, err := a.Members(ctxFor(t, 4*time.Second))
				require.ErrorIs(t, err, kvd.ErrUnavailable)
				require.NotErrorIs(t, err, kvd.ErrNoLeader)
				return
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
			defer cancel()
			var info WaitInfo
			a.OnWait(func(w WaitInfo) { info = w; cancel() })
			_, err := a.Members(ctx)
			require.ErrorIs(t, err, context.Canceled)
			require.Equal(t, "list members", info.Op)
			require.Positive(t, info.Elapsed)
			require.Positive(t, info.Remaining)
			require.ErrorIs(t, info.Err, kvd.ErrNoLeader)
			require.ErrorIs(t, info.Err, kvd.ErrUnavailable)
			require.ErrorContains(t, info.Err, x.want)
		})
	}
}

// When retries run out, the returned error lists ErrNoLeader first, even if a hung node was tried
// earlier or the last attempt was cut short.
func TestNoLeaderFinalError(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		missing := &conn.Error{Class: kvd.ErrNoLeader, Message: "no leader"}
		silent := &conn.Error{Class: kvd.ErrUnavailable, Message: "timeout"}
		err := retriesExhausted(context.Background(),
			sortFailures([]string{"a", "b", "c"}, map[string]error{"a": silent, "b": missing}))
		require.ErrorIs(t, err, kvd.ErrNoLeader)
		require.EqualError(t, err, "no leader; timeout")
		err = retriesExhausted(context.Background(), sortFailures([]string{"a", "b"}, map[string]error{"a": silent}))
		require.NotErrorIs(t, err, kvd.ErrNoLeader)
		denied := &conn.Error{Class: kvd.ErrDenied, Message: "node at c: denied"}
		err = retriesExhausted(context.Background(), []error{missing, denied})
		require.False(t, errors.Is(err, kvd.ErrNoLeader), "kvd.ErrDenied takes precedence")
		require.ErrorIs(t, err, kvd.ErrDenied)

		n := &fakeNode{
			status:      &kvdv1.StatusResponse{ClusterId: "c", NodeId: 1, Shards: []*kvdv1.ShardReplica{{Shard: 0}}},
			hangMembers: true,
		}
		a := startNodes(t, 2*time.Second, n)
		_, err = a.Members(ctxFor(t, 5*time.Second)) // expires during the third attempt
		require.ErrorIs(t, err, kvd.ErrNoLeader)
		require.ErrorContains(t, err, a.cfg.Endpoints[0])
	})
}

// If the leader's disk is full, callLeader stops retrying after HandoverTimeout, before ctx
// expires.
func TestCallLeaderDiskFull(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		st, err := status.New(codes.ResourceExhausted, "disk full").WithDetails(&kvdv1.ErrorDetail{
			Reason: kvdv1.ErrorDetail_REASON_READ_ONLY, RetryAfterMs: 1000,
		})
		require.NoError(t, err)
		n := &fakeNode{hanging: &gauge{}, status: &kvdv1.StatusResponse{ClusterId: "c", NodeId: 1}}
		a := startNodes(t, time.Second, n)
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		full := func(_ context.Context, r *conn.Remote) error { return conn.FromRPC(r.Addr, st.Err()) }
		var left time.Duration
		a.OnWait(func(w WaitInfo) { left = w.Remaining })
		err = a.callLeader(ctx, "restore", 1, time.Second, full)
		require.ErrorIs(t, err, kvd.ErrReadOnly)
		require.ErrorContains(t, err, "disk full")
		require.NotZero(t, left)
		require.LessOrEqual(t, left, leader.HandoverTimeout)

		tries := 0
		require.NoError(t, a.callLeader(ctx, "restore", 1, time.Second, func(ctx context.Context, r *conn.Remote) error {
			if tries++; tries < 3 {
				return full(ctx, r)
			}
			return nil
		}))
	})
}

// A node enforces the caller's deadline too, so its answer can arrive just as that expires.
func TestUnknownOutcomeAtTheDeadline(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		n := &fakeNode{hanging: &gauge{}, status: &kvdv1.StatusResponse{ClusterId: "c", NodeId: 1}}
		a := startNodes(t, time.Minute, n)
		err := a.callMeta(ctxFor(t, time.Second), "drop namespace", func(ctx context.Context, r *conn.Remote) error {
			<-ctx.Done()
			return conn.FromDetail(r.Addr, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN}, "")
		})
		require.ErrorIs(t, err, kvd.ErrOutcomeUnknown)
		require.False(t, conn.Retryable(err))
	})
}
