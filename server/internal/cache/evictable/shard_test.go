package evictable

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestListsOfRecordsEndBetweenBatches(t *testing.T) {
	const versions, perBatch = 3, 700 // Two batches of 1 KiB records exceed maxWrittenBytes.
	key := make([]byte, 1<<10)
	scan := func(from uint64, f func(*kvdv1.EvictableRecord) bool) error {
		for i := (max(from, 1) - 1) * perBatch; i < versions*perBatch; i++ {
			if !f(&kvdv1.EvictableRecord{Key: key, Version: 1 + i/perBatch}) {
				break
			}
		}
		return nil
	}
	for from, want := range map[uint64]uint64{2: 2, versions + 1: 1} {
		sample, err := readSample(scan, from)
		require.NoError(t, err)
		require.Len(t, sample, perBatch)
		require.Equal(t, want, sample[perBatch-1].GetVersion())
	}
	written, err := readNewest(scan, 0, versions)
	require.NoError(t, err)
	require.Len(t, written, perBatch)
	require.EqualValues(t, versions, written[0].GetVersion())
}
