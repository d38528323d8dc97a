package health

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func TestPiecesInBacklogs(t *testing.T) {
	b := &kvdv1.Backlog{Namespace: "runs", Changes: 1, LimitBytes: 1, Pieces: &kvdv1.DirtyPieces{LackingCopies: 2}}
	require.Equal(t, LackingCopies, CheckBacklog(b)[0].Code)
	b.LostChanges = 1
	require.Len(t, CheckBacklog(b), 1)
	require.Equal(t, ValueLost, CheckBacklog(b)[0].Code)
}

func TestSilentHolderCountsBeforeTheLeaderNotices(t *testing.T) {
	pieces := &kvdv1.DirtyPieces{Groups: []*kvdv1.DirtyPieces_Group{{Holders: []uint64{2, 3}, Pieces: 6}}}
	b := &kvdv1.Backlog{Namespace: "runs", Changes: 1, LimitBytes: 1, Pieces: pieces}
	c := &checker{cluster: admin.ClusterReport{Nodes: []admin.NodeReport{
		{NodeID: 1, Backlogs: []*kvdv1.Backlog{b}}, {NodeID: 2}, {NodeID: 3}, {NodeID: 4, Err: errors.New("down")},
	}}}
	c.checkBacklogs()
	require.Empty(t, c.report.Reasons)

	c.cluster.Nodes[2].Err = errors.New("down")
	c.checkBacklogs()
	require.Len(t, c.report.Reasons, 1)
	require.Equal(t, Degraded, c.report.Reasons[0].Level)
	require.Contains(t, c.report.Reasons[0].Text, "too few copies of 6 pieces")
}

func TestPiecesWithout(t *testing.T) {
	b := &kvdv1.Backlog{Namespace: "runs", Changes: 1}
	cluster := admin.ClusterReport{
		Nodes: []admin.NodeReport{{NodeID: 1, Backlogs: []*kvdv1.Backlog{b}}, {NodeID: 2}, {NodeID: 3}},
	}
	needed := []string{"runs"}
	require.Equal(t, needed, PiecesWithout(cluster, 1), "a new leader does not know yet")

	b.Pieces = &kvdv1.DirtyPieces{Groups: []*kvdv1.DirtyPieces_Group{{Holders: []uint64{2, 3}}}}
	require.Empty(t, PiecesWithout(cluster, 2))

	cluster.Nodes[2].Err = errors.New("down")
	require.Equal(t, needed, PiecesWithout(cluster, 2))
	require.Empty(t, PiecesWithout(cluster, 1))

	cluster.Nodes[2].Err = nil
	b.ShuttingDownNodes = []uint64{3}
	require.Equal(t, needed, PiecesWithout(cluster, 2))

	b.ShuttingDownNodes = nil
	restarting := &kvdv1.NodeRecord{NodeId: 3, State: kvdv1.NodeState_NODE_STATE_DRAINING, LeadersOnly: true}
	cluster.Members = []*kvdv1.MemberStatus{{Node: restarting}}
	require.Equal(t, needed, PiecesWithout(cluster, 2))
}

func TestEachBlockedDirectoryIsNamed(t *testing.T) {
	failure := func(reason kvdv1.ErrorDetail_Reason, message string) *kvdv1.ItemError {
		return &kvdv1.ItemError{Detail: &kvdv1.ErrorDetail{Reason: reason}, Message: message}
	}
	denied := failure(kvdv1.ErrorDetail_REASON_ORIGIN_DENIED, "a is denied")
	b := &kvdv1.Backlog{Namespace: "runs", Changes: 4, LimitBytes: 1, Error: denied, Blocked: true}
	b.Directories = []*kvdv1.DirectoryBacklog{
		{Url: "s3://b/a/", Blocked: true, Error: denied},
		{Url: "s3://b/", Blocked: true, Error: denied, WaitsFor: "s3://b/a/"},
		{Url: "s3://b/c/", Blocked: true, Error: failure(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, "c has changed")},
		{Url: "s3://b/d/", Error: failure(kvdv1.ErrorDetail_REASON_NOT_READY, "d is being retried")},
	}
	reasons := CheckBacklog(b)
	require.Len(t, reasons, 2)
	require.Equal(t, []Code{UploadBlocked, UploadConflict}, []Code{reasons[0].Code, reasons[1].Code})
	require.Contains(t, reasons[1].Text, "c has changed")
}
