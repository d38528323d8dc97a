package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// The chunks of a written key's upload are in pieces, which are files outside the log. The upload's shard
// has a record of each piece. Package pieces decides where its copies are.
//
// Invariants:
//
//  1. A piece's record exists only while its upload's does.
//  2. The sealed pieces of an upload do not overlap, and their contents never change.
//  3. An upload commits only if sealed pieces with the required synced copies cover its own bytes. It has
//     no other pieces from then on.
//  4. A synced copy is dropped only if the required number of others are synced.
//  5. An entry changes pieces only in the term whose leader decided on it.

const (
	auxPiece = 'P' // upload ID | first chunk -> Piece

	pieceKeyLen = idLen + 8
)

// PieceFormat is the Command.Format of entries that involve pieces.
const PieceFormat = 5

const (
	outcomeApplied  = kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED
	outcomeConflict = kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT
	outcomeClosed   = kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED
)

var uploadIncomplete = WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_INCOMPLETE}

// Sealed reports whether a piece's contents are fixed. p may be nil.
func Sealed(p *kvdv1.Piece) bool { return p.GetSize() > 0 }

// EndChunk returns the index of the chunk that follows a sealed piece.
func EndChunk(p *kvdv1.Piece) int64 {
	chunkSize := int64(p.GetChunkSize())
	return p.GetFirstChunk() + (p.GetSize()+chunkSize-1)/chunkSize
}

// ChunkRange returns the index of an extent's first chunk, and the one after its last.
func ChunkRange(e layout.Extent) (first, end int64) {
	size := int64(e.ChunkSize)
	return e.Offset / size, (e.Offset + e.Length + size - 1) / size
}

// SyncedCopies returns the number of nodes that have a synced copy of a piece.
func SyncedCopies(p *kvdv1.Piece) int {
	var nodes []uint64
	for _, c := range p.GetCopies() {
		if c.GetSynced() && !slices.Contains(nodes, c.GetNodeId()) {
			nodes = append(nodes, c.GetNodeId())
		}
	}
	return len(nodes)
}

func pieceKey(id []byte, first int64) []byte {
	return binary.BigEndian.AppendUint64(bytes.Clone(id), uint64(first))
}

// loadPiece returns nil if there is no such piece.
func loadPiece(r stateReader, id []byte, first int64) (*kvdv1.Piece, error) {
	value, ok, err := r.GetAux(auxPiece, pieceKey(id, first))
	if !ok {
		return nil, err
	}
	p := &kvdv1.Piece{}
	if err := decodeRecord(value, p); err != nil {
		return nil, err
	}
	return p, nil
}

// scanPieces calls f for the pieces whose keys have a prefix, from start on, until it returns false.
func scanPieces(r auxScanner, prefix, start []byte, f func(*kvdv1.Piece) bool) error {
	return r.ScanAux(auxPiece, prefix, start, func(_, value []byte) (bool, error) {
		p := &kvdv1.Piece{}
		if err := decodeRecord(value, p); err != nil {
			return false, err
		}
		return f(p), nil
	})
}

// piecesOf returns all pieces of an upload, in order.
func piecesOf(r auxScanner, id layout.ValueID) (pieces []*kvdv1.Piece, err error) {
	if !id.InPieces() {
		return nil, nil
	}
	err = scanPieces(r, id[:], nil, func(p *kvdv1.Piece) bool {
		pieces = append(pieces, p)
		return true
	})
	return pieces, err
}

// sealedPieces returns the sealed pieces of an upload that have any of the chunks from first up to end.
func sealedPieces(r auxScanner, id []byte, first, end int64) (pieces []*kvdv1.Piece, err error) {
	start := pieceKey(id, first-first%layout.PieceChunks)
	err = scanPieces(r, id, start, func(p *kvdv1.Piece) bool {
		if p.FirstChunk >= end {
			return false
		}
		if Sealed(p) && EndChunk(p) > first {
			pieces = append(pieces, p)
		}
		return true
	})
	return pieces, err
}

// Piece returns the piece of an upload that begins with the given chunk, or nil.
func (s *Shard) Piece(id layout.ValueID, first int64) (*kvdv1.Piece, error) {
	return loadPiece(s.Store, id[:], first)
}

// Pieces returns the sealed pieces of an upload that have any of n chunks from first on, in order.
func (s *Shard) Pieces(id layout.ValueID, first, n int64) ([]*kvdv1.Piece, error) {
	return sealedPieces(s.Store, id[:], first, first+n)
}

// ScanPieces calls f for each of the shard's pieces, sealed or not, until it returns false.
func (s *Shard) ScanPieces(f func(*kvdv1.Piece) bool) error { return scanPieces(s.Store, nil, nil, f) }

