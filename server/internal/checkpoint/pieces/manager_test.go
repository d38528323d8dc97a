package pieces

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	// The leader's node is not in the registry, so that every holder can fail.
	holderCount = 4
	leaderNode  = holderCount + 1

	requiredCopies = 2
	pieceBytes     = 100 // a single chunk
)

var (
	errDriveFull = rpcerr.New(kvdv1.ErrorDetail_REASON_READ_ONLY, "the drive is full")
	// testBlob begins with the number of its shard.
	testBlob = layout.ValueID{0, 0, 0, 1}.WithPieces()
)

// A fakeHolder stores only the IDs of its copies.
type fakeHolder struct {
	kvdv1.UnimplementedCopiesServer
	*clustertest.Node
	fixture    *fixture
	copies     []uint64
	generation uint64
	stalled    bool
	refusal    error // of new copies
	hasNotice  bool  // whether the latest upload notice has not been revoked
}

func (h *fakeHolder) create(a *kvdv1.Assignment) error {
	assert.Contains(h.fixture.t, h.fixture.recordedCopies(), a.GetCopyId(), "a file must not precede its record")
	if h.refusal == nil {
		h.copies = append(h.copies, a.GetCopyId())
	}
	return h.refusal
}

func (h *fakeHolder) Prepare(_ context.Context, req *kvdv1.PrepareCopyRequest) (*kvdv1.PrepareCopyResponse, error) {
	if req.GetDryRun() {
		return &kvdv1.PrepareCopyResponse{}, h.refusal
	}
	return &kvdv1.PrepareCopyResponse{}, h.create(req.GetAssignment())
}

func (h *fakeHolder) Pull(_ context.Context, a *kvdv1.Assignment) (*kvdv1.PullCopyResponse, error) {
	if !slices.ContainsFunc(h.fixture.nodes, (*fakeHolder).canServe) {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_LOST, "no holder has the piece")
	}
	return &kvdv1.PullCopyResponse{}, h.create(a)
}

func (h *fakeHolder) Confirm(_ context.Context, req *kvdv1.ConfirmCopiesRequest) (*kvdv1.ConfirmCopiesResponse, error) {
	for _, notice := range req.GetNotices() {
		h.hasNotice = notice.GetUploaded()
	}
	resp := &kvdv1.ConfirmCopiesResponse{Generation: h.generation}
	for _, a := range req.GetAssignments() {
		resp.Synced = append(resp.Synced, !h.stalled && slices.Contains(h.copies, a.GetCopyId()))
		if h.stalled {
			resp.Stalled = append(resp.Stalled, a.GetCopyId())
		}
	}
	return resp, nil
}

func (h *fakeHolder) canServe() bool {
	return len(h.copies) > 0 && !h.stalled && !h.Unresponsive.Load() && h.Connected(h.ID)
}

func (h *fakeHolder) hang() { h.Unresponsive.Store(true) }

func (h *fakeHolder) loseCopies() {
	h.copies = nil
	h.generation++
}

func (h *fakeHolder) stallDrive() {
	h.stalled = true
	h.refusal = context.DeadlineExceeded
	h.generation++
}

// holderFaults has the ways in which a copy becomes unreadable.
var holderFaults = map[string]func(*fakeHolder){
	"crashed":       (*fakeHolder).Kill,
	"hung":          (*fakeHolder).hang,
	"copy lost":     (*fakeHolder).loseCopies,
	"drive stalled": (*fakeHolder).stallDrive,
}

// A fixture is a Manager that leads a real shard, in which a client writes a value of one piece.
type fixture struct {
	*Manager
	t          *testing.T
	ctx        context.Context // the writer's
	namespace  uint32
	key        []byte
	replica    *replica.Replica
	nodes      []*fakeHolder
	barrierErr error
}

