package membership

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestRolledBack(t *testing.T) {
	boots := func(count uint64, ids ...uint64) *kvdv1.BootHistory {
		return &kvdv1.BootHistory{Count: count, BootIds: ids}
	}
	seen := &kvdv1.PeerProgress{BootCount: 2, BootId: 20, Progress: 7}
	require.False(t, rolledBack(boots(1, 10), nil), "never seen")
	require.False(t, rolledBack(boots(2, 20, 10), seen), "same start")
	require.False(t, rolledBack(boots(4, 40, 30, 20), seen), "restarted while the peer was away")
	require.False(t, rolledBack(boots(4, 40, 30), seen), "too old to tell")
	require.True(t, rolledBack(nil, seen), "history lost")
	require.True(t, rolledBack(boots(1, 10), seen), "older copy")
	require.True(t, rolledBack(boots(3, 31, 21, 10), seen), "older copy that has restarted")

	survived := func(progress uint64) *kvdv1.BootHistory {
		history := boots(4, 40, 30, 20)
		history.Progress = []uint64{0, 100, progress}
		return history
	}
	require.False(t, rolledBack(survived(7), seen), "crashed right after it was seen")
	require.True(t, rolledBack(survived(6), seen), "copy of the same start, which has made other progress since")
}
