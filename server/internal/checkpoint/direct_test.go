package checkpoint_test

import (
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// A job takes seconds to write a file without the cluster, and then at once replaces it through the cluster.
func TestWriteReplacesASlowDirectWrite(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		// The times in a process's write IDs never go back, but each virtual test starts its clock anew.
		latest, _ := origin.DirectWriteTime(origin.NewDirectWriteID())
		time.Sleep(time.Until(latest))

		bucket := &s3test.Memory{}
		store := bucket.Store("lab", nil)
		cfg := servertest.StartWithStore(t, 1, store)
		cfg.Namespace = store.URL
		cfg.Writable = true
		client, err := core.Dial(t.Context(), cfg)
		require.NoError(t, err)
		defer client.Close()
		writer, err := direct.Open(store, direct.Config{
			Timeout:  time.Minute,
			Window:   4 * origin.PartSize(0),
			SpoolDir: t.TempDir(),
			Changed:  func(string) {},
			Logger:   slog.New(slog.DiscardHandler),
		})
		require.NoError(t, err)
		defer writer.Close()

		for key, size := range map[string]int64{"small": 1, "large": 2*origin.PartSize(0) + 1} {
			file := writer.Create(t.Context(), origin.Write{Key: key}, direct.StreamOptions{})
			_, err := file.Write(make([]byte, size))
			require.NoError(t, err)
			time.Sleep(7 * time.Second)
			_, err = file.Commit()
			file.Abort()
			require.NoError(t, err)

			time.Sleep(10 * time.Millisecond)
			_, err = client.Put(t.Context(), []byte(key), []byte("newer"))
			require.NoError(t, err)
			require.NoError(t, client.Flush(t.Context(), nil, nil), key)
			obj, _ := bucket.Get(key)
			require.Equal(t, "newer", string(obj.Bytes()), key)
		}
	})
}
