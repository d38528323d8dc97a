package dirstore

import (
	"io/fs"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
)

func TestClassifyWriteError(t *testing.T) {
	for name, test := range map[string]struct {
		errno unix.Errno
		want  error
	}{
		"full disk":             {errno: unix.ENOSPC, want: origin.ErrFull},
		"quota":                 {errno: unix.EDQUOT, want: origin.ErrFull},
		"read-only file system": {errno: unix.EROFS, want: origin.ErrDenied},
		"no permission":         {errno: unix.EACCES, want: origin.ErrDenied},
		"other file system":     {errno: unix.EXDEV, want: origin.ErrInvalidKey},
	} {
		t.Run(name, func(t *testing.T) {
			require.ErrorIs(t, classifyWriteError(&fs.PathError{Op: "write", Err: test.errno}), test.want)
			require.ErrorIs(t, classifyWriteError(&os.LinkError{Op: "rename", Err: test.errno}), test.want)
		})
	}
}

// Another host may create the file after the driver has found it absent.
func TestExclusiveRenameKeepsAnExistingFile(t *testing.T) {
	root, err := os.OpenRoot(t.TempDir())
	require.NoError(t, err)
	defer root.Close()
	require.NoError(t, root.WriteFile("temporary", []byte("ours"), 0o600))
	require.NoError(t, root.WriteFile("lease", []byte("theirs"), 0o600))

	require.ErrorIs(t, rename(root, "temporary", origin.Write{Key: "lease", Exclusive: true}), origin.ErrChanged)
	contents, err := root.ReadFile("lease")
	require.NoError(t, err)
	require.Equal(t, "theirs", string(contents))
}
