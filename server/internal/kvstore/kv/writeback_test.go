package kv

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

var errHolderNotReady = rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "a holder has not answered yet")

// unreadyPieces delays every write that needs a piece.
type unreadyPieces struct{ Pieces }

func (unreadyPieces) CheckCopies(_ uint32, needed []*kvdv1.Piece) error {
	if len(needed) > 0 {
		return errHolderNotReady
	}
	return nil
}

// A put may be committed without being acknowledged. Its holders may then have an upload notice.
func TestRetryOfACommittedPutChecksItsCopies(t *testing.T) {
	const namespace, size, owner = 1, 100, "writer"
	f := newFixture(t)
	f.cfg.Pieces = unreadyPieces{}
	key := layout.WriteBackKey(namespace, []byte("model"))
	r := f.replicas.Get(f.ShardOf(key))
	id := layout.ValueID{0, 0, 0, byte(r.Number)}.WithPieces()
	propose := func(cmd *kvdv1.Command) any {
		cmd.LeaderUnixMs = f.nowMs()
		result, _, err := proposal.Submit(t.Context(), f.life, r.Number, r.Raft, cmd)
		require.NoError(t, err)
		return result
	}

	propose(&kvdv1.Command{Op: &kvdv1.Command_Blob{Blob: &kvdv1.BlobOp{
		Action:        kvdv1.BlobOp_ACTION_BEGIN,
		Id:            id[:],
		NamespaceId:   namespace,
		Key:           key,
		Owner:         owner,
		ReservedBytes: size,
	}}})
	piece := &kvdv1.Piece{
		NamespaceId:    namespace,
		BlobId:         id[:],
		ChunkSize:      size,
		MaxChunks:      1,
		RequiredCopies: 1,
		Copies:         []*kvdv1.PieceCopy{{Id: 1, NodeId: 1, Synced: true}},
	}
	seal := &kvdv1.SealPieceRequest{NamespaceId: namespace, BlobId: id[:], Size: size}
	steps := []*kvdv1.PieceOp_Step{
		{Key: key, Owner: owner, Change: &kvdv1.PieceOp_Step_Open{Open: piece}},
		{Key: key, Owner: owner, Change: &kvdv1.PieceOp_Step_Seal{Seal: seal}},
	}
	propose(&kvdv1.Command{Op: &kvdv1.Command_Piece{Piece: &kvdv1.PieceOp{Term: r.ServedTerm(), Steps: steps}}})
	m := layout.Manifest{ID: id, Size: size, ChunkSize: size}
	put := &kvdv1.PutOp{NamespaceId: namespace, Key: key, Owner: owner, Value: m.Encode(), Manifest: true}
	result := propose(&kvdv1.Command{Op: &kvdv1.Command_Put{Put: put}})
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, result.(fsm.WriteResult).Outcome)

	require.ErrorIs(t, f.checkCopies(put, m), errHolderNotReady)
}
