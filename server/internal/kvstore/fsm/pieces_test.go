package fsm

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	testChunkSize = 4
	testReserved  = 40 * testChunkSize
)

// pieceBlob drives one blob of a write-back key.
type pieceBlob struct {
	*fixture
	id layout.ValueID
}

func (r *fixture) beginPieces(n byte) pieceBlob {
	id := layout.ValueID{3: 1, 15: n}.WithPieces()
	r.blobOp(&kvdv1.BlobOp{
		Action:        blobBegin,
		Id:            id[:],
		NamespaceId:   1,
		Key:           written("key"),
		Owner:         "writer",
		ReservedBytes: testReserved,
	})
	return pieceBlob{r, id}
}

func (u pieceBlob) change(term uint64, step *kvdv1.PieceOp_Step) []kvdv1.WriteOutcome {
	op := &kvdv1.PieceOp{Term: term, Steps: []*kvdv1.PieceOp_Step{step}}
	return u.applyOne(&kvdv1.Command{Op: &kvdv1.Command_Piece{Piece: op}}).([]kvdv1.WriteOutcome)
}

func (u pieceBlob) openStep(first int64, attempt uint64) *kvdv1.PieceOp_Step {
	p := &kvdv1.Piece{
		NamespaceId:    1,
		BlobId:         u.id[:],
		FirstChunk:     first,
		ChunkSize:      testChunkSize,
		MaxChunks:      3,
		Attempt:        attempt,
		Copies:         []*kvdv1.PieceCopy{{Id: 1, NodeId: 1}, {Id: 2, NodeId: 2}},
		RequiredCopies: 2,
	}
	return &kvdv1.PieceOp_Step{Key: written("key"), Owner: "writer", Change: &kvdv1.PieceOp_Step_Open{Open: p}}
}

func (u pieceBlob) openPiece(first int64, attempt uint64) kvdv1.WriteOutcome {
	return u.change(1, u.openStep(first, attempt))[0]
}

func (u pieceBlob) seal(first int64, attempt uint64, size int64) kvdv1.WriteOutcome {
	req := &kvdv1.SealPieceRequest{NamespaceId: 1, BlobId: u.id[:], FirstChunk: first, Attempt: attempt, Size: size}
	step := &kvdv1.PieceOp_Step{Key: written("key"), Owner: "writer", Change: &kvdv1.PieceOp_Step_Seal{Seal: req}}
	return u.change(1, step)[0]
}

func (u pieceBlob) update(first int64, update *kvdv1.PieceOp_Update) kvdv1.WriteOutcome {
	update.BlobId = u.id[:]
	update.FirstChunk = first
	return u.change(1, &kvdv1.PieceOp_Step{Change: &kvdv1.PieceOp_Step_Update{Update: update}})[0]
}

// confirm marks the copy on a node as synced.
func (u pieceBlob) confirm(first int64, node uint64) kvdv1.WriteOutcome {
	return u.update(first, &kvdv1.PieceOp_Update{Set: []*kvdv1.PieceCopy{{Id: node, NodeId: node, Synced: true}}})
}

func (u pieceBlob) commitSize(size int64) kvdv1.WriteOutcome {
	m := layout.Manifest{ID: u.id, Size: size, ChunkSize: testChunkSize}
	op := &kvdv1.PutOp{NamespaceId: 1, Key: written("key"), Owner: "writer", Value: m.Encode(), Manifest: true}
	return u.applyOne(putCommand(0, op)).(WriteResult).Outcome
}

