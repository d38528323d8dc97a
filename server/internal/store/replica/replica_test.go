package replica

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/raft"
)

// Leadership is handed to the live voter that has the longest log.
func TestBestFollower(t *testing.T) {
	f := func(node raft.NodeID, match uint64, change ...func(*raft.FollowerProgress)) raft.FollowerProgress {
		p := raft.FollowerProgress{Node: node, Match: match, Active: true}
		for _, c := range change {
			c(&p)
		}
		return p
	}
	require.Zero(t, BestFollower(raft.Status{}))
	require.EqualValues(t, 3, BestFollower(raft.Status{Followers: []raft.FollowerProgress{
		f(2, 5), f(3, 7), f(4, 9, func(p *raft.FollowerProgress) { p.Active = false }),
		f(5, 9, func(p *raft.FollowerProgress) { p.Learner = true }), f(6, 9,
			func(p *raft.FollowerProgress) { p.Snapshot = true }),
	}}))
	require.EqualValues(t, 2, BestFollower(raft.Status{Followers: []raft.FollowerProgress{f(2, 0)}}))
}
