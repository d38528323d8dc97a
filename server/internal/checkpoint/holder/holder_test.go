package holder

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/piece"
	"github.com/kvd-io/kvd/test/framework/faultfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	// The piece of these tests is a single chunk, and each copy has the ID of its holder.
	contents              = "the bytes of a checkpoint"
	firstNode, secondNode = 1, 2

	reasonDenied   = kvdv1.ErrorDetail_REASON_DENIED
	reasonInvalid  = kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT
	reasonNotReady = kvdv1.ErrorDetail_REASON_NOT_READY
	reasonReadOnly = kvdv1.ErrorDetail_REASON_READ_ONLY
)

// testBlob begins with the number of its shard.
var testBlob = layout.ValueID{0, 0, 0, 1}.WithPieces()

// A fixture has two holders that have opened a piece. It plays the writer and the shard's leader.
type fixture struct {
	t             *testing.T
	ctx           context.Context // the writer's
	namespace     *kvdv1.NamespaceInfo
	piece         *kvdv1.Piece
	first, second *testHolder

	lent      string        // the writer's shared memory
	lentDelay time.Duration // of reading it
	released  []uint64
	deleted   bool // the piece has no record
	leaderErr error
}

type testHolder struct {
	*Service
	node       *clustertest.Node
	drive      *faultfs.FS
	assignment *kvdv1.Assignment
}

func newFixture(t *testing.T) *fixture {
	c := clustertest.New(t, secondNode)
	f := &fixture{
		t:         t,
		ctx:       auth.NewContext(t.Context(), auth.Principal{Unrestricted: true}),
		namespace: c.CreateNamespace(&kvdv1.NamespaceInfo{Name: "runs", Origin: "s3://runs/", Writable: true}),
	}
	f.piece = &kvdv1.Piece{
		NamespaceId: f.namespace.GetId(),
		BlobId:      testBlob[:],
		ChunkSize:   uint32(len(contents)),
		MaxChunks:   1,
		Size:        int64(len(contents)),
		Checksum:    layout.PieceSum(f.batch().GetChecksums()),
		Copies:      []*kvdv1.PieceCopy{{Id: firstNode, NodeId: firstNode}, {Id: secondNode, NodeId: secondNode}},
	}
	f.first = f.startHolder(c, firstNode)
	f.second = f.startHolder(c, secondNode)
	return f
}

func (f *fixture) startHolder(c *clustertest.Cluster, id uint64) *testHolder {
	const dir = "/drive"
	n := c.StartNode(id)
	h := &testHolder{node: n, drive: faultfs.New(vfs.NewMem(), dir)}
	h.assignment = &kvdv1.Assignment{Piece: f.piece, CopyId: id}
	store := piece.Open(piece.Config{Dirs: []string{dir}, FS: h.drive, Logger: n.Logger})
	f.t.Cleanup(func() {
		h.drive.Set(faultfs.None)
		store.Close()
	})
	remote := chunks.NewReader(chunks.Config{NodeID: id, Members: peers{n}, Dialer: peers{n}, Health: &peerhealth.Table{}})
	h.Service = New(Config{
		NodeID:     id,
		Store:      store,
		Arena:      c.Arena,
		Chunks:     remote,
		Namespaces: n.Meta,
		Limiter:    admission.NewLimiter(admission.Request(layout.ChunkSize)),
		// This admits one batch at a time, so a buffer that is not released blocks the next.
		BufferBytes: 1,
		Reader:      NewReader(ReaderConfig{NodeID: id, Store: store, Chunks: remote, Directory: f, Namespaces: n.Meta}),
		Directory:   f,
		Cache:       f,
		Sessions:    f,
		Logger:      n.Logger,
		Traffic:     traffic.NewCounters(),
	})
	kvdv1.RegisterHolderServer(n, h.Service)
	require.NoError(f.t, f.prepare(h, auth.FromContext(f.ctx).Owner()))
	return h
}

// peers lets a holder forward chunks. It lists no members, so reads use only the holder's own drive.
type peers struct{ peer.Dialer }

func (peers) Members() ([]*kvdv1.Member, uint64)           { return nil, 0 }
func (peers) Node(uint64) *kvdv1.NodeRecord                { return nil }
func (peers) SinceAnyHeartbeat(uint64) time.Duration       { return 0 }
func (peers) Unresponsive(raft.NodeID, time.Duration) bool { return false }

func (*fixture) Open(*kvdv1.NamespaceInfo) {}
func (*fixture) OpenNamespaces() []uint32  { return nil }

