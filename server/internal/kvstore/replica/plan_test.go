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
	type nodes = []uint64
	learning := &raftpb.ConfState{Voters: nodes{1, 2, 3}, Learners: nodes{4, 5}}
	joint := &raftpb.ConfState{Voters: nodes{4, 5}, VotersOutgoing: nodes{1}}
	for _, c := range []struct {
		name            string
		conf            *raftpb.ConfState
		leader          uint64
		desired, behind nodes
		want            moveStep // zero to wait
	}{
		{name: "a learner is behind", conf: learning, leader: 1, desired: nodes{1, 4, 5}, behind: nodes{5}},
		{
			name:    "both learners have caught up",
			conf:    learning,
			leader:  1,
			desired: nodes{1, 4, 5},
			want:    moveStep{promote: nodes{4, 5}, remove: nodes{2, 3}},
		},
		{name: "unwanted learner", conf: learning, leader: 1, desired: nodes{1, 2, 4}, want: moveStep{removeLearner: 5}},
		{name: "no desired placement", conf: learning, leader: 1},
		{
			name:    "one new voter has caught up",
			conf:    joint,
			leader:  1,
			desired: nodes{4, 5},
			behind:  nodes{4},
			want:    moveStep{transferTo: 5},
		},
		{name: "no new voter has caught up", conf: joint, leader: 1, desired: nodes{4, 5}, behind: nodes{4, 5}},
		{name: "a new voter leads", conf: joint, leader: 4, desired: nodes{4, 5}, want: moveStep{leaveJoint: true}},
	} {
		caughtUp := func(id uint64) bool { return !slices.Contains(c.behind, id) }
		require.Equal(t, c.want, planMove(c.leader, c.conf, c.desired, caughtUp), c.name)
	}
}