func newFixture(t *testing.T) *fixture {
	c := clustertest.New(t, leaderNode)
	ns := c.CreateNamespace(&kvdv1.NamespaceInfo{Name: "runs", Origin: "s3://runs/", Writable: true})
	f := &fixture{
		t:         t,
		ctx:       auth.NewContext(t.Context(), auth.Principal{Unrestricted: true}),
		namespace: ns.GetId(),
		key:       layout.WriteBackKey(ns.GetId(), []byte("shard")),
		replica:   clustertest.StartReplica(t),
	}
	for id := uint64(1); id <= holderCount; id++ {
		h := &fakeHolder{Node: c.StartNode(id), fixture: f}
		kvdv1.RegisterCopiesServer(h.Node, h)
		f.nodes = append(f.nodes, h)
	}
	n := c.StartNode(leaderNode)
	table := &peerhealth.Table{}
	f.Manager = NewManager(ManagerConfig{
		NodeID:      n.ID,
		PieceChunks: layout.PieceChunks,
		Directory: NewDirectory(DirectoryConfig{
			Copies:   requiredCopies,
			Replicas: f,
			Shards:   f,
			Registry: f,
			Health:   table,
			Life:     n.Life,
			Clock:    clock.System,
			Logger:   n.Logger,
		}),
		Namespaces: n.Meta,
		Quotas:     f,
		Uploads:    f,
		Dialer:     n,
		Health:     table,
		Life:       n.Life,
		Clock:      clock.System,
		Logger:     n.Logger,
	})
	f.propose(&kvdv1.Command{Op: &kvdv1.Command_Blob{Blob: &kvdv1.BlobOp{
		Action:        kvdv1.BlobOp_ACTION_BEGIN,
		Id:            testBlob[:],
		NamespaceId:   f.namespace,
		Key:           f.key,
		Owner:         auth.FromContext(f.ctx).Owner(),
		ReservedBytes: pieceBytes,
	}}})
	return f
}

func (f *fixture) Get(uint32) *replica.Replica                  { return f.replica }
func (f *fixture) All() []*replica.Replica                      { return []*replica.Replica{f.replica} }
func (f *fixture) CheckChunk(*kvdv1.NamespaceInfo, int64) error { return nil }
func (f *fixture) BlockedReason(uint32, string) string          { return "" }

func (f *fixture) Nodes() ([]*kvdv1.NodeRecord, uint64) {
	const nodesPerHost, version = 1, 1
	return testRecords(holderCount, nodesPerHost), version
}

func (f *fixture) Barrier(context.Context, uint32) (*replica.Replica, error) {
	return f.replica, f.barrierErr
}

func (f *fixture) propose(cmd *kvdv1.Command) any {
	cmd.LeaderUnixMs = time.Now().UnixMilli()
	result, _, err := proposal.Submit(f.ctx, f.cfg.Life, f.replica.Number, f.replica.Raft, cmd)
	require.NoError(f.t, err)
	return result
}

// open opens the piece from the host of the first node, and returns its holders.
func (f *fixture) open() (holders []*fakeHolder, err error) {
	resp, err := f.Open(f.ctx, &kvdv1.OpenPieceRequest{
		NamespaceId: f.namespace,
		Key:         f.key,
		BlobId:      testBlob[:],
		ChunkSize:   pieceBytes,
		LocalNodes:  []uint64{f.nodes[0].ID},
	})
	for _, c := range resp.GetPiece().GetCopies() {
		holders = append(holders, f.nodes[c.GetNodeId()-1])
	}
	return holders, err
}

func (f *fixture) mustOpen() (first, second *fakeHolder) {
	holders, err := f.open()
	require.NoError(f.t, err)
	require.Len(f.t, holders, writtenCopies)
	return holders[0], holders[1]
}

func (f *fixture) seal() (*kvdv1.PieceResponse, error) {
	req := &kvdv1.SealPieceRequest{NamespaceId: f.namespace, Key: f.key, BlobId: testBlob[:], Size: pieceBytes}
	return f.Seal(f.ctx, req)
}

