package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/ops/backup"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// fakeNode is a gRPC server that acts as the leader of every shard and injects failures.
type fakeNode struct {
	kvdv1.UnimplementedClusterServer
	kvdv1.UnimplementedBackupServer
	kvdv1.UnimplementedGossipServer
	kvdv1.UnimplementedOperatorServer
	addr string
	id   uint64 // defaults to 1

	mu           sync.Mutex
	opens        int                              // number of exports opened for shard 2
	failExports  int                              // number of shard 2 exports that fail after one page
	failImportAt int                              // if positive, imports fail from this call onward
	imported     map[string]*kvdv1.BackupItem     // by key
	pages        map[uint32][][]*kvdv1.BackupItem // by shard
	onRead       func()                           // optional hook called by ReadExport
	importGate   chan struct{}                    // if set, Import blocks until it is closed

	members        []*kvdv1.MemberStatus
	notReady       bool   // makes Members fail
	drainErr       error  // returned by Drain and Decommission
	onDecommission func() // optional hook called by Decommission
	gossip         *kvdv1.LivenessResponse
	diskFull       bool          // makes Import fail
	exportTimeout  time.Duration // time left for the last OpenExport call
	exportErr      error         // returned by OpenExport
	cluster        string        // defaults to "fake"
	addNamespace   bool          // adds a namespace after the first metadata export
	calls          int           // number of metadata exports and token revocations

	leaderless bool                     // the meta group has no leader
	namespaces []*kvdv1.NamespaceInfo   // returned by ListNamespaces, and exported
	plan       *kvdv1.RebalanceResponse // returned by Rebalance
	replicas   []*kvdv1.ShardReplica    // returned by Shards
	transfers  map[uint32]uint64        // leadership transfer targets by shard
}

// network connects kvctl to the fake nodes of all tests.
var network memnet.Network

// newTestRoot returns a root command that uses the in-memory network.
func newTestRoot() *cobra.Command { return newRootWith(&settings{dialer: network.Dial}) }

// newFakeNode starts a node on an in-memory network, so a test that depends on a timeout can run in
// virtual time.
func newFakeNode(t *testing.T) *fakeNode {
	l, err := network.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	n := &fakeNode{
		addr: l.Addr().String(), imported: map[string]*kvdv1.BackupItem{}, pages: map[uint32][][]*kvdv1.BackupItem{},
	}
	for shard := uint32(1); shard <= 3; shard++ {
		for page := range 3 {
			var items []*kvdv1.BackupItem
			for i := range 5 {
				items = append(items, &kvdv1.BackupItem{
					NamespaceId: 1, Key: fmt.Appendf(nil, "%d/%d/%d", shard, page, i), Value: bytes.Repeat([]byte("v"), 1000),
				})
			}
			n.pages[shard] = append(n.pages[shard], items)
		}
	}
	s := grpc.NewServer()
	kvdv1.RegisterClusterServer(s, n)
	kvdv1.RegisterBackupServer(s, n)
	kvdv1.RegisterGossipServer(s, n)
	kvdv1.RegisterOperatorServer(s, n)
	served := make(chan error, 1)
	go func() { served <- s.Serve(l) }()
	t.Cleanup(func() {
		s.Stop()
		if err := <-served; !errors.Is(err, grpc.ErrServerStopped) { // Stop may run before Serve
			require.NoError(t, err)
		}
	})
	return n
}

func injectedError(code codes.Code, why kvdv1.ErrorDetail_Reason) error {
	return errorWith(code, &kvdv1.ErrorDetail{Reason: why})
}

func errorWith(code codes.Code, detail *kvdv1.ErrorDetail) error {
	st, err := status.New(code, "injected failure").WithDetails(detail)
	if err != nil {
		panic(err)
	}
	return st.Err()
}

func (n *fakeNode) run(t *testing.T, stdin []byte, args ...string) (out, errOut []byte, err error) {
	return n.runFrom(t.Context(), bytes.NewReader(stdin), args...)
}

