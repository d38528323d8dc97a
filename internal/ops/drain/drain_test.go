package drain

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// drained is the node that the tests drain.
const drained = 3

// A fakeCluster is also the Observer of its drain, so that it can change between polls.
type fakeCluster struct {
	members    []*kvdv1.MemberStatus
	meta       []*kvdv1.ShardReplica
	namespaces []admin.Namespace
	err        error
	shardsErr  error
	afterPoll  func()
}

// newFakeCluster returns a cluster that can do without the drained node.
func newFakeCluster() *fakeCluster {
	return &fakeCluster{
		members:   []*kvdv1.MemberStatus{voting(1, isActive), voting(2, isActive), voting(drained, isDraining)},
		meta:      []*kvdv1.ShardReplica{{Term: 1, LeaderNode: drained}, {Term: 2, LeaderNode: 1}},
		afterPoll: func() {},
	}
}

func (c *fakeCluster) Members(context.Context) ([]*kvdv1.MemberStatus, error) {
	return c.members, c.err
}

func (c *fakeCluster) Namespaces(context.Context) ([]admin.Namespace, error) {
	return c.namespaces, nil
}

func (c *fakeCluster) Shards(context.Context, ...uint32) ([]admin.NodeShards, error) {
	return []admin.NodeShards{{Replicas: c.meta}}, c.shardsErr
}

func (c *fakeCluster) Report(context.Context) (admin.ClusterReport, error) {
	return admin.ClusterReport{}, nil
}

func (c *fakeCluster) Rebalance(context.Context, bool) (*kvdv1.RebalanceResponse, error) {
	return &kvdv1.RebalanceResponse{Problems: []string{"no room"}}, nil
}

func (c *fakeCluster) Waiting(Remaining) { c.afterPoll() }
func (c *fakeCluster) PollFailed(error)  { c.afterPoll() }

func (c *fakeCluster) member(id int) *kvdv1.MemberStatus { return c.members[id-1] }

func (c *fakeCluster) wait(ctx context.Context, goal Goal) error {
	return Wait(ctx, c, Options{Node: drained, Goal: goal, Timeout: time.Minute, PollTimeout: time.Second, Observer: c})
}

// Each obstacle is named if it outlasts the timeout, and delays the drain only while it lasts.
func TestWaitForObstacle(t *testing.T) {
	for name, tc := range map[string]struct {
		goal     Goal
		obstruct func(*fakeCluster)
		want     string
	}{
		"replica": {
			goal:     Stop,
			obstruct: func(c *fakeCluster) { c.member(drained).Replicas = 1 },
			want:     "1 replica: no room",
		},
		"another voter is draining": {
			goal:     Stop,
			obstruct: func(c *fakeCluster) { c.member(2).Node.State = isDraining },
			want:     "a vote in the meta group",
		},
		"meta leader that one replica does not know yet": {
			goal:     Stop,
			obstruct: func(c *fakeCluster) { c.meta = []*kvdv1.ShardReplica{{Term: 1}, {Term: 1, LeaderNode: drained}} },
			want:     "leadership of the meta group",
		},
		"writes whose holders are unknown": {
			goal:     Restart,
			obstruct: func(c *fakeCluster) { c.namespaces = []admin.Namespace{{Name: "runs", Written: true}} },
			want:     "a possible copy of writes to runs",
		},
		"failing polls": {
			goal:     Stop,
			obstruct: func(c *fakeCluster) { c.err = kvd.ErrNoLeader },
			want:     "failed to check",
		},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				c := newFakeCluster()
				tc.obstruct(c)
				err := c.wait(t.Context(), tc.goal)
				require.ErrorIs(t, err, kvd.ErrUnavailable)
				require.ErrorContains(t, err, tc.want)

				c.afterPoll = func() { *c = *newFakeCluster() }
				start := time.Now()
				require.NoError(t, c.wait(t.Context(), tc.goal))
				require.Equal(t, pollInterval, time.Since(start))
			})
		})
	}
}

func TestRestartWithoutQuorumFailsAtOnce(t *testing.T) {
	c := newFakeCluster()
	c.member(2).Live = false
	c.afterPoll = func() { t.Fatal("the drain waits") }
	err := c.wait(t.Context(), Restart)
	require.ErrorIs(t, err, ErrNotSafe)
	require.ErrorIs(t, err, kvd.ErrUnavailable)
}

func TestRefusedCheckDoesNotMakeANodeSafe(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := newFakeCluster()
		c.shardsErr = kvd.ErrIncompatible
		require.ErrorIs(t, c.wait(t.Context(), Stop), kvd.ErrIncompatible)
	})
}

func TestRemoveWaitsForTheEndOfMembership(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := newFakeCluster()
		require.ErrorContains(t, c.wait(t.Context(), Remove), "cluster membership")
		c.member(drained).Node.State = kvdv1.NodeState_NODE_STATE_REMOVED
		require.NoError(t, c.wait(t.Context(), Remove))
	})
}

func TestCancelDuringTheFirstPoll(t *testing.T) {
	c := newFakeCluster()
	c.err = errors.New("cut short")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, c.wait(ctx, Stop), context.Canceled)
}
