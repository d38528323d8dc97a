package clustertest

import (
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// RequireReason requires a status error with a reason, or no error if the reason is zero.
func RequireReason(t testing.TB, want kvdv1.ErrorDetail_Reason, err error) {
	t.Helper()
	if want == kvdv1.ErrorDetail_REASON_UNSPECIFIED {
		require.NoError(t, err)
	}
	require.Equal(t, want.String(), rpcerr.ReasonOf(err).String(), "error: %v", err)
}

// RunCases runs each case as a subtest in a bubble of its own.
func RunCases[Case any](t *testing.T, cases map[string]Case, run func(*testing.T, Case)) {
	for _, name := range slices.Sorted(maps.Keys(cases)) {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) { run(t, cases[name]) })
		})
	}
}