func (n *fakeNode) runFrom(ctx context.Context, stdin io.Reader, args ...string) (out, errOut []byte, err error) {
	var o, e bytes.Buffer
	root := newTestRoot()
	root.SetOut(&o)
	root.SetErr(&e)
	root.SetIn(stdin)
	root.SetArgs(append([]string{"--endpoints", n.addr}, args...))
	err = execute(ctx, root)
	return o.Bytes(), e.Bytes(), err
}

func (n *fakeNode) Status(context.Context, *kvdv1.StatusRequest) (*kvdv1.StatusResponse, error) {
	return &kvdv1.StatusResponse{
		NodeId:    cmp.Or(n.id, 1),
		ClusterId: cmp.Or(n.cluster, "fake"),
		Address:   n.addr,
		Protocol:  compat.Protocol.Max,
	}, nil
}

func (n *fakeNode) Liveness(context.Context, *kvdv1.LivenessRequest) (*kvdv1.LivenessResponse, error) {
	if n.gossip == nil {
		return &kvdv1.LivenessResponse{}, nil
	}
	return n.gossip, nil
}

func (n *fakeNode) OpenExport(ctx context.Context, req *kvdv1.OpenExportRequest) (*kvdv1.OpenExportResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	deadline, _ := ctx.Deadline()
	n.exportTimeout = time.Until(deadline)
	if n.exportErr != nil {
		return nil, n.exportErr
	}
	if req.GetShard() == 0 {
		all := []*kvdv1.NamespaceInfo{{Id: 1, Name: "default", OneSided: true}}
		all = append(all, n.namespaces...)
		if n.calls++; n.addNamespace && n.calls > 1 {
			all = append(all, &kvdv1.NamespaceInfo{Id: 2, Name: "new", OneSided: true})
		}
		return &kvdv1.OpenExportResponse{
			Cluster: &kvdv1.BackupCluster{ClusterId: "fake", Shards: 3, HashSeed: 5, MaxInlineBytes: 1 << 20, Namespaces: all},
		}, nil
	}
	id := uint64(req.GetShard())
	if req.GetShard() == 2 {
		n.opens++
		id += 10 * uint64(n.opens)
	}
	sh := &kvdv1.BackupShard{Shard: req.GetShard(), Index: 100 + id, Term: 3}
	for _, p := range n.pages[req.GetShard()] {
		for _, it := range p {
			sh.Keys++
			sh.Bytes += backup.ItemBytes(it)
		}
	}
	return &kvdv1.OpenExportResponse{ExportId: id, Shard: sh}, nil
}

