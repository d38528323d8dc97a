package engine

import (
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

// Reads of an auxiliary key return its latest value, regardless of when batches are committed and
// when the write buffer is drained.
func TestWriteBuffer(t *testing.T) {
	e, err := Open(Config{Dir: "data", FS: vfs.NewMem(), DisableWALPrefill: true})
	require.NoError(t, err)
	defer func() { require.NoError(t, e.Close()) }()
	g := e.Group(1)
	for schedule := range 3 * 3 * 3 * 3 {
		key, b := []byte{byte(schedule)}, g.NewBatch()
		check := func(want bool) {
			_, ok, err := g.GetAux('r', key)
			require.NoError(t, err)
			require.Equal(t, want, ok, "schedule %d", key[0])
		}
		for _, create := range []bool{true, false, true, false} {
			if create {
				require.NoError(t, b.CreateAux('r', key, nil))
			} else {
				require.NoError(t, b.DeleteAux('r', key))
			}
			// Each base-3 digit of schedule selects what follows one write: 0 keeps the batch open,
			// 1 commits it, and 2 commits it and drains the write buffer.
			if step := schedule % 3; step > 0 {
				require.NoError(t, b.Commit())
				if step == 2 {
					require.NoError(t, g.drain())
				}
				check(create)
				b = g.NewBatch()
			}
			schedule /= 3
		}
		require.NoError(t, b.Commit())
		check(false)
	}
}
