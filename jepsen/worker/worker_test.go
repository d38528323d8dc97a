package worker

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/jepsen/history"
)

func TestValues(t *testing.T) {
	for _, size := range []int{0, MinSize, MinSize + 1, 100, 4096, 70000} {
		v := Value(7, size)
		require.Len(t, v, max(size, MinSize))
		id, bad := Identify(v)
		require.Equal(t, uint64(7), id)
		require.Empty(t, bad)
	}
	_, bad := Identify(nil)
	require.NotEmpty(t, bad)
}

func TestTornValues(t *testing.T) {
	a, b := Value(7, 512), Value(8, 512)
	for cut := 1; cut < len(a); cut++ {
		torn := append(bytes.Clone(a[:cut]), b[cut:]...)
		if bytes.Equal(torn, a) || bytes.Equal(torn, b) {
			continue // indistinguishable from an intact value
		}
		_, bad := Identify(torn)
		require.NotEmpty(t, bad, "cut at %d", cut)
	}
	_, bad := Identify(a[:500])
	require.Contains(t, bad, "want 512")
}

func TestClassify(t *testing.T) {
	for _, c := range []struct {
		err         error
		write, read history.Outcome
	}{
		{err: nil, write: history.OK, read: history.OK},
		{err: fmt.Errorf("x: %w", kvd.ErrNotFound), write: history.Absent, read: history.Absent},
		{err: &kvd.ConflictError{Current: 4}, write: history.Conflict, read: history.Fail},
		{err: kvd.ErrUnavailable, write: history.Fail, read: history.Fail},
		{err: kvd.ErrExhausted, write: history.Fail, read: history.Fail},
		{err: kvd.ErrReadOnly, write: history.Fail, read: history.Fail},
		{err: kvd.ErrOutcomeUnknown, write: history.Unknown, read: history.Fail},
		{
			err:   fmt.Errorf("%w: %w", kvd.ErrOutcomeUnknown, kvd.ErrUnavailable),
			write: history.Unknown,
			read:  history.Fail,
		},
		{err: context.DeadlineExceeded, write: history.Unknown, read: history.Fail},
		{err: kvd.ErrClosed, write: history.Unknown, read: history.Fail},
		{err: kvd.ErrCorrupt, write: history.Unknown, read: history.Fail},
		{err: errors.New("anything else"), write: history.Unknown, read: history.Fail},
	} {
		require.Equal(t, c.write, Classify(history.Put, c.err), "%v", c.err)
		require.Equal(t, c.read, Classify(history.Get, c.err), "%v", c.err)
	}
}

func TestNowIsMonotonic(t *testing.T) {
	before := Now()
	require.GreaterOrEqual(t, Now(), before)
}