func (n *fakeNode) ReadExport(_ context.Context, req *kvdv1.ReadExportRequest) (*kvdv1.ReadExportResponse, error) {
	if n.onRead != nil {
		n.onRead()
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	shard, page := uint32(req.GetExportId()%10), 0
	if len(req.GetAfterKey()) > 0 {
		page = int(req.GetAfterKey()[2]-'0') + 1
	}
	if shard == 2 && page == 1 && n.failExports > 0 {
		n.failExports--
		return nil, injectedError(codes.Unauthenticated, kvdv1.ErrorDetail_REASON_SESSION_CLOSED)
	}
	if page == len(n.pages[shard]) {
		return &kvdv1.ReadExportResponse{}, nil
	}
	return &kvdv1.ReadExportResponse{Items: n.pages[shard][page], More: true}, nil
}

func (n *fakeNode) CloseExport(context.Context, *kvdv1.CloseExportRequest) (*kvdv1.CloseExportResponse, error) {
	return &kvdv1.CloseExportResponse{}, nil
}

func (n *fakeNode) ImportCluster(
	_ context.Context, req *kvdv1.ImportClusterRequest,
) (*kvdv1.ImportClusterResponse, error) {
	return &kvdv1.ImportClusterResponse{Namespaces: req.GetNamespaces()}, nil
}

func (n *fakeNode) Import(_ context.Context, req *kvdv1.ImportRequest) (*kvdv1.ImportResponse, error) {
	if n.importGate != nil {
		<-n.importGate
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.diskFull {
		detail := &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_READ_ONLY, RetryAfterMs: 100}
		return nil, errorWith(codes.ResourceExhausted, detail)
	}
	if n.failImportAt == 1 {
		return nil, injectedError(codes.InvalidArgument, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	}
	n.failImportAt = max(0, n.failImportAt-1)
	r := &kvdv1.ImportResponse{}
	for _, it := range req.GetItems() {
		if n.imported[string(it.GetKey())] != nil {
			r.Identical++
			continue
		}
		n.imported[string(it.GetKey())] = it
		r.Applied++
	}
	return r, nil
}

func (n *fakeNode) Members(context.Context, *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.leaderless {
		return nil, errLeaderless
	}
	if n.notReady {
		return nil, injectedError(codes.Unavailable, kvdv1.ErrorDetail_REASON_NOT_READY)
	}
	return &kvdv1.MembersResponse{LeaderNode: 1, Members: n.members}, nil
}

func (n *fakeNode) ListNamespaces(
	context.Context, *kvdv1.ListNamespacesRequest,
) (*kvdv1.ListNamespacesResponse, error) {
	if n.leaderless {
		return nil, errLeaderless
	}
	return &kvdv1.ListNamespacesResponse{Namespaces: n.namespaces}, nil
}

func (n *fakeNode) Rebalance(context.Context, *kvdv1.RebalanceRequest) (*kvdv1.RebalanceResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.leaderless {
		return nil, errLeaderless
	}
	if n.plan == nil {
		return &kvdv1.RebalanceResponse{}, nil
	}
	return n.plan, nil
}

func (n *fakeNode) Drain(context.Context, *kvdv1.DrainRequest) (*kvdv1.DrainResponse, error) {
	return &kvdv1.DrainResponse{}, n.drainErr
}

func (n *fakeNode) Decommission(context.Context, *kvdv1.DecommissionRequest) (*kvdv1.DecommissionResponse, error) {
	if n.onDecommission != nil {
		n.onDecommission()
	}
	return &kvdv1.DecommissionResponse{}, n.drainErr
}

func (n *fakeNode) Shards(_ context.Context, req *kvdv1.ShardsRequest) (*kvdv1.ShardsResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.replicas == nil {
		return nil, status.Error(codes.Unimplemented, "no replicas configured")
	}
	r := &kvdv1.ShardsResponse{}
	for _, x := range n.replicas {
		if len(req.GetShards()) == 0 || slices.Contains(req.GetShards(), x.GetShard()) {
			r.Replicas = append(r.Replicas, x)
		}
	}
	return r, nil
}

// TransferLeader rejects targets that are not voters, as a real leader does.
func (n *fakeNode) TransferLeader(
	_ context.Context, req *kvdv1.TransferLeaderRequest,
) (*kvdv1.TransferLeaderResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, x := range n.replicas {
		switch {
		case x.GetShard() != req.GetShard():
		case !slices.Contains(x.GetVoters(), req.GetToNode()):
			return nil, injectedError(codes.InvalidArgument, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
		default:
			if n.transfers == nil {
				n.transfers = map[uint32]uint64{}
			}
			n.transfers[req.GetShard()], x.LeaderNode = req.GetToNode(), req.GetToNode()
		}
	}
	return &kvdv1.TransferLeaderResponse{}, nil
}

func (n *fakeNode) ListTokens(context.Context, *kvdv1.ListTokensRequest) (*kvdv1.ListTokensResponse, error) {
	return &kvdv1.ListTokensResponse{}, nil
}

// RevokeToken times out on the first call, as during an election, then reports an unknown token.
func (n *fakeNode) RevokeToken(ctx context.Context, _ *kvdv1.RevokeTokenRequest) (*kvdv1.RevokeTokenResponse, error) {
	n.mu.Lock()
	n.calls++
	first := n.calls == 1
	n.mu.Unlock()
	if first {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return nil, injectedError(codes.NotFound, kvdv1.ErrorDetail_REASON_UNKNOWN_TOKEN)
}

var errLeaderless = injectedError(codes.Unavailable, kvdv1.ErrorDetail_REASON_NOT_LEADER)

func member(node uint64, addr string, state kvdv1.NodeState) *kvdv1.MemberStatus {
	return &kvdv1.MemberStatus{Node: &kvdv1.NodeRecord{NodeId: node, Address: addr, State: state}}
}

type writerFunc func([]byte)

func (s writerFunc) Write(b []byte) (int, error) {
	s(b)
	return len(b), nil
}

// An invalid argument produces a usage error that quotes it.
func TestInvalidArguments(t *testing.T) {
	n := newFakeNode(t)
	for want, args := range map[string][]string{
		"-1: shard and node IDs":          {"cluster", "transfer", "7", "-1"},
		"-12: shard and node IDs":         {"cluster", "transfer", "-12", "2"},
		"kvctl drain NODE":                {"drain", "-3"},
		"kvctl cluster shards [SHARD...]": {"cluster", "shards", "-3"},
		"-key: unknown flag":              {"get", "-key"},
		`shard ID "abc"`:                  {"cluster", "transfer", "abc", "1"},
		`shard ID "-1"`:                   {"cluster", "transfer", "--", "-1", "1"},
		`shard ID "4294967296"`:           {"cluster", "transfer", "4294967296", "1"},
		`node ID "x"`:                     {"cluster", "transfer", "1", "x"},
		`node ID "0"`:                     {"cluster", "transfer", "1", "0"},
		"SHARD NODE":                      {"cluster", "transfer", "1"},
		"--max-lag -1":                    {"cluster", "health", "--max-lag", "-1"},
		"--move-limit 5":                  {"cluster", "health", "--move-limit", "5"},
		"--limit x":                       {"ls", "--limit", "x"},
	} {
		_, _, err := n.run(t, nil, args...)
		require.ErrorContains(t, err, want, "%q", args)
		require.Equal(t, exitUsage, exitCode(err), "%q", args)
	}
}

// A token file that other users can read is accepted with a warning.
func TestTokenFileMode(t *testing.T) {
	n := newFakeNode(t)
	file := filepath.Join(t.TempDir(), "token")
	require.NoError(t, os.WriteFile(file, []byte("kvd_x"), 0o600))
	_, errOut, err := n.run(t, nil, "--token-file", file, "status")
	require.NoError(t, err)
	require.Empty(t, string(errOut))
	require.NoError(t, os.Chmod(file, 0o640))
	_, errOut, err = n.run(t, nil, "--token-file", file, "status")
	require.NoError(t, err)
	require.Contains(t, string(errOut), "0640")
	require.Equal(t, 1, bytes.Count(errOut, []byte("\n")))
}

// Connecting to an unresponsive node fails after --connect-timeout, even if --timeout is much
// longer.
func TestConnectTimeout(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		l, err := network.Listen("tcp", "127.0.0.1:0") // accepts connections but never responds
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, l.Close()) })
		n := &fakeNode{addr: l.Addr().String()}
		_, _, err = n.run(t, nil, "--timeout", "1h", "--connect-timeout", "100ms", "status")
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		_, _, err = n.run(t, nil, "--connect-timeout", "0s", "status")
		require.ErrorContains(t, err, "--connect-timeout")
	})
}

