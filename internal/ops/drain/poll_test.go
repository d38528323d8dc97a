package drain

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

const (
	isActive   = kvdv1.NodeState_NODE_STATE_ACTIVE
	isDraining = kvdv1.NodeState_NODE_STATE_DRAINING
)

// voting returns a live meta group voter that has no shard replicas.
func voting(id uint64, state kvdv1.NodeState) *kvdv1.MemberStatus {
	return &kvdv1.MemberStatus{Node: &kvdv1.NodeRecord{NodeId: id, State: state}, Voter: true, Live: true}
}

func TestQuorumWithout(t *testing.T) {
	learner := func(m *kvdv1.MemberStatus) *kvdv1.MemberStatus { m.Voter = false; return m }
	down := func(m *kvdv1.MemberStatus) *kvdv1.MemberStatus { m.Live = false; return m }
	restarts := func(m *kvdv1.MemberStatus) *kvdv1.MemberStatus { m.Node.LeadersOnly = true; return m }
	for what, x := range map[string]struct {
		list []*kvdv1.MemberStatus
		node uint64
		want string // empty if the node is safe to stop
	}{
		"one of three": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), voting(2, isDraining), voting(3, isActive),
			},
			node: 2,
			want: "",
		},
		"two of three": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), voting(2, isDraining), voting(3, isDraining),
			},
			node: 3,
			want: "1 of its 3 voters",
		},
		"both demoted to learners": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), learner(voting(2, isDraining)), learner(voting(3, isDraining)),
			},
			node: 3,
			want: "",
		},
		"another voter unreachable": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), voting(2, isDraining), down(voting(3, isActive)),
			},
			node: 2,
			want: "it needs 2",
		},
		"leaders only": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), restarts(voting(2, isDraining)), voting(3, isActive),
			},
			node: 2,
			want: "",
		},
		"leaders only, two of three": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), restarts(voting(2, isDraining)), restarts(voting(3, isDraining)),
			},
			node: 3,
			want: "1 of its 3 voters",
		},
		"leaders only, one of two": {
			list: []*kvdv1.MemberStatus{voting(1, isActive), restarts(voting(2, isDraining))},
			node: 2,
			want: "1 of its 2 voters",
		},
		"no known voters": {list: []*kvdv1.MemberStatus{learner(voting(1, isActive))}, node: 1, want: ""},
		"only voter": {
			list: []*kvdv1.MemberStatus{voting(1, isDraining), learner(voting(2, isActive))},
			node: 1,
			want: "0 of its 1 voters",
		},
		"another voter decommissioning": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), voting(2, isDraining), voting(3, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING),
			},
			node: 2,
			want: "1 of its 3",
		},
	} {
		want := quorumWithout(x.list, x.node)
		if x.want == "" {
			require.Empty(t, want, what)
			continue
		}
		require.Contains(t, want, x.want, what)
	}
}

// A meta group voter that is connected but unresponsive does not count toward the quorum.
func TestQuorumWithoutUnresponsiveVoter(t *testing.T) {
	list := []*kvdv1.MemberStatus{
		voting(1, isActive), voting(2, isActive),
		voting(3, isActive),
	}
	for _, m := range list {
		m.Live, m.Voter, m.LastSeenAgoMs = true, true, new(uint64(unresponsiveMs-1))
	}
	require.Empty(t, quorumWithout(list, 3))
	list[1].LastSeenAgoMs = new(uint64(unresponsiveMs))
	require.Contains(t, quorumWithout(list, 3), "1 of its 3 voters")
	list[1].LastSeenAgoMs = nil
	require.Empty(t, quorumWithout(list, 3), "an unknown last-seen time counts as responsive")
}

func TestRemainingString(t *testing.T) {
	for want, r := range map[string]Remaining{
		"":                                    {},
		"1 replica and leadership of 1 shard": {Replicas: 1, Leaders: 1},
		"2 replicas":                          {Replicas: 2},
		"leadership of 2 shards":              {Leaders: 2},
		"a vote needed for the quorum of 1 shard":                {needed: 1},
		"leadership of 1 shard and leadership of the meta group": {Leaders: 1, metaLeader: true},
		"3 replicas, leadership of 1 shard, a vote in the meta group and cluster membership": {
			Replicas: 3,
			Leaders:  1,
			metaVote: true,
			member:   true,
		},
	} {
		require.Equal(t, want, r.String())
		require.Equal(t, want == "", r.IsEmpty())
	}
}

func TestEarlierWritesUnchecked(t *testing.T) {
	namespaces := []admin.Namespace{{Name: "data"}, {Name: "idle", Written: true}, {Name: "runs", Written: true}}
	idle := &kvdv1.Backlog{Namespace: "idle", Through: 9}
	runs := &kvdv1.Backlog{Namespace: "runs", Through: 20, Changes: 1, Pieces: &kvdv1.DirtyPieces{Through: 19}}
	writes := earlierWrites{}
	unchecked := func(backlogs ...*kvdv1.Backlog) []string { return writes.unchecked(namespaces, backlogs) }

	require.Equal(t, []string{"runs"}, unchecked(idle), "no leader reports")
	require.Equal(t, []string{"runs"}, unchecked(idle, runs), "the survey precedes a write")

	runs.Through = 30
	runs.Pieces.Through = 20
	require.Empty(t, unchecked(idle, runs), "later writes do not count")

	runs.Pieces = nil
	require.Equal(t, []string{"runs"}, unchecked(idle, runs), "a new leader has not surveyed")
}
