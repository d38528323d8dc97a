package mount

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/compat"
)

// An ordinary directory rejects the command just as a mount of kvd 0.2 does.
func TestMountThatCannotWaitIsIncompatible(t *testing.T) {
	dir, err := os.Open(t.TempDir())
	require.NoError(t, err)
	t.Cleanup(func() { _ = dir.Close() })
	require.ErrorIs(t, awaitUploads(t.Context(), int(dir.Fd()), UnmountOptions{Wait: true}), compat.ErrIncompatible)
}
