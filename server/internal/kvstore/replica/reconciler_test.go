package replica

import (
	"context"
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func (f *fixture) Self() *kvdv1.Identity                      { return &kvdv1.Identity{NodeId: 1} }
func (f *fixture) Node(uint64) *kvdv1.NodeRecord              { return nil }
func (f *fixture) Nodes() ([]*kvdv1.NodeRecord, uint64)       { return f.identity.Spec.GetNodes(), 1 }
func (f *fixture) IsMember(i *kvdv1.Identity, id uint64) bool { return i.GetNodeId() == id }

// fakeCluster implements Placement and peer.Dialer with fixed responses.
type fakeCluster struct {
	grpc.ClientConnInterface
	desired  []uint64
	observed *kvdv1.ShardReport
	response proto.Message // nil if peers are unreachable
}

func (c *fakeCluster) Desired(uint32) []uint64                { return c.desired }
func (c *fakeCluster) Observed(uint32) *kvdv1.ShardReport     { return c.observed }
func (c *fakeCluster) ConnTo(uint64) grpc.ClientConnInterface { return c }

func (c *fakeCluster) Invoke(_ context.Context, _ string, _, resp any, _ ...grpc.CallOption) error {
	if c.response == nil {
		return io.EOF
	}
	proto.Merge(resp.(proto.Message), c.response)
	return nil
}

func TestRemovalRequiresLeaderConfirmation(t *testing.T) {
	conf := func(shard uint32, voters ...uint64) *kvdv1.ShardReport {
		return &kvdv1.ShardReport{Shard: shard, ConfigId: 9, Voters: voters}
	}
	response := func(from uint64, r *kvdv1.ShardReport) proto.Message {
		return &kvdv1.ConfigurationResponse{Self: &kvdv1.Identity{NodeId: from}, Report: r}
	}
	f := newFixture(t)
	require.NoError(t, f.create(2, 1, 1))
	r := f.Get(2)
	cluster := &fakeCluster{observed: conf(2, 2)}
	c := NewReconciler(f.Manager, cluster, cluster, syncutil.NewSignal())
	require.False(t, c.pending(r), "a new replica has a grace period")
	f.clock.Advance(emptyGracePeriod)
	cluster.desired = []uint64{1}
	require.False(t, c.pending(r), "the replica is about to become a member")
	cluster.desired = nil

	for name, resp := range map[string]proto.Message{
		"no leader":      nil,
		"still a member": response(2, conf(2, 1, 2)),
		"wrong node":     response(3, conf(2, 2)),
		"wrong shard":    response(2, conf(4, 2)),
		"no voters":      response(2, conf(2)),
	} {
		cluster.response = resp
		require.ErrorIs(t, c.Step(t.Context(), r), errUnconfirmed, name)
		require.Same(t, r, f.Get(2), name)
	}
	cluster.response = response(2, conf(2, 2))
	require.NoError(t, c.Step(t.Context(), r))
	require.Nil(t, f.Get(2))
}

func TestUnresponsiveLearnerIsReplaced(t *testing.T) {
	f := newFixture(t)
	r := f.Get(1)
	testutil.Eventually(t, "the replica leads", func() bool { return r.ServedTerm() != 0 })
	cluster := &fakeCluster{desired: []uint64{2}, response: &kvdv1.ReplicaResponse{}}
	c := NewReconciler(f.Manager, cluster, cluster, syncutil.NewSignal())
	step := func() (learners []uint64) {
		require.NoError(t, c.Step(t.Context(), r))
		return r.Report().GetLearners()
	}
	for range 2 {
		require.Equal(t, []uint64{2}, step())
		testutil.Eventually(t, "the learner is inactive", func() bool {
			followers := r.Raft.Status().Followers
			return len(followers) == 1 && !followers[0].Active
		})
		require.Equal(t, []uint64{2}, step(), "the timeout has not passed")
		f.clock.Advance(meta.LearnerTimeout + 1)
		require.Empty(t, step())
	}
}
