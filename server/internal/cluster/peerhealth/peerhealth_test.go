package peerhealth

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/nodehealth"
)

func TestHolderStates(t *testing.T) {
	var table Table
	now := time.Unix(1e9, 0)
	table.Penalize(1, now)
	require.Equal(t, Penalized, table.HolderStates(now)[1])
	require.Empty(t, table.HolderStates(now.Add(penalty)))
	require.Equal(t, nodehealth.Healthy, table.Of(1).State(), "a node that refuses copies still serves reads")

	table.PollFailed(1, now)
	table.PollFailed(1, now.Add(DeadAfter/2))
	require.Equal(t, Down, table.HolderStates(now.Add(DeadAfter / 2))[1])
	require.Equal(t, Dead, table.HolderStates(now.Add(DeadAfter))[1], "the outage counts from the first failed poll")

	table.PollAnswered(1, Healthy, time.Now())
	require.Empty(t, table.HolderStates(now), "a node that is back has no penalty")
	table.PollAnswered(1, ShuttingDown, time.Now())
	require.Equal(t, ShuttingDown, table.HolderStates(now)[1])
	table.RetainHolders(func(uint64) bool { return false })
	require.Empty(t, table.HolderStates(now))
}

func TestAnnouncementOutlastsEarlierPoll(t *testing.T) {
	var table Table
	sent := time.Now()
	require.True(t, table.Announce(1, Stopping))
	require.False(t, table.Announce(1, ShuttingDown), "a delayed request")
	table.PollAnswered(1, Healthy, sent)
	require.Equal(t, Stopping, table.HolderStates(sent)[1])
	table.PollAnswered(1, Healthy, time.Now().Add(time.Second))
	require.Empty(t, table.HolderStates(sent), "the node has restarted")
}