func (f *fixture) ReadLent(_ context.Context, _, dst []byte, offset uint64) error {
	time.Sleep(f.lentDelay)
	_, err := strings.NewReader(f.lent).ReadAt(dst, int64(offset))
	return err
}

func (f *fixture) Report(context.Context, *kvdv1.ReportCopiesRequest) (*kvdv1.ReportCopiesResponse, error) {
	return &kvdv1.ReportCopiesResponse{Released: f.released}, f.leaderErr
}

func (f *fixture) Locate(context.Context, *kvdv1.LocatePiecesRequest) (*kvdv1.LocatePiecesResponse, error) {
	if f.deleted || f.leaderErr != nil {
		return nil, f.leaderErr
	}
	return &kvdv1.LocatePiecesResponse{Pieces: []*kvdv1.Piece{f.piece}}, nil
}

func (f *fixture) prepare(h *testHolder, owner string) error {
	_, err := h.Prepare(f.ctx, &kvdv1.PrepareCopyRequest{Assignment: h.assignment, Owner: owner})
	return err
}

func (f *fixture) batch() *kvdv1.ChunkBatch {
	return &kvdv1.ChunkBatch{
		NamespaceId: f.namespace.GetId(),
		CopyId:      firstNode,
		Size:        uint32(len(contents)),
		Checksums:   []uint64{layout.ValueSum([]byte(contents))},
	}
}

func (f *fixture) request() *kvdv1.WriteChunksRequest {
	return &kvdv1.WriteChunksRequest{Batch: f.batch(), Data: []byte(contents)}
}

func (f *fixture) write() *kvdv1.WriteChunksResponse {
	resp, err := f.first.Write(f.ctx, f.request())
	require.NoError(f.t, err)
	return resp
}

func (f *fixture) confirm(h *testHolder) (*kvdv1.ConfirmCopiesResponse, error) {
	return h.Confirm(f.ctx, &kvdv1.ConfirmCopiesRequest{Assignments: []*kvdv1.Assignment{h.assignment}})
}

func (f *fixture) isSynced(h *testHolder) bool {
	resp, err := f.confirm(h)
	require.NoError(f.t, err)
	return resp.GetSynced()[0]
}

func (f *fixture) load(h *testHolder) (string, error) {
	m := layout.Manifest{ID: testBlob, Size: f.piece.GetSize(), ChunkSize: len(contents)}
	segments, free, err := h.cfg.Reader.Load(f.ctx, f.namespace.GetId(), m)
	if err != nil {
		return "", err
	}
	defer free()
	return string(slices.Concat(segments...)), nil
}

func (f *fixture) requireCopies(holders ...*testHolder) {
	f.t.Helper()
	for _, h := range holders {
		require.True(f.t, f.isSynced(h))
		got, err := f.load(h)
		require.NoError(f.t, err)
		require.Equal(f.t, contents, got)
	}
}

func TestBadBatchLeavesTheCopyWritable(t *testing.T) {
	type request = kvdv1.WriteChunksRequest
	type test struct {
		change     func(*request)
		wantReason kvdv1.ErrorDetail_Reason
	}
	clustertest.RunCases(t, map[string]test{
		"flipped bit":       {change: func(r *request) { r.Data[0] ^= 1 }, wantReason: kvdv1.ErrorDetail_REASON_CORRUPT},
		"short data":        {change: func(r *request) { r.Data = r.Data[1:] }, wantReason: reasonInvalid},
		"no checksum":       {change: func(r *request) { r.Batch.Checksums = nil }, wantReason: reasonInvalid},
		"outside the piece": {change: func(r *request) { r.Batch.FirstChunk++ }, wantReason: reasonInvalid},
		"unknown copy":      {change: func(r *request) { r.Batch.CopyId++ }, wantReason: reasonReadOnly},
		"another namespace": {change: func(r *request) { r.Batch.NamespaceId-- }, wantReason: reasonReadOnly},
	}, func(t *testing.T, test test) {
		f := newFixture(t)
		req := f.request()
		test.change(req)
		_, err := f.first.Write(f.ctx, req)
		clustertest.RequireReason(t, test.wantReason, err)
		f.write()
		f.requireCopies(f.first, f.second)
	})
}

func TestOnlyTheOwnerWritesAndOnlyToTheFirstHolder(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		toSecond := f.request()
		toSecond.Batch.CopyId = secondNode
		_, err := f.second.Write(f.ctx, toSecond)
		clustertest.RequireReason(t, reasonDenied, err)

		require.NoError(t, f.prepare(f.first, "another client"))
		_, err = f.first.Write(f.ctx, f.request())
		clustertest.RequireReason(t, reasonDenied, err)
	})
}

