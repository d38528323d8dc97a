package grpcapi

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// The writes in flight on a stream are bounded and have distinct IDs.
func TestWriteStreamAdmits(t *testing.T) {
	w := &writeStream{ending: make(chan struct{}), drained: make(chan struct{})}
	w.mu.open = map[uint64]struct{}{}
	admit := func(id uint64) bool {
		ok, err := w.admit(id)
		require.NoError(t, err)
		return ok
	}
	require.True(t, admit(1))
	for _, id := range []uint64{0, 1} {
		_, err := w.admit(id)
		require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, rpcerr.ReasonOf(err))
	}
	for i := range uint64(MaxStreamWrites - 1) {
		require.True(t, admit(i+2))
	}
	require.False(t, admit(1<<40))
	w.complete(1)
	require.True(t, admit(1), "a completed write must free its ID and its slot")
	w.end(nil)
	w.end(io.ErrUnexpectedEOF)
	_, err := w.admit(1 << 40)
	require.ErrorIs(t, err, errStreamEnded)
	for i := range uint64(MaxStreamWrites) {
		select {
		case <-w.drained:
			t.Fatal("stream drained with writes in flight")
		default:
		}
		w.complete(i + 1)
	}
	<-w.drained
	require.NoError(t, w.mu.err, "the first call to end must set the status")
}