// commit seals the piece, and queues its value for the upload to the origin.
func (f *fixture) commit() {
	resp, err := f.seal()
	require.NoError(f.t, err)
	require.Equal(f.t, applied, resp.GetOutcome())
	result := f.propose(&kvdv1.Command{Op: &kvdv1.Command_Put{Put: &kvdv1.PutOp{
		NamespaceId: f.namespace,
		Key:         f.key,
		Owner:       auth.FromContext(f.ctx).Owner(),
		Value:       layout.Manifest{ID: testBlob, Size: pieceBytes, ChunkSize: pieceBytes}.Encode(),
		Manifest:    true,
	}}})
	require.Equal(f.t, applied, result.(fsm.WriteResult).Outcome)
}

func (f *fixture) record() *kvdv1.Piece {
	p, err := f.replica.Piece(testBlob, 0)
	assert.NoError(f.t, err)
	return p
}

func (f *fixture) recordedCopies() (ids []uint64) {
	for _, c := range f.record().GetCopies() {
		ids = append(ids, c.GetId())
	}
	return ids
}

// requireCopies requires the record to have n copies, all of which are synced and readable.
func (f *fixture) requireCopies(n int) {
	f.t.Helper()
	require.Len(f.t, f.record().GetCopies(), n)
	for _, c := range f.record().GetCopies() {
		h := f.nodes[c.GetNodeId()-1]
		require.True(f.t, c.GetSynced() && h.canServe(), "copy %v", c)
		require.Contains(f.t, h.copies, c.GetId())
	}
}

func (f *fixture) refuseAll(err error) {
	for _, h := range f.nodes {
		h.refusal = err
	}
}

// repairTime suffices to find a holder dead, and to replace its copy.
const repairTime = peerhealth.DeadAfter + 2*retryInterval

func (f *fixture) runFor(d time.Duration) {
	ctx, cancel := context.WithTimeout(f.ctx, d)
	defer cancel()
	f.Run(ctx)
}

// report returns those of a holder's copies that it may delete.
func (f *fixture) report(h *fakeHolder) ([]uint64, error) {
	req := &kvdv1.ReportCopiesRequest{NodeId: h.ID, Shard: f.replica.Number}
	for _, id := range h.copies {
		req.Copies = append(req.Copies, &kvdv1.ReportCopiesRequest_Copy{BlobId: testBlob[:], Id: id})
	}
	resp, err := f.Report(f.ctx, req)
	return resp.GetReleased(), err
}

func (f *fixture) isLost() bool {
	resp, err := f.Locate(f.ctx, &kvdv1.LocatePiecesRequest{NamespaceId: f.namespace, BlobId: testBlob[:], Chunks: 1})
	require.NoError(f.t, err)
	return len(resp.GetLost()) > 0
}

func TestWriteSurvivesAHolderThatFailsBeforeIt(t *testing.T) {
	clustertest.RunCases(t, holderFaults, func(t *testing.T, fail func(*fakeHolder)) {
		f := newFixture(t)
		fail(f.nodes[0])
		f.mustOpen()
		f.commit()
		f.requireCopies(requiredCopies)
	})
}

func TestWriteSurvivesAHolderThatFailsDuringIt(t *testing.T) {
	clustertest.RunCases(t, holderFaults, func(t *testing.T, fail func(*fakeHolder)) {
		f := newFixture(t)
		_, second := f.mustOpen()
		fail(second)
		f.commit()
		f.requireCopies(requiredCopies)
	})
}

func TestWriterLearnsWhetherToWaitForRoom(t *testing.T) {
	// All nodes but one are full, and that one decides.
	clustertest.RunCases(t, map[string]kvdv1.ErrorDetail_Reason{
		"full too":           kvdv1.ErrorDetail_REASON_READ_ONLY,
		"full until uploads": kvdv1.ErrorDetail_REASON_DIRTY_LIMIT,
		"stopping":           kvdv1.ErrorDetail_REASON_NOT_READY,
	}, func(t *testing.T, reason kvdv1.ErrorDetail_Reason) {
		f := newFixture(t)
		f.refuseAll(errDriveFull)
		f.nodes[0].refusal = rpcerr.New(reason, "injected")
		_, err := f.open()
		clustertest.RequireReason(t, reason, err)

		before := f.replica.AppliedIndex()
		_, err = f.open()
		clustertest.RequireReason(t, reason, err)
		require.Equal(t, before, f.replica.AppliedIndex(), "a retry costs no log entry")
	})
}

