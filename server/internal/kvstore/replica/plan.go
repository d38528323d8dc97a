package replica

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// moveStep is the next action in moving a shard. At most one field is set, except that the promote
// and remove fields together form a single joint configuration change.
type moveStep struct {
	addLearner    uint64
	removeLearner uint64
	promote       []uint64 // learners that become voters
	remove        []uint64 // voters that leave the group
	transferTo    uint64
	leaveJoint    bool
}

func (s moveStep) none() bool {
	return s.addLearner == 0 && s.removeLearner == 0 && len(s.promote) == 0 && len(s.remove) == 0 &&
		s.transferTo == 0 && !s.leaveJoint
}

// planMove returns the leader's next step from conf toward the desired voters.
//
// New replicas start as learners. Once all have caught up, one joint change promotes them and
// removes the old voters, so redundancy never dips during a move. A leader that is being removed
// transfers leadership during the joint configuration, when the new voters are already eligible.
func planMove(leader uint64, conf *raftpb.ConfState, desired []uint64, caughtUp func(uint64) bool) moveStep {
	voters := conf.GetVoters()
	learners := conf.GetLearners()
	if len(conf.GetVotersOutgoing()) > 0 {
		if slices.Contains(voters, leader) {
			return moveStep{leaveJoint: true}
		}
		if i := slices.IndexFunc(voters, caughtUp); i >= 0 {
			return moveStep{transferTo: voters[i]}
		}
		return moveStep{}
	}
	if len(desired) == 0 {
		return moveStep{}
	}
	if extra := without(learners, desired...); len(extra) > 0 {
		return moveStep{removeLearner: extra[0]}
	}
	promote := without(desired, voters...)
	if missing := without(promote, learners...); len(missing) > 0 {
		return moveStep{addLearner: missing[0]}
	}
	for _, id := range promote {
		if !caughtUp(id) {
			return moveStep{}
		}
	}
	return moveStep{promote: promote, remove: without(voters, desired...)}
}

func without(ids []uint64, exclude ...uint64) []uint64 {
	return slices.DeleteFunc(slices.Clone(ids), func(id uint64) bool { return slices.Contains(exclude, id) })
}