func TestURLsSelectTheirDirectory(t *testing.T) {
	for line, want := range map[string]string{
		"get s3://b/t=0%3A0/k#1":               "s3://b/t=0%3A0/",
		"stat s3://b/k?region=r":               "s3://b/?region=r",
		"cp s3://b/d/1/k s3://b/d/2/k":         "s3://b/d/",
		"mv --prefix s3://b/d/1/ s3://b/d/2":   "s3://b/d/",
		"del --prefix s3://b/d":                "s3://b/d",
		"tag s3://b/d v1":                      "s3://b/d",
		"resolve s3://b/d --rollback":          "s3://b/d",
		"-n other put s3://looks/like/a/url v": "other",
	} {
		s := &settings{dialer: func(context.Context, string) (net.Conn, error) { return nil, syscall.ECONNREFUSED }}
		root := newRootWith(s)
		root.SetArgs(append(strings.Fields(line), "--endpoints=127.0.0.1:1", "--timeout=10ms"))
		require.NotEqual(t, exitUsage, exitCode(execute(t.Context(), root)), line)
		require.Equal(t, want, s.namespace, line)
	}
}

func TestMistakenURLs(t *testing.T) {
	for line, want := range map[string]string{
		"warm my-bucket/x":                   "lacks a scheme",
		"tag my-bucket/x v1":                 "lacks a scheme",
		"ls my-bucket/x":                     "lacks a scheme",
		"-n my-bucket/x ls":                  "lacks a scheme",
		"namespace create n --origin s3/b/x": "lacks a scheme",
		"token create t --grant b/x:read":    "lacks a scheme",
		"warm s3:/my-bucket/x":               "must start with s3://",
		"put s3:/my-bucket/x v":              "must start with s3://",
		"warm /data":                         "file:///",
		"revisions":                          "name a URL",
		"get s3://b/d/":                      "add the name of an object",
		"cp k s3://b/k":                      "two URLs or two keys",
		"cp s3://a/k s3://b/k":               "within one bucket",
	} {
		root := newTestRoot()
		root.SetArgs(append(strings.Fields(line), "--endpoints=127.0.0.1:1"))
		require.ErrorContains(t, execute(t.Context(), root), want, line)
	}
}

