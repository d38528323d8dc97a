package server_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
)

// The umask belongs to the process, so this test must not be parallel.
func TestNodeFilesArePrivate(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0))
	servertest.Virtual(t, func(t *testing.T) {
		data, writes, state := t.TempDir(), t.TempDir(), t.TempDir()
		w := servertest.StartWritableWithConfig(t, 1, 0, func(cfg *server.Config) {
			cfg.FS = nil
			cfg.DataDir = data
			cfg.WriteDirs = []string{writes}
			cfg.Stores = append(cfg.Stores, dirstore.New(state))
			cfg.State = "file://" + state + "/state/"
		})
		_, err := w.Runs.Put(w.Ctx, []byte("model"), make([]byte, 2<<20))
		require.NoError(t, err)
		require.NoError(t, w.Runs.Flush(w.Ctx, nil, nil))
		w.Stop()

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
