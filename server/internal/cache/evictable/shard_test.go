package evictable

import (
	"sync/atomic"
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

func TestSamplesDoNotScanTheEvictedRecordsAgain(t *testing.T) {
	const versions = 100 * sampleSize
	evicted := uint64(0) // the last version that has been evicted
	skipped := uint64(0)
	var scan scanFunc = func(from uint64, f func(*kvdv1.EvictableRecord) bool) error {
		for version := max(from, 1); version <= versions; version++ {
			if version <= evicted {
				skipped++
			} else if !f(&kvdv1.EvictableRecord{Version: version}) {
				break
			}
		}
		return nil
	}
	scan = scan.fromOldest(new(atomic.Uint64))
	for evicted < versions {
		sample, err := readSample(scan, 0)
		require.NoError(t, err)
		require.Len(t, sample, sampleSize)
		require.Equal(t, evicted+1, sample[0].GetVersion())
		evicted += sampleSize
	}
	require.Less(t, skipped, uint64(versions))
}

func TestReadNewestEndsWithTheNewest(t *testing.T) {
	const newest = 3000 // records of 1 KiB, about three times what a response takes
	key := make([]byte, 1<<10)
	scan := func(from uint64, f func(*kvdv1.EvictableRecord) bool) error {
		for version := from; version <= newest; version++ {
			if !f(&kvdv1.EvictableRecord{Key: key, Version: version}) {
				break
			}
		}
		return nil
	}
	for _, applied := range []uint64{newest, 1 << 40} { // Other namespaces may have written since.
		page, err := readNewest(scan, 0, applied)
		require.NoError(t, err)
		require.Less(t, len(page), newest/2)
		require.EqualValues(t, newest, page[len(page)-1].GetVersion())
	}
}
