package integrity

import (
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// A misdirected or malformed request must not halt a replica, now or after a restart.
func TestHaltWithoutEffect(t *testing.T) {
	f := newFixture(t, vfs.NewMem(), voters(1, 2, 3))
	for req, want := range map[*kvdv1.HaltRequest]kvdv1.ErrorDetail_Reason{
		{ClusterId: "other", NodeId: 1, Shard: 1, Reason: "r"}: kvdv1.ErrorDetail_REASON_WRONG_CLUSTER,
		{ClusterId: "c", NodeId: 2, Shard: 1, Reason: "r"}:     kvdv1.ErrorDetail_REASON_WRONG_CLUSTER,
		{ClusterId: "c", NodeId: 1, Shard: 1}:                  kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT,
		{ClusterId: "c", NodeId: 1, Shard: 2, Reason: "r"}:     kvdv1.ErrorDetail_REASON_UNSPECIFIED,
	} {
		_, err := f.Halt(t.Context(), req)
		require.Equal(t, want, rpcerr.ReasonOf(err), "%v", req)
		require.NoError(t, f.shard.Raft.Status().Halted, "%v", req)
		require.Empty(t, f.diverged, "%v", req)
	}
}
