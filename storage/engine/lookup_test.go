package engine

import (
	"fmt"
	"math"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

// A large batch must find keys wherever they are: in tables, in the memtable or in the write buffer.
func TestLargeBatchSeesAllCommittedWrites(t *testing.T) {
	const keys = 20 * getsBeforeIterator
	rng := newRand(t)
	e := openChecked(t, testConfig(vfs.NewMem()))
	versions := map[string]uint64{}
	for version := uint64(1); version <= 100; version++ {
		b := e.Group(1).NewBatch()
		for range rng.Intn(keys) {
			key := fmt.Sprint(rng.Intn(keys)) // some are prefixes of others
			v, _, found, err := b.Stat(1, []byte(key))
			require.NoError(t, err)
			require.Equal(t, versions[key] != 0, found, "key %s", key)
			require.Equal(t, versions[key], v.Version, "key %s", key)
			if rng.Intn(3) == 0 {
				require.NoError(t, b.Delete(1, []byte(key)))
				delete(versions, key)
			} else {
				require.NoError(t, b.Put(1, []byte(key), Value{Data: []byte(key), Version: version}))
				versions[key] = version
			}
			if rng.Intn(10*keys) == 0 {
				require.NoError(t, e.Flush())
			}
		}
		require.NoError(t, b.Commit())
	}
}

func TestLargeBatchSkipsTheBlocksOfAbsentKeys(t *testing.T) {
	const keys = 1000
	e := openChecked(t, testConfig(vfs.NewMem()))
	b := e.Group(1).NewBatch()
	for i := range keys {
		require.NoError(t, b.Put(1, fmt.Appendf(nil, "%d/present", i), Value{Data: make([]byte, 100)}))
	}
	require.NoError(t, b.Commit())
	require.NoError(t, e.Flush())
	db := asDB(e.state)
	require.NoError(t, db.Compact(t.Context(), []byte{0}, appendGroup(nil, math.MaxUint64, groupEnd), false))

	b = e.Group(1).NewBatch()
	defer b.Discard()
	for i := range keys {
		_, _, found, err := b.Stat(1, fmt.Appendf(nil, "%d/absent", i))
		require.NoError(t, err)
		require.False(t, found)
	}
	require.Greater(t, db.Metrics().Filter.Hits, int64(keys*9/10))
}
