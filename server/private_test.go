package server

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
)

// The umask belongs to the process, so this test must not be parallel.
func TestNodeFilesArePrivate(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0))
	virtual(t, func(t *testing.T) {
		data, writes, state := t.TempDir(), t.TempDir(), t.TempDir()
		w := startWritable(t, 1, 0, func(cfg *Config) {
			cfg.FS = nil
			cfg.DataDir = data
			cfg.WriteDirs = []string{writes}
			cfg.Stores = append(cfg.Stores, origin.DirStore(state))
			cfg.State = "file://" + state + "/state/"
		})
		_, err := w.runs.Put(w.ctx, []byte("model"), make([]byte, 2<<20))
		require.NoError(t, err)
		require.NoError(t, w.runs.Flush(w.ctx, nil, nil))
		w.stop()

		for _, dir := range []string{data, writes, state} {
			entries := 0
			require.NoError(t, filepath.Walk(dir, func(name string, info fs.FileInfo, err error) error {
				if err == nil && name != dir {
					entries++
					assert.Zero(t, info.Mode()&0o077, "%s has mode %v", name, info.Mode())
				}
				return err
			}))
			require.NotZero(t, entries, dir)
		}
		info, err := os.Stat(data)
		require.NoError(t, err)
		require.Zero(t, info.Mode()&0o022, "others can replace the node's files")
	})
}
