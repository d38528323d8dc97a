package main

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheckFileRejectsWhatARenameWouldDestroy(t *testing.T) {
	require.ErrorContains(t, checkFile(os.DevNull), "not a regular file")
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, checkFile(file))
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	require.NoError(t, os.Symlink(file, file+".link"))
	require.ErrorContains(t, checkFile(file+".link"), "not a regular file")
}

func requireMode(t *testing.T, want fs.FileMode, path string) {
	t.Helper()
	info, err := os.Stat(path)
	require.NoError(t, err)
	require.Equal(t, want, info.Mode(), path)
}

func TestLocalFilesHaveThePermissionsOfAWriteInPlace(t *testing.T) {
	t.Chdir(t.TempDir())
	defer syscall.Umask(syscall.Umask(0o027))
	withShell(t, func(t *testing.T, sh shell) {
		sh.run("cert node host")
		for file, line := range map[string]string{
			"got":               "get s3://b/data/a --file got",
			"dumped/a":          "dump s3://b/data dumped",
			"data.rev":          "revisions s3://b/data --save data.rev",
			"certs/node/ca.crt": "cert node --renew",
		} {
			sh.run(line)
			requireMode(t, 0o640, file)
			for _, mode := range []fs.FileMode{0o600, 0o755} {
				require.NoError(t, os.Chmod(file, mode))
				sh.run(line)
				requireMode(t, mode, file)
			}
		}
	})
}

func TestReplacementIsPrivateWhileItIsWritten(t *testing.T) {
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	require.NoError(t, writeFile(file, func(f *os.File) error {
		requireMode(t, 0o600, f.Name())
		return nil
	}))
}
