package object_test

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
)

func TestStaleReadsSeeOutsideChanges(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		const newSize = 10
		w.ClientConfig.Consistency = kvd.Stale
		stale := w.Dial("runs")
		// Each operation has its own directory, because the first to notice a change corrects the record.
		for _, dir := range []string{"get/", "list/"} {
			for _, name := range []string{"replaced", "removed", "recreated"} {
				w.Store(dir+name, []byte("old"))
			}
			w.Remove(dir + "recreated")
			w.Flush()
			w.WriteFile(dir+"replaced", newSize)
			w.WriteFile(dir+"recreated", newSize)
			require.NoError(t, os.Remove(filepath.Join(w.Dir, dir, "removed")))
		}
		time.Sleep(w.ClientConfig.WithDefaults().MaxAge)

		for _, key := range []string{"get/replaced", "get/recreated"} {
			v, err := stale.Get(w.Ctx, []byte(key))
			require.NoError(t, err)
			require.Len(t, v.Data, newSize)
		}
		_, err := stale.Stat(w.Ctx, []byte("get/removed"))
		require.ErrorIs(t, err, kvd.ErrNotFound)

		sizes := map[string]int64{}
		for item, err := range stale.List(w.Ctx, []byte("list/"), core.KeysOnly(), core.ListConsistency(kvd.Stale)) {
			require.NoError(t, err)
			sizes[string(item.Key)] = item.Size
		}
		require.Equal(t, map[string]int64{"list/replaced": newSize, "list/recreated": newSize}, sizes)
	})
}
