package client

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A leader with a full disk is retried for readOnlyTimeout rather than until the deadline.
func TestCallLeaderDiskFull(t *testing.T) {
	st, err := status.New(codes.ResourceExhausted, "disk full").WithDetails(&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_READ_ONLY})
	require.NoError(t, err)
	n := &surveyNode{hanging: &gauge{}, status: &kvdv1.StatusResponse{ClusterId: "c", NodeId: 1}}
	a := surveyNodes(t, time.Second, n)
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	full := func(_ context.Context, r *remote) error { return rpcFailed(r.addr, st.Err()) }
	a.readOnlyTimeout = 50 * time.Millisecond
	var left time.Duration
	a.OnWait(func(w WaitInfo) { left = w.Remaining })
	err = a.callLeader(ctx, "restore", 1, time.Second, full)
	require.ErrorIs(t, err, ErrReadOnly)
	require.ErrorContains(t, err, "disk full")
	require.NotZero(t, left)
	require.LessOrEqual(t, left, a.readOnlyTimeout)

	a.readOnlyTimeout = time.Hour
	tries := 0
	require.NoError(t, a.callLeader(ctx, "restore", 1, time.Second, func(ctx context.Context, r *remote) error {
		if tries++; tries < 3 {
			return full(ctx, r)
		}
		return nil
	}))
}
