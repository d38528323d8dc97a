package engine

import (
	"fmt"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestSmallMemTablesAreCompactedTogether(t *testing.T) {
	const flushes, keysPerFlush = 32, 200
	rng := newRand(t)
	cfg := testConfig(vfs.NewMem())
	cfg.MemTableBytes = 5 << 20 // as in a node with the least memory
	e := openChecked(t, cfg)
	db := asDB(e.state)
	value := make([]byte, 100)
	for range flushes {
		b := e.Group(1).NewBatch()
		for range keysPerFlush {
			rng.Read(value)
			require.NoError(t, b.Put(1, fmt.Appendf(nil, "%016x", rng.Uint64()), Value{Data: value}))
		}
		require.NoError(t, b.Commit())
		require.NoError(t, e.Flush())
		testutil.Eventually(t, "the end of compactions", func() bool { return db.Metrics().Compact.NumInProgress == 0 })
	}
	var flushed, compacted uint64
	for _, level := range db.Metrics().Levels {
		flushed += level.TableBytesFlushed
		compacted += level.TableBytesCompacted
	}
	require.NotZero(t, compacted)
	require.Less(t, compacted, 3*flushed)
}
