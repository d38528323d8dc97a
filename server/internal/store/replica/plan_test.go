package replica

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

func applyMove(conf *raftpb.ConfState, leader *uint64, s moveStep) {
	switch {
	case s.addLearner != 0:
		conf.Learners = append(conf.Learners, s.addLearner)
	case s.removeLearner != 0:
		conf.Learners = without(conf.Learners, s.removeLearner)
	case s.transferTo != 0:
		*leader = s.transferTo
	case s.leaveJoint:
		conf.VotersOutgoing = nil
	default:
		conf.VotersOutgoing = slices.Clone(conf.Voters)
		conf.Learners = without(conf.Learners, s.promote...)
		conf.Voters = append(without(conf.Voters, s.remove...), s.promote...)
	}
}

// A move converges from any configuration, despite elections and placement changes, and never has
// fewer voters than the smaller of its initial and target configurations.
func TestPlanMoveConverges(t *testing.T) {
	for seed := range uint64(500) {
		rnd := rand.New(rand.NewPCG(seed, 7))
		randomVoters := func() []uint64 {
			all := rnd.Perm(7)
			var ids []uint64
			for _, i := range all[:1+2*rnd.IntN(3)] {
				ids = append(ids, uint64(i+1))
			}
			return ids
		}
		conf := &raftpb.ConfState{Voters: randomVoters()}
		leader := conf.Voters[0]
		for range 4 {
			desired := randomVoters()
			least := min(len(conf.Voters), len(desired))
			stop := rnd.IntN(12) // step at which the placement changes
			for steps := 0; ; steps++ {
				require.Less(t, steps, 40, "seed %d: did not converge", seed)
				s := planMove(leader, conf, desired, func(id uint64) bool { return id != leader })
				if s.none() {
					require.ElementsMatch(t, desired, conf.Voters, "seed %d", seed)
					require.Empty(t, conf.Learners)
					require.Contains(t, conf.Voters, leader)
					break
				}
				if s.addLearner != 0 {
					require.NotContains(t, append(slices.Clone(conf.Voters), conf.Learners...), s.addLearner)
				}
				applyMove(conf, &leader, s)
				require.GreaterOrEqual(t, len(conf.Voters), min(least, len(desired)), "seed %d", seed)
				if rnd.IntN(4) == 0 {
					leader = conf.Voters[rnd.IntN(len(conf.Voters))]
				}
				if steps == stop {
					desired = randomVoters()
				}
			}
		}
	}
}

func TestPlanMoveWaitsForLearners(t *testing.T) {
	conf := &raftpb.ConfState{Voters: []uint64{1, 2, 3}, Learners: []uint64{4, 5}}
	behind := func(ids ...uint64) func(uint64) bool {
		return func(id uint64) bool { return !slices.Contains(ids, id) }
	}
	require.True(t, planMove(1, conf, []uint64{1, 4, 5}, behind(5)).none())
	s := planMove(1, conf, []uint64{1, 4, 5}, behind())
	require.Equal(t, []uint64{4, 5}, s.promote)
	require.Equal(t, []uint64{2, 3}, s.remove)
	require.Equal(t, uint64(5), planMove(1, conf, []uint64{1, 2, 4}, behind()).removeLearner)
	require.True(t, planMove(1, conf, nil, behind()).none(), "no desired placement")
	conf = &raftpb.ConfState{Voters: []uint64{4, 5}, VotersOutgoing: []uint64{1}}
	require.Equal(t, uint64(5), planMove(1, conf, []uint64{4, 5}, behind(4)).transferTo)
	require.True(t, planMove(1, conf, []uint64{4, 5}, behind(4, 5)).none(), "no successor has caught up")
	require.True(t, planMove(4, conf, []uint64{4, 5}, behind()).leaveJoint)
}
