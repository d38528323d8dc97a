package datadir

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMoveToQuarantineResumesAfterCrash(t *testing.T) {
	d, err := Open(t.TempDir())
	require.NoError(t, err)
	defer func() { require.NoError(t, d.Close()) }()
	files := []string{IdentityFile, "log", "state"}
	for moved := range len(files) + 1 {
		for _, name := range append([]string{"node.pem"}, files...) {
			require.NoError(t, os.WriteFile(filepath.Join(d.path, name), nil, 0o600))
		}
		require.NoError(t, d.MoveToQuarantine())
		require.Len(t, d.Quarantined(), moved, "unmarked data stays in place")

		require.NoError(t, d.MarkDamaged(Quarantine{NodeID: uint64(moved)}))
		for _, name := range files[:moved] {
			require.NoError(t, os.Rename(filepath.Join(d.path, name), filepath.Join(d.path, pendingDir, name)))
		}
		require.NoError(t, d.MoveToQuarantine())
		q := d.Quarantined()[moved]
		require.EqualValues(t, moved, q.NodeID)
		for _, name := range files {
			require.FileExists(t, filepath.Join(q.Path, name))
			require.NoFileExists(t, filepath.Join(d.path, name))
		}
		require.FileExists(t, filepath.Join(d.path, "node.pem"))
	}
}
