package admin

import (
	"context"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var network memnet.Network

const deadAddr = "127.0.0.1:1"

// fakeNode serves the admin RPCs and can be configured to hang.
type fakeNode struct {
	kvdv1.UnimplementedClusterServer
	kvdv1.UnimplementedOperatorServer
	kvdv1.UnimplementedGossipServer
	status      *kvdv1.StatusResponse
	addr        string
	calls       atomic.Int64 // namespace and leadership RPCs served
	statusDelay time.Duration
	denied      bool
	hangStatus  bool
	hangShards  bool
	hangMembers bool
	unsaved     *kvdv1.NamespaceInfo // created by a request whose response is lost, and never saved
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
	syncutil.Sleep(ctx, n.statusDelay)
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
	return &kvdv1.ShardsResponse{
		Replicas: []*kvdv1.ShardReplica{{Shard: 0, Leading: n.status.GetNodeId() == 2, Term: uint64(calls)}},
	}, nil
}

func (n *fakeNode) Liveness(context.Context, *kvdv1.LivenessRequest) (*kvdv1.LivenessResponse, error) {
	return &kvdv1.LivenessResponse{Enabled: n.status.GetNodeId() == 1}, nil
}

func (n *fakeNode) Members(ctx context.Context, _ *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error) {
	if n.hangMembers {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return &kvdv1.MembersResponse{
		Members: []*kvdv1.MemberStatus{{Node: &kvdv1.NodeRecord{NodeId: n.status.GetNodeId()}}},
	}, nil
}

func (n *fakeNode) Rebalance(_ context.Context, req *kvdv1.RebalanceRequest) (*kvdv1.RebalanceResponse, error) {
	if !req.GetDryRun() {
		return nil, status.Error(codes.Internal, "expected a dry run")
	}
	return &kvdv1.RebalanceResponse{Problems: []string{"few zones"}}, nil
}

func ctxFor(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

// CreateNamespace redirects to node 2, which plays the meta group leader.
func (n *fakeNode) CreateNamespace(
	_ context.Context, req *kvdv1.CreateNamespaceRequest,
) (*kvdv1.CreateNamespaceResponse, error) {
	isFirst := n.calls.Add(1) == 1
	switch {
	case n.unsaved != nil && isFirst:
		return nil, failWith(&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN})
	case n.unsaved != nil:
		return nil, failWith(&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_ALREADY_EXISTS})
	case n.status.GetNodeId() != 2:
		return nil, failWith(&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_LEADER, LeaderNode: 2})
	}
	ns := &kvdv1.NamespaceInfo{Id: 2, Name: req.GetName(), OneSided: !req.GetTwoSidedOnly(), Immutable: req.GetImmutable()}
	return &kvdv1.CreateNamespaceResponse{Namespace: ns}, nil
}

func (n *fakeNode) ListNamespaces(
	context.Context, *kvdv1.ListNamespacesRequest,
) (*kvdv1.ListNamespacesResponse, error) {
	n.calls.Add(1)
	if n.unsaved != nil {
		return &kvdv1.ListNamespacesResponse{Namespaces: []*kvdv1.NamespaceInfo{n.unsaved}}, nil
	}
	return &kvdv1.ListNamespacesResponse{}, nil
}

func (n *fakeNode) UpdateNamespace(
	context.Context, *kvdv1.UpdateNamespaceRequest,
) (*kvdv1.UpdateNamespaceResponse, error) {
	return nil, failWith(&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_SAVED})
}

func (n *fakeNode) TransferLeader(
	context.Context, *kvdv1.TransferLeaderRequest,
) (*kvdv1.TransferLeaderResponse, error) {
	n.calls.Add(1)
	return &kvdv1.TransferLeaderResponse{}, nil
}

func failWith(d *kvdv1.ErrorDetail) error {
	st, _ := status.New(codes.Unavailable, d.GetReason().String()).WithDetails(d)
	return st.Err()
}

