package session

import (
	"math/bits"
	"slices"
)

// MaxVoters is the largest number of voters for which the client can do a one-sided quorum check.
// It counts both halves of a joint configuration.
const MaxVoters = 8

// quorum represents a Raft configuration as bitmasks of voters. A joint configuration requires a
// majority of both the incoming and the outgoing voters. Learners are excluded.
type quorum struct {
	incoming, outgoing uint8 // outgoing is zero unless the configuration is joint
}

// Reached reports whether the voters in the given bitmask form a quorum.
func (q quorum) Reached(set uint8) bool {
	return majority(set, q.incoming) && (q.outgoing == 0 || majority(set, q.outgoing))
}

func majority(set, half uint8) bool {
	return 2*bits.OnesCount8(set&half) > bits.OnesCount8(half)
}

// makeQuorum assigns a bit to each voter. ok is false if the configuration is empty or too large.
func makeQuorum(incoming, outgoing []uint64) (ids []uint64, q quorum, ok bool) {
	for half, list := range [2][]uint64{incoming, outgoing} {
		for _, id := range list {
			if !slices.Contains(ids, id) {
				ids = append(ids, id)
			}
			i := slices.Index(ids, id)
			if i >= MaxVoters {
				return nil, quorum{}, false
			}
			if half == 0 {
				q.incoming |= 1 << i
			} else {
				q.outgoing |= 1 << i
			}
		}
	}
	return ids, q, q.incoming != 0
}
