package raft

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// Leadership is handed to the live voter that has the longest log.
func TestBestFollower(t *testing.T) {
	f := func(node NodeID, match uint64, change ...func(*FollowerProgress)) FollowerProgress {
		p := FollowerProgress{Node: node, Match: match, Active: true}
		for _, c := range change {
			c(&p)
		}
		return p
	}
	require.Zero(t, Status{}.BestFollower())
	require.EqualValues(t, 3, Status{Followers: []FollowerProgress{
		f(2, 5), f(3, 7), f(4, 9, func(p *FollowerProgress) { p.Active = false }),
		f(5, 9, func(p *FollowerProgress) { p.Learner = true }), f(6, 9,
			func(p *FollowerProgress) { p.Snapshot = true }),
	}}.BestFollower())
	require.EqualValues(t, 2, Status{Followers: []FollowerProgress{f(2, 0)}}.BestFollower())
}

// Entries that are younger than a tick do not count as lag, however many there are.
func TestLagIsMeasuredInTicks(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.elect(1, 0)
	m.ticks(2)
	leader := m.nodes[1]
	burst := func() {
		for range 2 * MaxFollowerLag {
			leader.propose(0, "entry")
		}
		m.settle()
	}
	for range 3 {
		burst()
		require.Empty(t, leader.group(0).Status().Lagging())
		m.ticks(1)
	}

	m.nodes[3].crash(0)
	burst()
	m.ticks(2)
	st := leader.group(0).Status()
	require.False(t, slices.ContainsFunc(st.Followers, func(f FollowerProgress) bool { return !f.Active }))
	require.Equal(t, []uint64{3}, st.Lagging())
}