func (n *fakeNode) checkCluster(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, h grpc.UnaryHandler,
) (any, error) {
	for _, want := range metadata.ValueFromIncomingContext(ctx, kvdv1.ClusterIDHeader) {
		if id := n.status.GetClusterId(); id != "" && id != want {
			return nil, failWith(&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_WRONG_CLUSTER})
		}
	}
	return h(ctx, req)
}

// serve starts nodes as the members of a cluster and returns the first node.
func serve(t *testing.T, clusterID string, nodes ...*fakeNode) *fakeNode {
	var members []*kvdv1.Member
	for i, n := range nodes {
		n.addr = network.FreeAddr()
		members = append(members, &kvdv1.Member{NodeId: uint64(i + 1), Address: n.addr})
	}
	for i, n := range nodes {
		if n.status == nil {
			n.status = &kvdv1.StatusResponse{ClusterId: clusterID, NodeId: uint64(i + 1)}
		}
		n.status.Members = members
		n.status.Protocol = compat.Protocol.Max
		l, err := network.Listen("tcp", n.addr)
		require.NoError(t, err)
		g := grpc.NewServer(grpc.UnaryInterceptor(n.checkCluster))
		kvdv1.RegisterClusterServer(g, n)
		kvdv1.RegisterOperatorServer(g, n)
		kvdv1.RegisterGossipServer(g, n)
		go func() { _ = g.Serve(l) }()
		t.Cleanup(g.Stop)
	}
	return nodes[0]
}

func dial(t *testing.T, cfg kvd.Config) *Client {
	cfg.Dialer = network.Dial
	a, err := Dial(cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, a.Close()) })
	return a
}

// startNodes starts cluster "c" and returns a Client whose only endpoint is the first node.
func startNodes(t *testing.T, timeout time.Duration, nodes ...*fakeNode) *Client {
	return dial(t, kvd.Config{Endpoints: []string{serve(t, "c", nodes...).addr}, ConnectTimeout: timeout})
}

func runVirtual(t *testing.T, name string, f func(t *testing.T)) {
	t.Run(name, func(t *testing.T) { testutil.Bubble(t, f) })
}

func TestInvalidCredentials(t *testing.T) {
	for _, cfg := range []kvd.Config{
		{Endpoints: []string{"10.1.2.3:7400"}, Token: "t"},
		{Endpoints: []string{deadAddr}, Token: "t\nx"},
		{Endpoints: []string{deadAddr}, TokenFile: filepath.Join(t.TempDir(), "missing")},
	} {
		_, err := Dial(cfg)
		require.ErrorIs(t, err, kvd.ErrInvalid)
	}
}

func TestCreateNamespace(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		a := dial(t, kvd.Config{Endpoints: []string{deadAddr, serve(t, "c", &fakeNode{}, &fakeNode{}).addr}})
		ns, err := a.CreateNamespace(t.Context(), NamespaceSpec{Name: "train", Immutable: true})
		require.NoError(t, err)
		want := Namespace{ID: 2, Name: "train", Immutable: true, OneSided: true}
		require.Equal(t, want, ns)
		_, err = a.CreateNamespace(t.Context(), NamespaceSpec{})
		require.ErrorIs(t, err, kvd.ErrInvalid)
	})
}

func TestRetriedCreationSucceedsOnlyIfItIsSaved(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		node := &fakeNode{unsaved: &kvdv1.NamespaceInfo{Id: 2, Name: "train", Origin: "s3://bucket/", OneSided: true}}
		a := dial(t, kvd.Config{Endpoints: []string{serve(t, "c", node).addr}})
		_, err := a.CreateNamespace(t.Context(), NamespaceSpec{Name: "train", Origin: "s3://bucket"})
		require.ErrorIs(t, err, kvd.ErrNotSaved)
	})
}

func TestStatus(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		a := dial(t, kvd.Config{Endpoints: []string{deadAddr, serve(t, "c", &fakeNode{}, &fakeNode{}).addr}})
		nodes, err := a.Status(t.Context())
		require.NoError(t, err)
		require.Len(t, nodes, 3)
		require.EqualValues(t, 1, nodes[0].Status.GetNodeId())
		require.EqualValues(t, 2, nodes[1].Status.GetNodeId())
		require.ErrorIs(t, nodes[2].Err, kvd.ErrUnavailable)
	})
}

