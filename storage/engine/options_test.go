package engine

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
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

func TestTablesAreWrittenInLargePieces(t *testing.T) {
	const tableBytes = 1 << 20
	var writes atomic.Int64
	fs := errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileWrite && strings.HasSuffix(op.Path, ".sst") {
			writes.Add(1)
		}
		return nil
	}))
	cfg := testConfig(fs)
	cfg.MemTableBytes = 5 << 20
	e := openChecked(t, cfg)
	rng := newRand(t)
	value := make([]byte, 100)
	b := e.Group(1).NewBatch()
	for i := range tableBytes / len(value) {
		rng.Read(value)
		require.NoError(t, b.Put(1, fmt.Append(nil, i), Value{Data: value}))
	}
	require.NoError(t, b.Commit())
	require.NoError(t, e.Flush())
	require.NotZero(t, writes.Load())
	require.Less(t, writes.Load(), int64(2*tableBytes/tableBufferBytes))
}
