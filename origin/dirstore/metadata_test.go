package dirstore

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestDirectoryKeepsMetadataAsLongAsTheContents(t *testing.T) {
	dir := t.TempDir()
	if err := unix.Setxattr(dir, "user.test", []byte("1"), 0); err != nil {
		t.Skipf("the temporary directory has no extended attributes: %v", err)
	}
	store := New(dir)
	o, err := origin.OpenWritable([]origin.Store{store}, store.URL, origin.NewMemory(0))
	require.NoError(t, err)
	defer o.Close()
	ctx := t.Context()
	require.NoError(t, o.CheckWritable(ctx))
	requireMetadata := func(want map[string]string) {
		t.Helper()
		described, err := o.Stat(ctx, "key")
		require.NoError(t, err)
		read, body, err := driverOf(t, store, "").Read(ctx, origin.Range{Key: "key", Length: 1})
		require.NoError(t, err)
		require.NoError(t, body.Close())
		require.Equal(t, described.Attributes, read.Attributes)
		got, err := layout.DecodeAttributes([]byte(described.Attributes))
		require.NoError(t, err)
		require.Equal(t, want, got.Metadata)
	}

	_, err = o.Put(ctx, origin.Write{Key: "key", ID: "id", Metadata: map[string]string{"Hash": "1"}}, []byte("ours"))
	require.NoError(t, err)
	requireMetadata(map[string]string{"hash": "1"})

	// The extended attribute survives a write in place.
	require.NoError(t, os.WriteFile(filepath.Join(dir, "key"), []byte("theirs"), 0o600))
	requireMetadata(nil)
}