// If a node of another cluster takes over a member's address, Status reports an error for that
// member only.
func TestStatusMemberAddressReused(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, id := range []string{"", "c"} {
			n := serve(t, "c", &fakeNode{}, &fakeNode{status: &kvdv1.StatusResponse{ClusterId: "other", NodeId: 2}})
			nodes, err := dial(t, kvd.Config{Endpoints: []string{n.addr}, ClusterID: id}).Status(t.Context())
			require.NoError(t, err)
			require.Len(t, nodes, 2)
			require.NoError(t, nodes[0].Err)
			require.EqualValues(t, 2, nodes[1].NodeID)
			require.Nil(t, nodes[1].Status)
			require.ErrorIs(t, nodes[1].Err, kvd.ErrWrongCluster)
		}
	})
}

func TestStatusListsEachNodeWithoutID(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		joining := func(advertised string) *fakeNode {
			return &fakeNode{status: &kvdv1.StatusResponse{Address: advertised}}
		}
		n := serve(t, "c", &fakeNode{}, joining("a:1"), joining("b:1"), joining("b:1"))
		nodes, err := dial(t, kvd.Config{Endpoints: []string{n.addr}}).Status(t.Context())
		require.NoError(t, err)
		require.Len(t, nodes, 3)
	})
}

func TestUnavailable(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		a := dial(t, kvd.Config{Endpoints: []string{deadAddr}})
		_, err := a.Status(t.Context())
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		_, err = a.Namespaces(t.Context())
		require.ErrorIs(t, err, kvd.ErrUnavailable)

		// A node that has not joined any cluster does not cause a cluster ID mismatch error.
		a = dial(t, kvd.Config{Endpoints: []string{serve(t, "", &fakeNode{}).addr}, ClusterID: "c"})
		_, err = a.Status(t.Context())
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.NotErrorIs(t, err, kvd.ErrWrongCluster)
	})
}

func TestClusterMismatch(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		mine, other := serve(t, "c", &fakeNode{}, &fakeNode{}), serve(t, "other", &fakeNode{})
		for _, call := range []func(a *Client) error{
			func(a *Client) error { _, err := a.Status(ctx); return err },
			func(a *Client) error { _, err := a.Report(ctx); return err },
			func(a *Client) error { _, err := a.Shards(ctx); return err },
			func(a *Client) error { _, err := a.Namespaces(ctx); return err },
			func(a *Client) error { _, err := a.CreateNamespace(ctx, NamespaceSpec{Name: "train"}); return err },
			func(a *Client) error { return a.TransferLeader(ctx, 1, 2) },
		} {
			mine.calls.Store(0)
			for _, cfg := range []kvd.Config{
				{Endpoints: []string{mine.addr, other.addr}},
				{Endpoints: []string{other.addr, mine.addr}},
				{Endpoints: []string{other.addr, mine.addr}, ClusterID: "c"},
				{Endpoints: []string{other.addr}, ClusterID: "c"},
			} {
				err := call(dial(t, cfg))
				require.ErrorIs(t, err, kvd.ErrWrongCluster)
				require.ErrorContains(t, err, other.addr)
			}
			require.Zero(t, mine.calls.Load()+other.calls.Load())
			for _, id := range []string{"", "c"} {
				require.NoError(t, call(dial(t, kvd.Config{Endpoints: []string{deadAddr, mine.addr}, ClusterID: id})))
			}
		}
	})
}

// An endpoint of another cluster may respond too late for discovery to notice the mismatch.
// Requests to it must still have no effect.
func TestLateClusterMismatch(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		mine, other := serve(t, "c", &fakeNode{}), serve(t, "other", &fakeNode{statusDelay: time.Second})
		a := dial(t, kvd.Config{Endpoints: []string{other.addr, mine.addr}})
		require.ErrorIs(t, a.TransferLeader(t.Context(), 1, 2), kvd.ErrWrongCluster)
		require.Zero(t, other.calls.Load())
	})
}
