package piece

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

func TestLeftoversExpire(t *testing.T) {
	parent := t.TempDir()
	old := Dir(parent, "old")
	file := File{ID{Namespace: 1, Copy: 1}, Contents{ChunkSize: 10, Size: 25}}
	unrelated := filepath.Join(Dir(parent, "unrelated"), "notes")
	for _, path := range []string{filepath.Join(old, file.Name()), unrelated} {
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		require.NoError(t, os.WriteFile(path, nil, 0o600))
	}
	start := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	// Each sweep is that of a new process.
	sweep := func(cluster string, after time.Duration) []Leftovers {
		s := Open(Config{Dirs: []string{Dir(parent, cluster)}, FS: vfs.Default, Logger: slog.New(slog.DiscardHandler)})
		defer s.Close()
		require.NoError(t, s.SweepLeftovers(t.Context(), start.Add(after)))
		return s.Drives()[0].Leftovers
	}

	want := []Leftovers{{Dir: old, Bytes: 25, Expires: start.Add(LeftoverLifetime)}}
	require.Equal(t, want, sweep("new", 0))
	require.Equal(t, want, sweep("new", LeftoverLifetime-time.Second))
	require.Empty(t, sweep("old", LeftoverLifetime))
	require.Len(t, sweep("new", LeftoverLifetime), 1, "returning to the old cluster has reset the time")
	require.Empty(t, sweep("new", 2*LeftoverLifetime))
	require.NoDirExists(t, old)
	require.FileExists(t, unrelated)
}
