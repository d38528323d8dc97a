package fsutil

import (
	"io"
	"io/fs"
	"os"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

func TestPrivate(t *testing.T) {
	t.Chdir(t.TempDir())
	defer syscall.Umask(syscall.Umask(0))
	closeFile := func(f io.Closer, err error) {
		require.NoError(t, err)
		require.NoError(t, f.Close())
	}
	require.NoError(t, os.WriteFile("replaced", []byte("old"), 0o666))
	require.NoError(t, os.Link("replaced", "link"))

	require.NoError(t, Private.MkdirAll("a/b", 0o755))
	closeFile(Private.Create("created", vfs.WriteCategoryUnspecified))
	closeFile(Private.Create("replaced", vfs.WriteCategoryUnspecified))
	closeFile(Private.OpenReadWrite("opened", vfs.WriteCategoryUnspecified))
	closeFile(Private.OpenReadWrite("link", vfs.WriteCategoryUnspecified))
	closeFile(Private.Lock("locked"))

	for name, want := range map[string]fs.FileMode{
		"a": 0o700, "a/b": 0o700, "created": 0o600, "replaced": 0o600, "opened": 0o600, "locked": 0o600,
	} {
		info, err := os.Stat(name)
		require.NoError(t, err)
		require.Equal(t, want, info.Mode().Perm(), name)
	}
	for name, want := range map[string]string{"replaced": "", "link": "old"} {
		data, err := os.ReadFile(name)
		require.NoError(t, err)
		require.Equal(t, want, string(data), name)
	}
}