// PiecesOf returns the sealed pieces that hold a value's bytes. It returns ErrValueLost if a record is missing,
// which only a recovery or the end of an upload can cause.
func (s *Shard) PiecesOf(m layout.Manifest) (all []*kvdv1.Piece, err error) {
	for _, e := range m.Slice(0, m.Size) {
		first, end := ChunkRange(e)
		pieces, err := sealedPieces(s.Store, e.ID[:], first, end)
		if err != nil {
			return nil, err
		}
		for _, p := range pieces {
			if p.FirstChunk <= first {
				first = EndChunk(p)
			}
		}
		if first < end {
			return nil, ErrValueLost
		}
		all = append(all, pieces...)
	}
	return all, nil
}

// HasPieces reports whether a shard's stored state has the record of any piece.
func HasPieces(store *engine.Group) (found bool, err error) {
	err = scanPieces(store, nil, nil, func(*kvdv1.Piece) bool {
		found = true
		return false
	})
	return found, err
}

// checkPieceItem validates a snapshot item of kind auxPiece.
func checkPieceItem(it engine.Item) error {
	p := &kvdv1.Piece{}
	if err := decodeRecord(it.Value, p); err != nil {
		return err
	}
	if len(it.Key) != pieceKeyLen || !bytes.Equal(it.Key, pieceKey(p.UploadId, p.FirstChunk)) || p.ChunkSize == 0 {
		return fmt.Errorf("%w: invalid record of a piece at key %x", engine.ErrCorrupt, it.Key)
	}
	return nil
}

// savePiece stores a new or modified piece, and updates the usage.
func (s *Shard) savePiece(b *engine.Batch, p *kvdv1.Piece) error {
	old, err := loadPiece(b, p.UploadId, p.FirstChunk)
	if err != nil {
		return err
	}
	// In this order, a concurrent reader of the usage never sees too little.
	s.usage.addPiece(p, +1)
	if old != nil {
		s.usage.addPiece(old, -1)
	}
	return putRecord(b, auxPiece, pieceKey(p.UploadId, p.FirstChunk), p)
}

// deletePiece undoes savePiece. p must be as it was saved.
func (s *Shard) deletePiece(b *engine.Batch, p *kvdv1.Piece) error {
	s.usage.addPiece(p, -1)
	return b.DeleteAux(auxPiece, pieceKey(p.UploadId, p.FirstChunk))
}

// trimPieces deletes all pieces of an upload but the sealed ones that hold its first size bytes.
func (s *Shard) trimPieces(b *engine.Batch, id layout.ValueID, size int64) error {
	pieces, err := piecesOf(b, id)
	if err != nil {
		return err
	}
	for _, p := range pieces {
		if Sealed(p) && p.FirstChunk*int64(p.ChunkSize) < size {
			continue
		}
		if err := s.deletePiece(b, p); err != nil {
			return err
		}
	}
	return nil
}

// applyPieces returns the outcome of each step of op, or none if op is from an earlier term.
func (s *Shard) applyPieces(b *engine.Batch, op *kvdv1.PieceOp) ([]kvdv1.WriteOutcome, error) {
	if op.GetTerm() != s.applyingTerm && !chaos.Broken(chaos.RowsUnfenced) {
		return nil, nil
	}
	outcomes := make([]kvdv1.WriteOutcome, len(op.GetSteps()))
	for i, step := range op.GetSteps() {
		var err error
		switch change := step.GetChange().(type) {
		case *kvdv1.PieceOp_Step_Open:
			outcomes[i], err = s.openPiece(b, step, change.Open)
		case *kvdv1.PieceOp_Step_Seal:
			outcomes[i], err = s.sealPiece(b, step, change.Seal)
		case *kvdv1.PieceOp_Step_Update:
			outcomes[i], err = s.updatePiece(b, change.Update)
		default:
			err = fmt.Errorf("%w: unknown change of a piece; upgrade kvd on this node", engine.ErrCorrupt)
		}
		if err != nil {
			return nil, err
		}
	}
	return outcomes, nil
}

// writtenUpload returns the record of the open upload to which a step's writer may add pieces, or nil.
func uploadOfStep(r stateReader, step *kvdv1.PieceOp_Step, namespace uint32, id []byte) (*kvdv1.UploadRecord, error) {
	rec, err := openUpload(r, id, &kvdv1.UploadOp{NamespaceId: namespace, Key: step.GetKey(), Owner: step.GetOwner()})
	if rec == nil || rec.Multipart != nil || !layout.ValueID(id).InPieces() {
		return nil, err
	}
	return rec, nil
}

