package dirstore

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

type pendingDeletes []string

func (p pendingDeletes) Deletes(key string) bool { return slices.Contains(p, key) }

func (p pendingDeletes) HasChangesUnder(dir string) bool {
	return slices.ContainsFunc(p, func(key string) bool { return strings.HasPrefix(key, dir) })
}

func TestPathConflicts(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"tree/sub", "tree/empty"} {
		require.NoError(t, os.MkdirAll(filepath.Join(dir, name), 0o700))
	}
	for _, name := range []string{"file", "tree/sub/file"} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), nil, 0o600))
	}
	require.NoError(t, os.Symlink("tree", filepath.Join(dir, "link")))
	require.NoError(t, os.Symlink("file", filepath.Join(dir, "alias")))
	o := open(t, New(dir), "")
	for _, c := range []struct {
		key      string
		deletes  pendingDeletes
		conflict bool
	}{
		{key: "file"},
		{key: "new/x"},
		{key: "tree/"},
		{key: "link/x"},
		{key: "file/", conflict: true},
		{key: "file/x/y", conflict: true},
		{key: "alias/x", conflict: true},
		{key: "link/sub/file/x", conflict: true},
		{key: "file/x", deletes: pendingDeletes{"file"}},
		{key: "tree", conflict: true},
		{key: "tree/empty", conflict: true},
		{key: "tree", deletes: pendingDeletes{"tree/sub/file"}, conflict: true},
		{key: "tree", deletes: pendingDeletes{"tree/empty/", "tree/sub/"}, conflict: true},
		{key: "tree", deletes: pendingDeletes{"tree/empty/", "tree/sub/file"}},
	} {
		require.Equal(t, c.conflict, o.HasPathConflict(t.Context(), c.key, c.deletes), "%+v", c)
	}
}