func TestPieceChanges(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	u := r.beginPieces(1)
	require.Empty(t, u.change(2, u.openStep(0, 1)), "another term")
	foreign := u.openStep(0, 1)
	foreign.Owner = "other"
	require.Equal(t, outcomeClosed, u.change(1, foreign)[0])

	require.Equal(t, applied, u.openPiece(0, 2))
	require.Equal(t, outcomeConflict, u.openPiece(0, 1), "a delayed request")
	require.Equal(t, outcomeConflict, u.seal(0, 1, 5), "another attempt")
	require.Equal(t, outcomeClosed, u.confirm(0, 1), "not sealed")
	require.Equal(t, applied, u.seal(0, 2, 5))
	require.Equal(t, applied, u.seal(0, 2, 5), "a retry")
	require.Equal(t, outcomeConflict, u.seal(0, 2, 0))
	require.Equal(t, outcomeConflict, u.openPiece(0, 3))
	require.Equal(t, applied, u.openPiece(testReserved/testChunkSize, 4))
	require.Equal(t, outcomeConflict, u.seal(testReserved/testChunkSize, 4, 1), "beyond the reservation")

	u.confirm(0, 1)
	u.confirm(0, 2)
	require.Equal(t, applied, u.update(0, &kvdv1.PieceOp_Update{Add: []*kvdv1.PieceCopy{{Id: 3, NodeId: 3}}}))
	require.Equal(t, outcomeConflict, u.update(0, &kvdv1.PieceOp_Update{Drop: []uint64{1}}))
	u.confirm(0, 3)
	require.Equal(t, applied, u.update(0, &kvdv1.PieceOp_Update{Drop: []uint64{1}}))
	require.Equal(t, applied, u.commitSize(5))
	require.Equal(t, map[uint64]uint64{2: 1, 3: 1}, r.shard.CopiesByNode(), "the unsealed piece is gone")
	require.Equal(t, outcomeClosed, u.openPiece(2, 5))
}

func TestOnlyCachedPiecesGiveUpTheirCopies(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	u := r.beginPieces(1)
	requireKept := func(want Use) {
		use, err := r.shard.UseOf(u.id[:])
		require.NoError(t, err)
		require.Equal(t, want, use)
		require.Equal(t, outcomeConflict, u.update(0, &kvdv1.PieceOp_Update{Drop: []uint64{1}, OnlyIfCached: true}))
	}
	u.openPiece(0, 1)
	u.seal(0, 1, 5)
	u.confirm(0, 1)
	u.confirm(0, 2)
	requireKept(Open)
	require.Equal(t, applied, u.commitSize(5))
	requireKept(Dirty)
}

// Whatever a writer and a leader do, a value commits exactly when its bytes are in confirmed
// pieces.
func TestCommitNeedsCoverage(t *testing.T) {
	rnd := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	r := newFixture(t, defaultWriterLimits, 8<<20)
	commits := 0
	for n := range byte(40) {
		u := r.beginPieces(n)
		sizes := map[int64]int64{}     // of the sealed pieces, by first chunk
		confirmed := map[int64]uint8{} // a bit for each node
		taken := map[int64]bool{}      // chunks
		for range 8 {
			first := rnd.Int64N(4)
			size := testChunkSize*(1+rnd.Int64N(2)) - rnd.Int64N(5)/4
			last := first + (size-1)/testChunkSize
			if u.openPiece(first, 1) != applied {
				require.NotZero(t, sizes[first])
				continue
			}
			sealed := u.seal(first, 1, size) == applied
			require.Equal(t, !taken[first] && !taken[last], sealed, "sealed pieces must not overlap")
			if !sealed {
				continue
			}
			sizes[first] = size
			taken[first] = true
			taken[last] = true
			for node := range uint64(2) {
				if rnd.IntN(8) > 0 {
					u.confirm(first, node+1)
					confirmed[first] |= 1 << node
				}
			}
		}
		committable := map[int64]bool{}
		for end := int64(0); end%testChunkSize == 0 && confirmed[end/testChunkSize] == 3; {
			end += sizes[end/testChunkSize]
			committable[end] = true
		}
		committed := false
		for _, size := range rnd.Perm(5 * testChunkSize) {
			committed = u.commitSize(int64(size+1)) == applied
			require.Equal(t, committable[int64(size+1)], committed)
			if committed {
				commits++
				kept, err := piecesOf(r.shard.Store, u.id)
				require.NoError(t, err)
				last := kept[len(kept)-1]
				require.EqualValues(t, size+1, last.FirstChunk*testChunkSize+last.Size, "no other piece is left")
				break
			}
		}
		if !committed {
			r.blobOp(&kvdv1.BlobOp{Action: blobAbort, Id: u.id[:], NamespaceId: 1, Key: written("key"), Owner: "writer"})
			left, err := piecesOf(r.shard.Store, u.id)
			require.NoError(t, err)
			require.Empty(t, left)
		}
	}
	require.NotZero(t, commits)

	restored := newFixture(t, defaultWriterLimits, 8<<20)
	r.send(restored)
	require.Equal(t, r.shard.Usage(1), restored.shard.Usage(1))
	require.Equal(t, r.shard.CopiesByNode(), restored.shard.CopiesByNode())
}
