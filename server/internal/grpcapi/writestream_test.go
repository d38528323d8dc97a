package grpcapi

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// The writes in flight on a stream are bounded and have distinct IDs.
func TestWriteStreamAdmits(t *testing.T) {
	w := &writeStream{}
	w.mu.open = map[uint64]*streamedWrite{}
	register := func(id uint64) (bool, error) { return w.register(&streamedWrite{result: kvdv1.WriteResult{Id: id}}) }
	admit := func(id uint64) bool {
		full, err := register(id)
		require.NoError(t, err)
		return !full
	}
	complete := func(id uint64) {
		w.mu.results = append(w.mu.results, &w.mu.open[id].result)
		results, _ := w.takeResults()
		require.Len(t, results, 1)
	}
	require.True(t, admit(1))
	for _, id := range []uint64{0, 1} {
		_, err := register(id)
		require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, rpcerr.ReasonOf(err))
	}
	for i := range uint64(MaxStreamWrites - 1) {
		require.True(t, admit(i+2))
	}
	require.False(t, admit(1<<40))
	complete(1 << 40)
	complete(1)
	require.True(t, admit(1), "a completed write must free its ID and its slot")
	w.end(nil)
	w.end(io.ErrUnexpectedEOF)
	_, err := register(1 << 40)
	require.ErrorIs(t, err, errStreamEnded)
	for i := range uint64(MaxStreamWrites) {
		complete(i + 1)
	}
	results, err := w.takeResults()
	require.Empty(t, results)
	require.NoError(t, err, "the first call to end must set the status")
}