func TestSealNeedsTheRequiredCopies(t *testing.T) {
	clustertest.RunCases(t, holderFaults, func(t *testing.T, fail func(*fakeHolder)) {
		f := newFixture(t)
		_, second := f.mustOpen()
		f.refuseAll(errDriveFull)
		fail(second)
		_, err := f.seal()
		require.Error(t, err)
	})
}

func TestSealDoesNotTrustTheWriter(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		first, second := f.mustOpen()
		first.loseCopies()
		second.loseCopies()
		resp, err := f.seal()
		require.NoError(t, err)
		require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_INCOMPLETE, resp.GetOutcome())
	})
}

func TestRepairDropsACopyOnlyOnceItIsReplaced(t *testing.T) {
	clustertest.RunCases(t, holderFaults, func(t *testing.T, fail func(*fakeHolder)) {
		f := newFixture(t)
		_, second := f.mustOpen()
		f.commit()
		written := f.recordedCopies()
		f.refuseAll(errDriveFull)
		fail(second)
		f.runFor(repairTime)
		require.Subset(t, f.recordedCopies(), written)

		f.refuseAll(nil)
		second.refusal = errDriveFull
		f.runFor(repairTime)
		f.requireCopies(requiredCopies)
	})
}

func TestOverduePieceGetsAnExtraCopy(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		f.mustOpen()
		f.commit()
		f.runFor(extraCopyAfter - pollInterval)
		f.requireCopies(requiredCopies)
		f.runFor(auditInterval)
		f.requireCopies(maxCopies)
	})
}

func TestPieceIsLostOnlyIfNoHolderMayReturn(t *testing.T) {
	type test struct {
		fail     func(*fakeHolder)
		duration time.Duration
		wantLost bool
	}
	clustertest.RunCases(t, map[string]test{
		"briefly down":   {fail: (*fakeHolder).Kill, duration: peerhealth.DeadAfter / 2},
		"dead":           {fail: (*fakeHolder).Kill, duration: repairTime, wantLost: true},
		"copies lost":    {fail: (*fakeHolder).loseCopies, duration: retryInterval, wantLost: true},
		"drives stalled": {fail: (*fakeHolder).stallDrive, duration: repairTime},
	}, func(t *testing.T, test test) {
		f := newFixture(t)
		first, second := f.mustOpen()
		f.commit()
		test.fail(first)
		test.fail(second)
		f.runFor(test.duration)
		require.Equal(t, test.wantLost, f.isLost())
	})
}

func TestLostPieceIsFoundOnAnotherNode(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		first, second := f.mustOpen()
		f.commit()
		drive := first.copies
		first.loseCopies()
		second.loseCopies()
		f.runFor(retryInterval)
		require.True(t, f.isLost())

		second.copies = drive
		released, err := f.report(second)
		require.NoError(t, err)
		require.Empty(t, released)
		f.runFor(retryInterval)
		f.requireCopies(requiredCopies)
	})
}

func TestOnlyAConfirmedLeaderReleasesCopies(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		first, _ := f.mustOpen()
		unrecorded := first.copies[0] + 1
		first.copies = append(first.copies, unrecorded)
		released, err := f.report(first)
		require.NoError(t, err)
		require.Equal(t, []uint64{unrecorded}, released)

		f.barrierErr = clustertest.ErrNoQuorum
		_, err = f.report(first)
		require.ErrorIs(t, err, clustertest.ErrNoQuorum)
	})
}
