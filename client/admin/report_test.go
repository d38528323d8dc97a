package admin

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
)

// fakeNode serves the admin RPCs and can be configured to hang.
type fakeNode struct {
	kvdv1.UnimplementedClusterServer
	kvdv1.UnimplementedOperatorServer
	kvdv1.UnimplementedGossipServer
	status      *kvdv1.StatusResponse
	denied      bool
	hangStatus  bool
	hangShards  bool
	hangMembers bool
	shardsCalls atomic.Int64
	hanging     *gauge // counts hung Status calls; shared between nodes
}

// gauge tracks a count and its maximum.
type gauge struct {
	mu struct {
		sync.Mutex
		now, peak int
	}
}

func (g *gauge) add(n int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.now += n
	g.mu.peak = max(g.mu.peak, g.mu.now)
}

func (n *fakeNode) Status(ctx context.Context, _ *kvdv1.StatusRequest) (*kvdv1.StatusResponse, error) {
	if n.hangStatus {
		n.hanging.add(1)
		<-ctx.Done()
		n.hanging.add(-1)
		return nil, ctx.Err()
	}
	return n.status, nil
}

func (n *fakeNode) Shards(ctx context.Context, _ *kvdv1.ShardsRequest) (*kvdv1.ShardsResponse, error) {
	calls := n.shardsCalls.Add(1)
	switch {
	case n.hangShards:
		<-ctx.Done()
		return nil, ctx.Err()
	case n.denied:
		return nil, status.Error(codes.PermissionDenied, "admin rights required")
	}
	return &kvdv1.ShardsResponse{NodeId: n.status.GetNodeId(), Replicas: []*kvdv1.ShardReplica{{Shard: 0, Leading: n.status.GetNodeId() == 2, Term: uint64(calls)}}}, nil
}

func (n *fakeNode) Liveness(context.Context, *kvdv1.LivenessRequest) (*kvdv1.LivenessResponse, error) {
	return &kvdv1.LivenessResponse{Enabled: n.status.GetNodeId() == 1}, nil
}

func (n *fakeNode) Members(ctx context.Context, _ *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error) {
	if n.hangMembers {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return &kvdv1.MembersResponse{Members: []*kvdv1.MemberStatus{{Node: &kvdv1.NodeRecord{NodeId: n.status.GetNodeId()}}}}, nil
}

func (n *fakeNode) Rebalance(_ context.Context, req *kvdv1.RebalanceRequest) (*kvdv1.RebalanceResponse, error) {
	if !req.GetDryRun() {
		return nil, status.Error(codes.Internal, "expected a dry run")
	}
	return &kvdv1.RebalanceResponse{Problems: []string{"few zones"}}, nil
}

// startNodes serves nodes that name each other, and gives an Admin that knows the first
// of them.
func startNodes(t *testing.T, timeout time.Duration, nodes ...*fakeNode) *Client {
	var members []*kvdv1.Member
	for i, n := range nodes {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		members = append(members, &kvdv1.Member{NodeId: uint64(i + 1), Address: l.Addr().String()})
		if n.status == nil {
			n.status = &kvdv1.StatusResponse{ClusterId: "c", NodeId: uint64(i + 1)}
		}
		g := grpc.NewServer()
		kvdv1.RegisterClusterServer(g, n)
		kvdv1.RegisterOperatorServer(g, n)
		kvdv1.RegisterGossipServer(g, n)
		done := make(chan struct{})
		go func() {
			defer close(done)
			_ = g.Serve(l) // ends with Stop
		}()
		t.Cleanup(func() {
			g.Stop()
			<-done
		})
	}
	for _, n := range nodes {
		n.status.Members = members
	}
	a, err := Dial(client.Config{Endpoints: []string{members[0].GetAddress()}, ConnectTimeout: timeout})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, a.Close()) })
	return a
}

// Report discovers all nodes from one endpoint and takes the member list from the meta group
// leader.
func TestReport(t *testing.T) {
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
}

// Report waits for hung nodes concurrently and then refreshes the other nodes' state.
func TestReportHungNodes(t *testing.T) {
	nodes := []*fakeNode{{}, {hangStatus: true}, {hangStatus: true}, {hangStatus: true}, {hangShards: true}, {hangStatus: true}}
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
			require.ErrorIs(t, n.Err, client.ErrUnavailable)
			require.Nil(t, n.Status)
		} else {
			require.NoError(t, n.Err)
		}
	}
	require.ErrorIs(t, s.Nodes[4].ReplicasErr, client.ErrUnavailable)
	require.Equal(t, uint64(2), s.Nodes[0].Replicas[0].GetTerm(), "replicas must be refetched after the timeout")
	require.NoError(t, s.MembersErr, "the second node must provide the member list")
	require.Equal(t, uint64(5), s.Members[0].GetNode().GetNodeId())
	hanging.mu.Lock()
	defer hanging.mu.Unlock()
	require.Equal(t, 4, hanging.mu.peak, "hung nodes must be queried concurrently")
}

// Authorization and cluster mismatches fail the report, but unreachable nodes do not.
func TestReportErrors(t *testing.T) {
	a := startNodes(t, time.Minute, &fakeNode{denied: true}, &fakeNode{denied: true})
	_, err := a.Report(ctxFor(t, time.Minute))
	require.ErrorIs(t, err, client.ErrDenied)

	a = startNodes(t, time.Minute, &fakeNode{}, &fakeNode{status: &kvdv1.StatusResponse{ClusterId: "other", NodeId: 2}})
	_, err = a.Report(ctxFor(t, time.Minute))
	require.ErrorIs(t, err, client.ErrWrongCluster)
	require.ErrorContains(t, err, "cluster other")

	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, l.Close())
	a, err = Dial(client.Config{Endpoints: []string{l.Addr().String()}})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, a.Close()) })
	s, err := a.Report(ctxFor(t, time.Minute))
	require.NoError(t, err, "an unreachable cluster is a valid report")
	require.ErrorIs(t, s.Nodes[0].Err, client.ErrUnavailable)
	require.ErrorIs(t, s.MembersErr, client.ErrUnavailable)

	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_, err = a.Report(ctx)
	require.ErrorIs(t, err, context.Canceled)
}

func ctxFor(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}