func TestWaitContext(t *testing.T) {
	for args, limited := range map[string]bool{
		"flush":                        false,
		"flush --timeout 10s":          true,
		"flush --timeout 1s --wait 1h": false,
		"warm":                         false,
		"--timeout 1h warm":            true,
	} {
		cmd, flags, err := newRoot().Find(strings.Fields(args))
		require.NoError(t, err)
		require.NoError(t, cmd.ParseFlags(flags))
		cmd.SetContext(context.Background())
		ctx, cancel := (&settings{timeout: time.Hour}).waitContext(cmd)
		_, hasDeadline := ctx.Deadline()
		cancel()
		require.Equal(t, limited, hasDeadline, args)
	}
}

// A cluster that does not hold its state's lease is not out of space.
func TestExitCodeOfRefusals(t *testing.T) {
	t.Parallel()
	for reason, want := range map[kvdv1.ErrorDetail_Reason]int{
		kvdv1.ErrorDetail_REASON_REPLACED:       exitDenied,
		kvdv1.ErrorDetail_REASON_AWAITING_LEASE: exitUnavailable,
		kvdv1.ErrorDetail_REASON_READ_ONLY:      exitExhausted,
	} {
		n := newFakeNode(t)
		n.members = []*kvdv1.MemberStatus{member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE)}
		n.drainErr = injectedError(codes.FailedPrecondition, reason)
		_, _, err := n.run(t, nil, "decommission", "1", "--yes")
		require.ErrorContains(t, err, "injected failure")
		require.Equal(t, want, exitCode(err), reason)
	}
}

// A script repeats a command that timed out, which it must not do once the destination is written.
func TestExitCodeOfUnfinishedRename(t *testing.T) {
	timedOut := fmt.Errorf("%w: %w", kvd.ErrSourceRemains, context.DeadlineExceeded)
	require.Equal(t, exitUnknown, exitCode(timedOut))
}
