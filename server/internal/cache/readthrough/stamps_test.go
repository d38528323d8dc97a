package readthrough

import (
	"encoding/binary"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
)

func stampedChunk(file uint64) (key layout.CacheKey) {
	binary.BigEndian.PutUint64(key[:], file)
	return key
}

func TestStampTableSurvivesRestarts(t *testing.T) {
	const files = 50
	rng := rand.New(rand.NewPCG(1, 1))
	fs := vfs.NewMem()
	want := map[uint64]uint32{}
	for range 20 {
		table, err := openStampTable(fs, "", files)
		require.NoError(t, err)
		for range rng.IntN(10 * files) {
			file := rng.Uint64N(files)
			require.False(t, table.compareAndSwap(stampedChunk(file), want[file]+1, 1))
			stamp := rng.Uint32()
			require.True(t, table.compareAndSwap(stampedChunk(file), want[file], stamp))
			want[file] = stamp
			if rng.IntN(5) == 0 {
				require.NoError(t, table.save())
				require.Less(t, table.records, 3*files)
			}
		}
		require.NoError(t, table.save())
		table.close()
	}
}

func TestStampTableIsBounded(t *testing.T) {
	const limit = 10
	table, err := openStampTable(vfs.NewMem(), "", limit)
	require.NoError(t, err)
	for file := range uint64(10 * limit) {
		require.True(t, table.compareAndSwap(stampedChunk(file), 0, 1))
		require.EqualValues(t, 1, table.get(stampedChunk(file)))
	}
	require.Len(t, table.stamps, limit)
}
