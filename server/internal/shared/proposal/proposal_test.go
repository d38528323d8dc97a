package proposal

import (
	"context"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// groupFunc is a Group that calls itself for each proposal.
type groupFunc func() error

func (f groupFunc) Propose(context.Context, ...[]byte) (any, uint64, error) { return nil, 0, f() }
func (groupFunc) Status() raft.Status                                       { return raft.Status{} }

// Shutdown waits for a proposal in flight, whatever its outcome, and admits no further proposals.
func TestShutdownDuringProposal(t *testing.T) {
	for outcome, want := range map[error]kvdv1.ErrorDetail_Reason{
		nil:                    kvdv1.ErrorDetail_REASON_UNSPECIFIED,
		raft.ErrNotLeader:      kvdv1.ErrorDetail_REASON_NOT_LEADER,
		raft.ErrOutcomeUnknown: kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN,
	} {
		life, cmd := lifecycle.New(slog.New(slog.DiscardHandler)), &kvdv1.Command{}
		g := groupFunc(func() error {
			require.False(t, life.Proposals.Closed(), "proposed during shutdown")
			life.Proposals.Close()
			require.Equal(t, 1, life.Proposals.InFlight())
			return outcome
		})
		_, _, err := Submit(t.Context(), life, 1, g, cmd)
		require.Equal(t, outcome == nil, err == nil)
		require.Equal(t, want, rpcerr.ReasonOf(err))

		_, _, err = Submit(t.Context(), life, 1, g, cmd)
		require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_READY, rpcerr.ReasonOf(err))
		_, err = Add(&raft.Batch{}, life, 1, nil, cmd, nil)
		require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_READY, rpcerr.ReasonOf(err))
		require.Zero(t, life.Proposals.InFlight())
	}
}
