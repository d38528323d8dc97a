package revisionfile

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRenameNoReplace(t *testing.T) {
	for _, rename := range []func(oldPath, newPath string) error{renameNoReplace, renameByLink} {
		t.Chdir(t.TempDir())
		require.NoError(t, os.WriteFile("first", []byte("1"), 0o600))
		require.NoError(t, os.WriteFile("second", []byte("2"), 0o600))
		require.NoError(t, rename("first", "target"))
		require.NoFileExists(t, "first")
		require.ErrorIs(t, rename("second", "target"), os.ErrExist)
		data, err := os.ReadFile("target")
		require.NoError(t, err)
		require.Equal(t, "1", string(data))
	}
}
