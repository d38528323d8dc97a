package meta

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestCacheShares(t *testing.T) {
	require.Equal(t, map[uint64]CacheShare{1: {1, 100}, 2: {2, 1}, 3: {3, 300}, 4: {2, 1}, 5: {2, 200}},
		CacheShares([]*kvdv1.NodeRecord{
			{NodeId: 1, CacheBytes: 100},
			{NodeId: 2, CacheBytes: 900, ReplacedBy: 4, State: Removed},
			{NodeId: 3, CacheBytes: 300},
			{NodeId: 4, ReplacedBy: 5, State: Decommissioning},
			{NodeId: 5},
		}))
}
