package membership

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestRolledBack(t *testing.T) {
	// The IDs of a node's boots, and of those of a copy that was made after the first.
	const (
		first = iota + 101
		second
		third
		fourth
		otherSecond
		otherThird
	)
	boots := func(count uint64, newestFirst ...uint64) *kvdv1.BootHistory {
		return &kvdv1.BootHistory{Count: count, BootIds: newestFirst}
	}
	seen := &kvdv1.PeerProgress{BootCount: 2, BootId: second, Progress: 7}
	require.False(t, rolledBack(boots(1, first), nil), "never seen")
	require.False(t, rolledBack(boots(2, second, first), seen), "same start")
	require.False(t, rolledBack(boots(4, fourth, third, second), seen), "restarted while the peer was away")
	require.False(t, rolledBack(boots(4, fourth, third), seen), "too old to tell")
	require.True(t, rolledBack(nil, seen), "history lost")
	require.True(t, rolledBack(boots(1, first), seen), "older copy")
	require.True(t, rolledBack(boots(3, otherThird, otherSecond, first), seen), "older copy that has restarted")

	survived := func(progress uint64) *kvdv1.BootHistory {
		history := boots(4, fourth, third, second)
		history.Progress = []uint64{0, seen.Progress + 1, progress}
		return history
	}
	require.False(t, rolledBack(survived(seen.Progress), seen), "crashed right after it was seen")
	require.True(t, rolledBack(survived(seen.Progress-1), seen),
		"copy of the same start, which has made other progress since")
}