func (s *Shard) openPiece(b *engine.Batch, step *kvdv1.PieceOp_Step, p *kvdv1.Piece) (kvdv1.WriteOutcome, error) {
	if rec, err := uploadOfStep(b, step, p.NamespaceId, p.UploadId); rec == nil {
		return outcomeClosed, err
	}
	// The leader repeats an attempt with other holders if some refuse it.
	old, err := loadPiece(b, p.UploadId, p.FirstChunk)
	if err != nil || (Sealed(old) && !chaos.Broken(chaos.SealIgnored)) || old.GetAttempt() > p.Attempt {
		return outcomeConflict, err
	}
	return outcomeApplied, s.savePiece(b, p)
}

func (s *Shard) sealPiece(
	b *engine.Batch, step *kvdv1.PieceOp_Step, req *kvdv1.SealPieceRequest,
) (kvdv1.WriteOutcome, error) {
	rec, err := uploadOfStep(b, step, req.NamespaceId, req.UploadId)
	if rec == nil {
		return outcomeClosed, err
	}
	p, err := loadPiece(b, req.UploadId, req.FirstChunk)
	switch {
	case err != nil:
		return outcomeConflict, err
	case p == nil && req.Size == 0: // a retry
		return outcomeApplied, nil
	case p == nil, p.Attempt != req.Attempt:
		return outcomeConflict, nil
	case Sealed(p) && p.Size == req.Size && p.Checksum == req.Checksum: // a retry
		return outcomeApplied, nil
	case Sealed(p):
		return outcomeConflict, nil
	case req.Size == 0:
		return outcomeApplied, s.deletePiece(b, p)
	}
	chunkSize := int64(p.ChunkSize)
	if req.Size > int64(p.MaxChunks)*chunkSize || p.FirstChunk*chunkSize+req.Size > rec.ReservedBytes {
		return outcomeConflict, nil
	}
	p.Size = req.Size
	p.Checksum = req.Checksum
	if overlapping, err := sealedPieces(b, p.UploadId, p.FirstChunk, EndChunk(p)); err != nil || len(overlapping) > 0 {
		return outcomeConflict, err
	}
	return outcomeApplied, s.savePiece(b, p)
}

func (s *Shard) updatePiece(b *engine.Batch, u *kvdv1.PieceOp_Update) (kvdv1.WriteOutcome, error) {
	p, err := loadPiece(b, u.UploadId, u.FirstChunk)
	if !Sealed(p) {
		return outcomeClosed, err
	}
	p.RequiredCopies = cmp.Or(u.RequiredCopies, p.RequiredCopies)
	for _, c := range u.Set {
		if i := slices.IndexFunc(p.Copies, func(old *kvdv1.PieceCopy) bool { return old.Id == c.Id }); i >= 0 {
			p.Copies[i] = c
		}
	}
	p.Copies = append(p.Copies, u.Add...)
	before := SyncedCopies(p)
	p.Copies = slices.DeleteFunc(p.Copies, func(c *kvdv1.PieceCopy) bool { return slices.Contains(u.Drop, c.Id) })
	// The leader may have decided without knowing of an earlier entry, on which it had given up.
	if SyncedCopies(p) < min(before, int(p.RequiredCopies)) && !chaos.Broken(chaos.DropBeforeConfirm) {
		return outcomeConflict, nil
	}
	return outcomeApplied, s.savePiece(b, p)
}

// Coverage says whether the pieces of an upload allow it to commit.
type Coverage int

const (
	// Covered means that they do.
	Covered Coverage = iota
	// LacksCopies means that they will once they have been repaired.
	LacksCopies
	// LacksBytes means that some bytes are in no sealed piece with a synced copy.
	LacksBytes
)

// Coverage examines the pieces that hold the own bytes of a manifest's upload.
func (s *Shard) Coverage(m layout.Manifest) (Coverage, error) { return coverage(s.Store, m) }

func coverage(r auxScanner, m layout.Manifest) (Coverage, error) {
	if !m.ID.InPieces() || chaos.Broken(chaos.CommitUncovered) {
		return Covered, nil
	}
	size := m.OwnBytes()
	chunkSize := m.ChunkSize
	for _, e := range m.Extents {
		if e.ID != m.ID {
			continue
		}
		chunkSize = cmp.Or(chunkSize, e.ChunkSize)
		if e.ChunkSize != chunkSize || e.UploadSize != size {
			return LacksBytes, nil
		}
	}
	pieces, err := piecesOf(r, m.ID)
	if err != nil {
		return LacksBytes, err
	}
	result := Covered
	var covered int64
	for _, p := range pieces {
		offset := p.FirstChunk * int64(p.ChunkSize)
		if !Sealed(p) || offset >= size {
			continue
		}
		synced := SyncedCopies(p)
		if int(p.ChunkSize) != chunkSize || offset != covered || synced == 0 {
			return LacksBytes, nil
		}
		if synced < int(p.RequiredCopies) {
			result = LacksCopies
		}
		covered += p.Size
	}
	if covered != size {
		return LacksBytes, nil
	}
	return result, nil
}
