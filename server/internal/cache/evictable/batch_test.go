package evictable_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func numberedValues(prefix string, count, size int) (entries []kvd.Entry) {
	for i := range count {
		entries = append(entries, kvd.Entry{Key: fmt.Append(nil, prefix, i), Value: valueOf(i, size)})
	}
	return entries
}

func TestBatchOfRecordsReleasesTheChunksOfEachKey(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		const count = 12
		entries := numberedValues("dir/", count, large)
		versions := map[[2]uint64]bool{} // with the shard
		for i, r := range f.Client.PutMany(f.ctx, entries) {
			require.NoError(t, r.Err)
			require.True(t, f.hits(string(entries[i].Key), entries[i].Value))
			versions[[2]uint64{uint64(f.Client.ShardOf(entries[i].Key)), r.Version}] = true
		}
		require.LessOrEqual(t, len(versions), 3, "one entry for each shard")
		for _, r := range f.Client.PutMany(f.ctx, entries, core.IfAbsent()) {
			require.ErrorIs(t, r.Err, kvd.ErrConflict)
		}
		f.requireChunks(count)

		deleted, err := f.Client.DeletePrefix(f.ctx, []byte("dir/1")) // 1, 10 and 11
		require.NoError(t, err)
		require.EqualValues(t, 3, deleted)
		f.requireChunks(count - 3)
	})
}

func TestBatchesLargerThanASampleAreEvicted(t *testing.T) {
	const quota, batchKeys, size = 1 << 20, 1000, 500 // Each shard gets about 330 keys of a batch.
	withQuota(t, quota, func(t *testing.T, f *fixture) {
		for batch := range 8 {
			for _, r := range f.Client.PutMany(f.ctx, numberedValues(fmt.Sprint(batch, "/"), batchKeys, size)) {
				require.NoError(t, r.Err)
			}
		}
		time.Sleep(5 * time.Second)
		_, stored := f.listed()
		require.InDelta(t, 0.9*quota, stored, 0.1*quota)
	})
}
