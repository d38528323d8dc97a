package rpcerr

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/engine"
)

type leaderless struct{}

func (leaderless) Status() raft.Status { return raft.Status{} }

func TestConversion(t *testing.T) {
	var g leaderless
	require.NoError(t, FromRaft(nil, 1, g))
	for err, want := range map[error]kvdv1.ErrorDetail_Reason{
		raft.ErrNotLeader: kvdv1.ErrorDetail_REASON_NOT_LEADER, raft.ErrOverloaded: kvdv1.ErrorDetail_REASON_EXHAUSTED,
		fmt.Errorf("%w: %w", raft.ErrOutcomeUnknown, context.Canceled): kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN,
		raft.ErrNotReady:  kvdv1.ErrorDetail_REASON_NOT_READY,
		raft.ErrClosed:    kvdv1.ErrorDetail_REASON_NOT_READY,
		engine.ErrCorrupt: kvdv1.ErrorDetail_REASON_CORRUPT,
	} {
		require.Equal(t, want, ReasonOf(FromRaft(err, 1, g)))
	}
	require.Equal(t, codes.Canceled, status.Code(FromRaft(context.Canceled, 1, g)))
	require.Equal(t, codes.DeadlineExceeded, status.Code(FromRaft(context.DeadlineExceeded, 1, g)))
	require.Equal(t, kvdv1.ErrorDetail_REASON_CORRUPT, ReasonOf(FromEngine(engine.ErrCorrupt)))
	require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_READY, ReasonOf(FromEngine(engine.ErrClosed)))
}

func TestEveryReasonHasACode(t *testing.T) {
	for number, text := range kvdv1.ErrorDetail_Reason_name {
		if number != 0 {
			require.NotEqual(t, codes.OK, Code(kvdv1.ErrorDetail_Reason(number)), text)
		}
	}
}
