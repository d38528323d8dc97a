package admin

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Report discovers all nodes from one endpoint and takes the member list from the meta group
// leader.
func TestReport(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		nodes := []*fakeNode{{}, {}, {}}
		a := startNodes(t, time.Minute, nodes...)
		s, err := a.Report(ctxFor(t, time.Minute))
		require.NoError(t, err)
		require.Equal(t, "c", s.ClusterID)
		require.Len(t, s.Nodes, 3)
		for i, n := range s.Nodes {
			require.NoError(t, n.Err)
			require.NoError(t, n.ReplicasErr)
			require.Equal(t, uint64(i+1), n.NodeID)
			require.Equal(t, uint64(i+1), n.Status.GetNodeId())
			require.Len(t, n.Replicas, 1)
			require.Equal(t, i == 0, n.Gossip != nil, "gossip is enabled only on node 1")
			require.Equal(t, i != 0, n.NoGossip)
			require.Equal(t, int64(1), nodes[i].shardsCalls.Load(), "replicas must not be refetched if all nodes respond")
		}
		require.NoError(t, s.MembersErr)
		require.Equal(t, uint64(2), s.Members[0].GetNode().GetNodeId())
		require.Equal(t, []string{"few zones"}, s.Placement)

		views := a.Liveness(ctxFor(t, time.Minute), map[uint64]string{1: s.Nodes[0].Address, 2: s.Nodes[1].Address})
		require.Len(t, views, 2)
		require.True(t, views[1].GetEnabled())
		require.False(t, views[2].GetEnabled())
	})
}

// Report waits for hung nodes concurrently and then refreshes the other nodes' state.
func TestReportHungNodes(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		nodes := []*fakeNode{
			{}, {hangStatus: true}, {hangStatus: true}, {hangStatus: true}, {hangShards: true}, {hangStatus: true},
		}
		nodes[0].hangMembers = true
		hanging := &gauge{}
		for _, n := range nodes {
			n.hanging = hanging
		}
		const timeout = time.Second
		a := startNodes(t, timeout, nodes...)
		s, err := a.Report(ctxFor(t, time.Minute))
		require.NoError(t, err)
		require.Len(t, s.Nodes, 6)
		for i, n := range s.Nodes {
			require.Equal(t, uint64(i+1), n.NodeID, "a hung node's ID comes from the member list")
			if nodes[i].hangStatus {
				require.ErrorIs(t, n.Err, kvd.ErrUnavailable)
				require.Nil(t, n.Status)
			} else {
				require.NoError(t, n.Err)
			}
		}
		require.ErrorIs(t, s.Nodes[4].ReplicasErr, kvd.ErrUnavailable)
		require.Equal(t, uint64(2), s.Nodes[0].Replicas[0].GetTerm(), "replicas must be refetched after the timeout")
		require.NoError(t, s.MembersErr, "the second node must provide the member list")
		require.Equal(t, uint64(5), s.Members[0].GetNode().GetNodeId())
		hanging.mu.Lock()
		defer hanging.mu.Unlock()
		require.Equal(t, 4, hanging.mu.peak, "hung nodes must be queried concurrently")
	})
}

// Report fails on an authorization error or a cluster ID mismatch, but not on unreachable nodes.
func TestReportErrors(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		a := startNodes(t, time.Minute, &fakeNode{denied: true}, &fakeNode{denied: true})
		_, err := a.Report(ctxFor(t, time.Minute))
		require.ErrorIs(t, err, kvd.ErrDenied)

		a = startNodes(t, time.Minute, &fakeNode{}, &fakeNode{status: &kvdv1.StatusResponse{ClusterId: "other", NodeId: 2}})
		_, err = a.Report(ctxFor(t, time.Minute))
		require.ErrorIs(t, err, kvd.ErrWrongCluster)
		require.ErrorContains(t, err, "cluster other")

		a = dial(t, kvd.Config{Endpoints: []string{deadAddr}})
		s, err := a.Report(ctxFor(t, time.Minute))
		require.NoError(t, err, "an unreachable cluster is a valid report")
		require.ErrorIs(t, s.Nodes[0].Err, kvd.ErrUnavailable)
		require.ErrorIs(t, s.MembersErr, kvd.ErrUnavailable)

		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		_, err = a.Report(ctx)
		require.ErrorIs(t, err, context.Canceled)
	})
}
