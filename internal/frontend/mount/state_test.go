package mount

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/compat"
)

// The version that started a mount must be able to continue after another one has refused its state.
func TestUnsupportedStateIsUnchanged(t *testing.T) {
	file, err := NewState()
	require.NoError(t, err)
	t.Cleanup(func() { _ = file.Close() })
	s, err := openState(file)
	require.NoError(t, err)

	for _, format := range []uint32{compat.MountState.Min - 1, compat.MountState.Max + 1} {
		s.format = uint64(format)
		_, err := openState(file)
		require.ErrorIs(t, err, compat.ErrVersion)
		require.EqualValues(t, format, s.format)
		require.EqualValues(t, 1, s.generation)
	}
}
