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
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/backup"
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
	diskFull       bool      // makes Import fail
	exportDeadline time.Time // deadline of the last OpenExport call
	exportErr      error     // returned by OpenExport
	cluster        string    // defaults to "fake"
	addNamespace   bool      // adds a namespace after the first metadata export
	calls          int       // number of metadata exports and token revocations

	leaderless bool                     // the meta group has no leader
	plan       *kvdv1.RebalanceResponse // returned by Rebalance
	replicas   []*kvdv1.ShardReplica    // returned by Shards
	transfers  map[uint32]uint64        // leadership transfer targets by shard
}

func newFakeNode(t *testing.T) *fakeNode {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	n := &fakeNode{addr: l.Addr().String(), imported: map[string]*kvdv1.BackupItem{}, pages: map[uint32][][]*kvdv1.BackupItem{}}
	for shard := uint32(1); shard <= 3; shard++ {
		for page := range 3 {
			var items []*kvdv1.BackupItem
			for i := range 5 {
				items = append(items, &kvdv1.BackupItem{NamespaceId: 1, Key: fmt.Appendf(nil, "%d/%d/%d", shard, page, i), Value: bytes.Repeat([]byte("v"), 1000)})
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

func (n *fakeNode) Status(context.Context, *kvdv1.StatusRequest) (*kvdv1.StatusResponse, error) {
	return &kvdv1.StatusResponse{NodeId: cmp.Or(n.id, 1), ClusterId: cmp.Or(n.cluster, "fake"), Address: n.addr}, nil
}

func injectedError(code codes.Code, why kvdv1.ErrorDetail_Reason) error {
	st, err := status.New(code, "injected failure").WithDetails(&kvdv1.ErrorDetail{Reason: why})
	if err != nil {
		panic(err)
	}
	return st.Err()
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
	n.exportDeadline, _ = ctx.Deadline()
	if n.exportErr != nil {
		return nil, n.exportErr
	}
	if req.GetShard() == 0 {
		all := []*kvdv1.NamespaceInfo{{Id: 1, Name: "default", OneSided: true}}
		if n.calls++; n.addNamespace && n.calls > 1 {
			all = append(all, &kvdv1.NamespaceInfo{Id: 2, Name: "new", OneSided: true})
		}
		return &kvdv1.OpenExportResponse{Cluster: &kvdv1.BackupCluster{ClusterId: "fake", Shards: 3, HashSeed: 5, MaxValueBytes: 1 << 20, Namespaces: all}}, nil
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

func (n *fakeNode) ImportCluster(_ context.Context, req *kvdv1.ImportClusterRequest) (*kvdv1.ImportClusterResponse, error) {
	return &kvdv1.ImportClusterResponse{Namespaces: req.GetNamespaces()}, nil
}

func (n *fakeNode) Import(_ context.Context, req *kvdv1.ImportRequest) (*kvdv1.ImportResponse, error) {
	if n.importGate != nil {
		<-n.importGate
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.diskFull {
		return nil, injectedError(codes.ResourceExhausted, kvdv1.ErrorDetail_REASON_READ_ONLY)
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

func (n *fakeNode) run(t *testing.T, stdin []byte, args ...string) (out, errOut []byte, err error) {
	return n.runFrom(t.Context(), bytes.NewReader(stdin), args...)
}

func (n *fakeNode) runFrom(ctx context.Context, stdin io.Reader, args ...string) (out, errOut []byte, err error) {
	var o, e bytes.Buffer
	root := newRoot()
	root.SetOut(&o)
	root.SetErr(&e)
	root.SetIn(stdin)
	root.SetArgs(append([]string{"--endpoints", n.addr}, args...))
	err = execute(ctx, root)
	return o.Bytes(), e.Bytes(), err
}

// A failed shard export is truncated and restarted, unless the output is a pipe.
func TestBackupExportLost(t *testing.T) {
	n := newFakeNode(t)
	file := filepath.Join(t.TempDir(), "b")
	n.failExports = 2
	_, _, err := n.run(t, nil, "backup", file)
	require.NoError(t, err)
	require.Equal(t, 3, n.opens)
	f, err := os.Open(file)
	require.NoError(t, err)
	s, err := backup.Verify(f, nil)
	require.NoError(t, errors.Join(err, f.Close()))
	require.Equal(t, uint64(45), s.End.GetKeys())
	require.Equal(t, uint64(132), s.Shards[1].GetIndex(), "expected the index of the third export")

	n.failExports = 1
	_, _, err = n.run(t, nil, "backup", "-")
	require.ErrorContains(t, err, "shard 2")
	require.ErrorIs(t, err, client.ErrExportGone)

	n.failExports = 100
	file += "2"
	_, _, err = n.run(t, nil, "backup", file)
	require.ErrorIs(t, err, client.ErrExportGone)
	left, err := filepath.Glob(file + "*")
	require.NoError(t, err)
	require.Empty(t, left, "a failed backup must leave no files")
}

// A namespace created during the backup is written again if restarting a shard's export truncates
// its record.
func TestBackupRestartKeepsNewNamespace(t *testing.T) {
	n := newFakeNode(t)
	n.addNamespace, n.failExports = true, 1
	n.onRead = func() { time.Sleep(100 * time.Millisecond) } // let kvctl write the previous page
	for _, page := range n.pages[2] {
		for _, it := range page {
			it.NamespaceId = 2
		}
	}
	file := filepath.Join(t.TempDir(), "b")
	_, _, err := n.run(t, nil, "backup", file)
	require.NoError(t, err)
	_, _, err = n.run(t, nil, "restore", "--dry-run", file)
	require.NoError(t, err)
}

// The backup fails if a node exports fewer keys than it announced.
func TestBackupShortExport(t *testing.T) {
	n := newFakeNode(t)
	file := filepath.Join(t.TempDir(), "b")
	n.mu.Lock()
	n.pages[3] = n.pages[3][:2]
	full := n.pages[3]
	n.mu.Unlock()
	_, _, err := n.run(t, nil, "backup", file)
	require.NoError(t, err, "the export is complete")
	n.mu.Lock()
	n.pages[3] = append(full, nil) // an empty page ends the export early
	n.pages[3][0], n.pages[3][2] = nil, full[0]
	n.mu.Unlock()
	_, _, err = n.run(t, nil, "backup", file+"2")
	require.ErrorContains(t, err, "shard 3: 0 keys")
}

// A failed restore reports its partial state and can be resumed with --continue.
func TestRestoreResume(t *testing.T) {
	n := newFakeNode(t)
	dump, errOut, err := n.run(t, nil, "backup", "-")
	require.NoError(t, err)
	require.Contains(t, string(errOut), "3 shards, 45 keys")
	n.mu.Lock()
	n.pages, n.failImportAt = map[uint32][][]*kvdv1.BackupItem{}, 5
	n.mu.Unlock()
	_, _, err = n.run(t, dump, "restore", "-", "--parallel", "1")
	require.ErrorContains(t, err, "partially restored")
	require.ErrorContains(t, err, "--continue")
	require.ErrorIs(t, err, client.ErrInvalid)
	some := len(n.imported)
	require.NotZero(t, some)
	require.Less(t, some, 45)
	n.mu.Lock()
	n.failImportAt = 0
	n.mu.Unlock()
	out, _, err := n.run(t, dump, "-o", "json", "restore", "-", "--continue")
	require.NoError(t, err)
	require.Len(t, n.imported, 45)
	require.Contains(t, string(out), fmt.Sprintf(`"present_same": %d`, some))
}

// A restore onto full disks reports the lack of space rather than a missing leader.
func TestRestoreIntoFullDisks(t *testing.T) {
	n := newFakeNode(t)
	dump, _, err := n.run(t, nil, "backup", "-")
	require.NoError(t, err)
	n.pages, n.diskFull = map[uint32][][]*kvdv1.BackupItem{}, true
	_, stderr, err := n.run(t, dump, "restore", "-", "--timeout", "2s")
	require.ErrorIs(t, err, client.ErrReadOnly)
	require.Equal(t, exitExhausted, exitCode(err))
	require.ErrorContains(t, err, "injected failure")
	require.ErrorContains(t, err, "--continue")
	require.NotContains(t, err.Error(), "no progress")
	require.Contains(t, string(stderr), "disk space")
	require.NotContains(t, string(stderr), "waiting for the leader")
}

// Time spent probing an unresponsive node counts against the first request's timeout.
func TestTimeoutOfFirstStep(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0") // accepts connections but never responds
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	n := newFakeNode(t)
	n.exportErr = injectedError(codes.PermissionDenied, kvdv1.ErrorDetail_REASON_DENIED)
	n.addr += "," + l.Addr().String()
	const timeout, hangs = 4 * time.Second, 2 * time.Second
	start := time.Now()
	_, _, err = n.run(t, nil, "backup", "-", "--cluster-id", "fake", "--timeout", timeout.String(), "--connect-timeout", hangs.String())
	require.ErrorIs(t, err, client.ErrDenied)
	// gRPC sends the deadline as a duration, so allow for transit time.
	require.Less(t, n.exportDeadline.Sub(start), timeout+hangs/2)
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

// An unresponsive node fails after --connect-timeout, even if --timeout is much longer.
func TestConnectTimeout(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0") // accepts connections but never responds
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	n := &fakeNode{addr: l.Addr().String()}
	_, _, err = n.run(t, nil, "--timeout", "1h", "--connect-timeout", "100ms", "status")
	require.ErrorIs(t, err, client.ErrUnavailable)
	_, _, err = n.run(t, nil, "--connect-timeout", "0s", "status")
	require.ErrorContains(t, err, "--connect-timeout")
}

// An invalid preamble is rejected before any node is contacted, even on standard input.
func TestRestoreInvalidPreamble(t *testing.T) {
	for name, in := range map[string]string{"text": "hello, this is not a backup", "nothing": "", "short": "\x89KVDBAK\n", "newer": "\x89KVDBAK\n\xff\xff\x00\x00"} {
		root := newRoot()
		root.SetIn(strings.NewReader(in))
		root.SetOut(io.Discard)
		root.SetErr(io.Discard)
		root.SetArgs([]string{"--endpoints", "127.0.0.1:1", "restore", "-"})
		err := root.ExecuteContext(t.Context())
		want := map[string]error{"short": backup.ErrTruncated, "newer": backup.ErrNewer}[name]
		require.ErrorIs(t, err, cmp.Or(want, backup.ErrNotBackup), name)
		require.ErrorContains(t, err, "; nothing was changed", name)
	}
}
