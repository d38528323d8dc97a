package checkpoint_test

import (
	"fmt"
	"io"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
)

func TestSavesGetTheRoomOfDeletedValuesThatNobodyReads(t *testing.T) {
	// The values of one grace period would fill the drives one and a half times.
	const valueBytes, driveBytes, saves = 3 << 20, 30 << 20, 15
	withPlaced(t, 2, func(t *testing.T, w placedFixture) {
		w.Refusal.Store(nil)
		w.Ctx = t.Context()     // The test outlasts the usual timeout.
		time.Sleep(time.Minute) // A new leader collects nothing.
		held := servertest.RandomValue(valueBytes / 2)
		w.Store("held", held)
		reader, err := w.Runs.Open(w.Ctx, []byte("held"))
		require.NoError(t, err)
		defer reader.Close()
		w.Remove("held")

		value := servertest.RandomValue(valueBytes)
		for i := range saves {
			key := fmt.Sprint("step-", i)
			start := time.Now()
			w.Store(key, value)
			require.Less(t, time.Since(start), time.Second, "save %d has waited for room", i)
			w.Flush()
			w.Remove(key)
			time.Sleep(4 * time.Second)
		}
		got, err := io.ReadAll(reader)
		require.NoError(t, err)
		require.Equal(t, held, got)
	}, func(cfg *server.Config) {
		cfg.MaxInlineBytes = 1 << 20
		cfg.PieceChunks = 1
		cfg.ChunkGrace = time.Minute
		cfg.MinFreeDisk = servertest.MinFreeDisk
		disk := &servertest.FakeDisk{FS: cfg.FS, Values: filepath.Join(cfg.DataDir, "pieces")}
		disk.Free.Store(servertest.MinFreeDisk*3/2 + driveBytes)
		cfg.FS = disk
	})
}