func TestSharedMemoryIsVerified(t *testing.T) {
	clustertest.RunCases(t, map[string]string{
		"intact":   contents,
		"reused":   strings.ToUpper(contents),
		"unmapped": "",
	}, func(t *testing.T, lent string) {
		f := newFixture(t)
		f.lent = lent
		resp, err := f.first.WriteLent(f.ctx, &kvdv1.WriteLentChunksRequest{Batch: f.batch()})
		require.NoError(t, err)
		require.Equal(t, lent != contents, resp.GetUnread())
		if resp.GetUnread() {
			f.write()
		}
		f.requireCopies(f.first, f.second)
	})
}

func TestWriterLearnsThatTheSecondHolderFailed(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*testHolder){
		"crashed":  func(h *testHolder) { h.node.Kill() },
		"hung":     func(h *testHolder) { h.node.Unresponsive.Store(true) },
		"stopping": func(h *testHolder) { h.cfg.Store.Close() },
	}, func(t *testing.T, fail func(*testHolder)) {
		f := newFixture(t)
		fail(f.second)
		require.EqualValues(t, secondNode, f.write().GetFailedNode())
		f.requireCopies(f.first)
	})
}

func TestCopyOnAFailingDriveIsNotSynced(t *testing.T) {
	clustertest.RunCases(t, map[string]faultfs.Fault{
		"full":       faultfs.Full,
		"broken":     faultfs.Broken,
		"syncs fail": faultfs.Unsyncing,
		"hung":       faultfs.Hung,
	}, func(t *testing.T, fault faultfs.Fault) {
		f := newFixture(t)
		f.second.drive.Set(fault)
		f.write()
		require.False(t, f.isSynced(f.second))
		f.requireCopies(f.first)
	})
}

func TestShuttingDownHolderCompletesItsCopies(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		f.second.BeginShutdown()
		f.second.StopAccepting()
		require.True(t, f.write().GetShuttingDown())
		f.requireCopies(f.second)
		require.ErrorIs(t, f.prepare(f.second, "writer"), errStopping)

		f.second.cfg.Store.Close()
		_, err := f.confirm(f.second)
		require.ErrorIs(t, err, rpcerr.ErrShuttingDown, "any answer would make the copy count as lost")
	})
}

func TestSweepDeletesOnlyReleasedCopies(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		f.write()
		f.leaderErr = clustertest.ErrNoQuorum
		require.ErrorIs(t, f.first.Sweep(f.ctx), clustertest.ErrNoQuorum)

		f.leaderErr = nil
		f.released = []uint64{secondNode}
		require.NoError(t, f.first.Sweep(f.ctx))
		require.NoError(t, f.second.Sweep(f.ctx))
		f.requireCopies(f.first)
		require.Empty(t, f.second.cfg.Store.Files())
	})
}

// Only the leader's word makes a missing chunk a lost one.
func TestPullWithoutASourceSaysWhy(t *testing.T) {
	type test struct {
		deleted    bool
		leaderErr  error
		wantReason kvdv1.ErrorDetail_Reason
	}
	clustertest.RunCases(t, map[string]test{
		"no holder has it": {wantReason: kvdv1.ErrorDetail_REASON_VALUE_LOST},
		"piece deleted":    {deleted: true, wantReason: kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED},
		"no leader":        {leaderErr: clustertest.ErrNoQuorum, wantReason: reasonNotReady},
	}, func(t *testing.T, test test) {
		f := newFixture(t)
		f.deleted = test.deleted
		f.leaderErr = test.leaderErr
		_, err := f.second.Pull(f.ctx, f.second.assignment)
		clustertest.RequireReason(t, test.wantReason, err)
		require.False(t, f.isSynced(f.second))
	})
}

func TestReadErrorIsNoEvidenceOfLoss(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		f.write()
		require.True(t, f.isSynced(f.first))
		f.first.drive.Set(faultfs.Stale)
		_, err := f.load(f.first)
		clustertest.RequireReason(t, reasonNotReady, err)
	})
}

func TestSlowWritesAreLogged(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		var log strings.Builder
		f.first.cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
		f.first.drive.Set(faultfs.Slow)
		f.lent = contents
		f.lentDelay = 2 * time.Second
		_, err := f.first.WriteLent(f.ctx, &kvdv1.WriteLentChunksRequest{Batch: f.batch()})
		require.NoError(t, err)
		require.Contains(t, log.String(), "phases.buffer=0s phases.receive=2s phases.forward=")
		require.True(t, f.isSynced(f.first))
		require.Contains(t, log.String(), "phases.sync=")
	})
}
