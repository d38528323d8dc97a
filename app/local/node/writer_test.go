package node

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

func TestWriterFailsIfItsUploadsAreDeleted(t *testing.T) {
	t.Setenv(local.DirVariable, t.TempDir())
	t.Setenv("XDG_DATA_HOME", t.TempDir())
	w, err := StartWriter(t.Context(), WriterConfig{URL: "file://" + t.TempDir(), WriteBack: true, Mount: "/mnt"})
	require.NoError(t, err)
	defer func() { _ = w.Close() }()
	require.NoError(t, os.Rename(w.Path(), t.TempDir()+"/gone")) // unlike a removal, this cannot race with the node
	select {
	case err := <-w.Failed():
		require.ErrorContains(t, err, "has been deleted")
	case <-time.After(time.Minute):
		t.Fatal("the writer goes on")
	}
	uploads, found := local.UploadsOfMount("/mnt", func(string) bool { return true })
	require.True(t, found)
	require.False(t, uploads.Running(), "a flush or an unmount would succeed")
	require.Contains(t, uploads.Warning(), "were deleted")
}

// Readers refuse the files of any write-back writer that has a record, even if that writer never starts.
func TestRefusedWriterHasNoRecord(t *testing.T) {
	testutil.Slow(t)
	t.Setenv(local.DirVariable, t.TempDir())
	t.Setenv("XDG_DATA_HOME", t.TempDir())
	url := "file://" + t.TempDir()
	running, err := StartWriter(t.Context(), WriterConfig{URL: url + "/checkpoints"})
	require.NoError(t, err)
	defer func() { _ = running.Close() }()

	refused := make(chan error, 1)
	go func() {
		_, err := StartWriter(t.Context(), WriterConfig{URL: url, WriteBack: true})
		refused <- err
	}()
	for {
		select {
		case err := <-refused:
			require.ErrorIs(t, err, local.ErrLocked)
			return
		case <-time.After(overlapInterval):
			require.Empty(t, local.AllUploads())
		}
	}
}
