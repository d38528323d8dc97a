package raft

import (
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
