package datadir

import (
	"os"
	"path/filepath"
	"syscall"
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
		all, err := d.Quarantined()
		require.NoError(t, err)
		require.Len(t, all, moved, "unmarked data stays in place")

		require.NoError(t, d.MarkDamaged(Quarantine{NodeID: uint64(moved)}))
		for _, name := range files[:moved] {
			require.NoError(t, os.Rename(filepath.Join(d.path, name), filepath.Join(d.path, pendingDir, name)))
		}
		require.NoError(t, d.MoveToQuarantine())
		all, err = d.Quarantined()
		require.NoError(t, err)
		q := all[moved]
		require.EqualValues(t, moved, q.NodeID)
		for _, name := range files {
			require.FileExists(t, filepath.Join(q.Path, name))
			require.NoFileExists(t, filepath.Join(d.path, name))
		}
		require.FileExists(t, filepath.Join(d.path, "node.pem"))
	}
}

// A symbolic link to itself causes an error that says nothing about any file.
func TestUnknownErrorIsNoAnswer(t *testing.T) {
	d, err := Open(t.TempDir())
	require.NoError(t, err)
	defer func() { require.NoError(t, d.Close()) }()
	for _, name := range []string{"SYNCED", pendingDir, obsoleteFile, quarantineDir + "/000001/" + quarantineFile} {
		path := filepath.Join(d.path, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		require.NoError(t, os.Symlink(path, path))
	}
	_, identityErr := d.LoadIdentity()
	_, listErr := d.Quarantined()
	for _, err := range []error{identityErr, listErr, d.MoveToQuarantine(), d.DiscardObsolete()} {
		require.ErrorIs(t, err, syscall.ELOOP)
		require.NotErrorIs(t, err, ErrDamaged)
	}
}
