package fsutil

import (
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/memfs"
)

// TestWriteFile fails each file operation in turn and then simulates a crash.
func TestWriteFile(t *testing.T) {
	for failAt := 1; ; failAt++ {
		mem := memfs.New()
		require.NoError(t, WriteFile(mem, "/file", []byte("old")))
		ops := 0
		faulty := errorfs.Wrap(mem, errorfs.InjectorFunc(func(errorfs.Op) error {
			if ops++; ops == failAt {
				return errorfs.ErrInjected
			}
			return nil
		}))
		writeErr := WriteFile(faulty, "/file", []byte("new"))

		names, err := mem.List("/")
		require.NoError(t, err)
		require.Equal(t, []string{"file"}, names)
		got, err := ReadFile(mem.CrashClone(vfs.CrashCloneCfg{}), "/file")
		require.NoError(t, err)
		if ops < failAt {
			require.NoError(t, writeErr)
			require.Equal(t, "new", string(got))
			return
		}
		require.ErrorIs(t, writeErr, errorfs.ErrInjected)
		require.Equal(t, "old", string(got))
	}
}
