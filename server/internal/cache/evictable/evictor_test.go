package evictable

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/evictable/policy"
)

func TestOnlyAWaitingPutOverridesTheClocks(t *testing.T) {
	early := policy.Record{EvictableRecord: &kvdv1.EvictableRecord{WrittenUnixMs: 1}, Tag: 1}
	late := policy.Record{EvictableRecord: &kvdv1.EvictableRecord{WrittenUnixMs: 2}, Tag: 2}
	for waits, want := range map[bool]policy.Record{false: late, true: early} {
		written := []policy.Record{late, early}
		sortWrites(written, &kvdv1.EvictorReport{LastWrite: uint64(early.Tag), OverLimit: waits})
		require.Equal(t, want.Tag, written[1].Tag)
	}
}
