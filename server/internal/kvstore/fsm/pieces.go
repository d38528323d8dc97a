package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// The records of pieces
//
// The chunks of a checkpoint are too large to pass through a Raft log. A namespace that writes to
// an origin therefore stores them in pieces. A piece is up to 64 consecutive chunks of one blob
// (see blobs.go). A copy is a file that contains a piece, and a holder is a node that stores a
// copy. The log has only a record of each piece, which lists its copies and says which of them are
// synced to disk.
//
// This file decides which changes of those records are valid. The shard's leader chooses the
// holders, talks to them and repairs lost copies, which package pieces describes.
//
// A bit of a blob's ID says that its chunks are in pieces, and the records are in the same shard
// as the blob's record. Manifests, references and the upload queue name only blobs, so they do
// not change when a copy moves.
//
// # Steps
//
//  1. openPiece records a new piece and the holders that the leader has chosen. If the writer
//     cannot use them, it opens the piece again with a higher attempt number.
//  2. The writer sends the chunks to a holder, outside the log.
//  3. sealPiece ends the piece, by recording its size and checksum.
//  4. updatePiece marks copies as synced once their holders have confirmed them to the leader. A
//     writer cannot make the cluster believe in a copy. Repair uses the same step to add and drop
//     copies.
//  5. The entry that commits the value checks that the pieces cover it (coverage), and deletes the
//     records of any others (trimPieces).
//  6. The records are deleted together with the blob's record (saveBlob). Holders then find
//     that no record lists their copies, and delete the files.
//
// # Example
//
// A piece needs two copies, and has them on nodes A and B. To drain A, the leader has C fetch a
// copy and proposes to confirm C and drop A. The proposal times out but still commits. The leader,
// which has not seen that yet, decides that B's copy can go because A and C have one. updatePiece
// rejects the second step, since it would leave only C.
//
// # Invariants
//
//  1. A piece's record exists only while its blob's does. Pieces thus need no garbage collection
//     of their own, and references and holds protect them like any chunks.
//  2. The sealed pieces of a blob do not overlap, and their contents never change. A chunk thus
//     has one value, and any copy with the recorded checksum can be read or duplicated.
//  3. A blob commits only if sealed pieces with the required synced copies cover its own bytes,
//     so an acknowledged write is durable. It has no other pieces from then on, so abandoned
//     attempts use no space.
//  4. A synced copy is dropped only if the required number of others are synced, or if the piece is
//     only cache (see Use). The leader decides from a state that may be outdated, so only the state
//     machine can check this.
//  5. An entry changes pieces only in the term whose leader decided on it. In between, another
//     leader may have moved the copies that the decision was based on.
//
// # Rejected alternatives
//
// Chunks could be replicated keys, as they are in a namespace without an origin. Each would then
// cross the network 3.5 times on average, never by RDMA, and a save would need a quorum in every
// shard. With pieces, it needs one shard and any two nodes.
//
// Manifests could list the holders. But manifests are copied and cached, so repair could not update
// them.

const (
	// auxPiece is the kind of the records that describe pieces.
	auxPiece = 'P' // blob ID | first chunk -> Piece

	pieceKeyLen = idLen + 8
)

const (
	outcomeApplied  = kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED
	outcomeConflict = kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT
	outcomeClosed   = kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED
)

var blobIncomplete = WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_INCOMPLETE}

// Sealed reports whether the writer has finished piece p, so that its contents are fixed. p may be
// nil.
func Sealed(p *kvdv1.Piece) bool { return p.GetSize() > 0 }

// EndChunk returns the index of the first chunk after piece p, which must be sealed (complete).
func EndChunk(p *kvdv1.Piece) int64 {
	chunkSize := int64(p.GetChunkSize())
	return p.GetFirstChunk() + (p.GetSize()+chunkSize-1)/chunkSize
}

// ChunkRange returns the index of the first chunk that the byte range e touches, and the index
// after the last.
func ChunkRange(e layout.Extent) (first, end int64) {
	size := int64(e.ChunkSize)
	return e.Offset / size, (e.Offset + e.Length + size - 1) / size
}

// SyncedCopies returns the number of nodes that have synced a file with piece p to disk.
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

// loadPiece returns the record of the piece of blob id that begins with the given chunk, or nil.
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

// scanPieces calls f for each piece whose record's key has the given prefix and is at least start.
// It stops when f returns false.
func scanPieces(r auxScanner, prefix, start []byte, f func(*kvdv1.Piece) bool) error {
	return r.ScanAux(auxPiece, prefix, start, func(_, value []byte) (bool, error) {
		p := &kvdv1.Piece{}
		if err := decodeRecord(value, p); err != nil {
			return false, err
		}
		return f(p), nil
	})
}

// piecesOf returns the records of all pieces of a blob, in order.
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

// sealedPieces returns the sealed pieces of blob id that contain a chunk with an index in [first,
// end).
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

// Piece returns the piece of a blob that begins with the given chunk, or nil.
func (s *Shard) Piece(id layout.ValueID, first int64) (*kvdv1.Piece, error) {
	return loadPiece(s.Store, id[:], first)
}

// Pieces returns, in order, the records of the sealed pieces of blob id that contain a chunk with
// an index in [first, first+n).
func (s *Shard) Pieces(id layout.ValueID, first, n int64) ([]*kvdv1.Piece, error) {
	return sealedPieces(s.Store, id[:], first, first+n)
}

// ScanPieces calls f for each of the shard's records of pieces, including those that are still
// being written, until f returns false.
func (s *Shard) ScanPieces(f func(*kvdv1.Piece) bool) error { return scanPieces(s.Store, nil, nil, f) }

// PiecesOf returns the records of the pieces that hold the large value m. It returns ErrValueLost
// if a record is missing, which happens only if the value's blob has been deleted or the record
// was lost in a recovery from quorum loss.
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

// HasPieces reports whether a shard's data on disk has the record of any piece, that is, of chunks
// that are stored in files outside the Raft log.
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
	if len(it.Key) != pieceKeyLen || !bytes.Equal(it.Key, pieceKey(p.BlobId, p.FirstChunk)) || p.ChunkSize == 0 {
		return fmt.Errorf("%w: invalid record of a piece at key %x", engine.ErrCorrupt, it.Key)
	}
	return nil
}

// savePiece stores the new or modified record of a piece, and updates its namespace's usage.
func (s *Shard) savePiece(b *engine.Batch, p *kvdv1.Piece) error {
	old, err := loadPiece(b, p.BlobId, p.FirstChunk)
	if err != nil {
		return err
	}
	// The new record is counted before the old one is subtracted, so that a concurrent reader never
	// sees too low a usage.
	s.usage.addPiece(p, +1)
	if old != nil {
		s.usage.addPiece(old, -1)
	}
	return putRecord(b, auxPiece, pieceKey(p.BlobId, p.FirstChunk), p)
}

// deletePiece deletes a piece's record and subtracts it from the usage. p must equal the stored
// record.
func (s *Shard) deletePiece(b *engine.Batch, p *kvdv1.Piece) error {
	s.usage.addPiece(p, -1)
	return b.DeleteAux(auxPiece, pieceKey(p.BlobId, p.FirstChunk))
}

// trimPieces deletes the records of a blob's pieces, except for the sealed pieces that hold the
// blob's first size bytes.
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

// applyPieces applies the steps of op, each of which edits the record of a piece, and returns their
// outcomes. If a leader planned op in another Raft term than that of its log entry, the plan may be
// outdated, so applyPieces applies nothing and returns no outcomes.
func (s *Shard) applyPieces(b *engine.Batch, op *kvdv1.PieceOp) ([]kvdv1.WriteOutcome, error) {
	if !s.decidedInTerm(op) {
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
			err = fmt.Errorf("%w: unknown change of a piece; upgrade kvd on this node", engine.ErrFormat)
		}
		if err != nil {
			return nil, err
		}
	}
	return outcomes, nil
}

// decidedInTerm reports whether the leader planned op in the same Raft term in which op entered the
// log. If not, another leader may have moved the files that op concerns in the meantime.
func (s *Shard) decidedInTerm(op *kvdv1.PieceOp) bool {
	return op.GetTerm() == s.applyingTerm || chaos.Broken(chaos.RowsUnfenced)
}

// blobOfStep returns the record of blob id if the writer that step names may add data to it. It
// returns nil if the blob is not open, belongs to another key or client, or keeps its
// chunks in the Raft log instead of in pieces.
func blobOfStep(r stateReader, step *kvdv1.PieceOp_Step, namespace uint32, id []byte) (*kvdv1.BlobRecord, error) {
	rec, err := openBlob(r, id, &kvdv1.BlobOp{NamespaceId: namespace, Key: step.GetKey(), Owner: step.GetOwner()})
	if rec == nil || rec.Multipart != nil || !layout.ValueID(id).InPieces() {
		return nil, err
	}
	return rec, nil
}

// openPiece records a piece that a client is about to write. It reports a conflict if the piece is
// already sealed, or if a later attempt of the client has opened it.
func (s *Shard) openPiece(b *engine.Batch, step *kvdv1.PieceOp_Step, p *kvdv1.Piece) (kvdv1.WriteOutcome, error) {
	if rec, err := blobOfStep(b, step, p.NamespaceId, p.BlobId); rec == nil {
		return outcomeClosed, err
	}
	// If the piece already has a record but is unfinished, the same or a higher attempt number may
	// replace that record. The same number must be accepted because the leader proposes it again,
	// with other nodes, if the nodes that it first chose refuse to store the piece.
	old, err := loadPiece(b, p.BlobId, p.FirstChunk)
	if err != nil || !mayReplacePiece(old, p) {
		return outcomeConflict, err
	}
	return outcomeApplied, s.savePiece(b, p)
}

// mayReplacePiece reports whether record p may take the place of old, which may be nil. A delayed
// request must neither reopen a finished piece nor undo a later attempt to write it.
func mayReplacePiece(old, p *kvdv1.Piece) bool {
	open := !Sealed(old) || chaos.Broken(chaos.SealIgnored)
	return open && old.GetAttempt() <= p.Attempt
}

// sealPiece seals a piece by recording its size and checksum. A size of zero deletes the piece
// instead. It reports a conflict if req is from another attempt to write the piece, or if the piece
// would exceed the space reserved for its blob or overlap a sealed piece.
func (s *Shard) sealPiece(
	b *engine.Batch, step *kvdv1.PieceOp_Step, req *kvdv1.SealPieceRequest,
) (kvdv1.WriteOutcome, error) {
	rec, err := blobOfStep(b, step, req.NamespaceId, req.BlobId)
	if rec == nil {
		return outcomeClosed, err
	}
	p, err := loadPiece(b, req.BlobId, req.FirstChunk)
	switch {
	case err != nil:
		return outcomeConflict, err
	// A request with size zero deletes the piece's record, so a missing record means that this
	// request is a retry.
	case p == nil && req.Size == 0:
		return outcomeApplied, nil
	case p == nil, p.Attempt != req.Attempt:
		return outcomeConflict, nil
	case Sealed(p) && p.Size == req.Size && p.Checksum == req.Checksum: // a retry of the same request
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
	if overlapping, err := sealedPieces(b, p.BlobId, p.FirstChunk, EndChunk(p)); err != nil || len(overlapping) > 0 {
		return outcomeConflict, err
	}
	return outcomeApplied, s.savePiece(b, p)
}

// updatePiece edits the list of a sealed piece's copies. It replaces, adds and drops copies, in
// that order, and changes nothing if too few synced copies would remain.
func (s *Shard) updatePiece(b *engine.Batch, u *kvdv1.PieceOp_Update) (kvdv1.WriteOutcome, error) {
	p, err := loadPiece(b, u.BlobId, u.FirstChunk)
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
	if u.OnlyIfCached {
		if use, err := s.useOf(b, p.BlobId); err != nil || use != Cached {
			return outcomeConflict, err
		}
		return outcomeApplied, s.savePiece(b, p)
	}
	// Refuse the update if it leaves the piece on too few disks. The leader cannot check this
	// reliably before it proposes the update, because an earlier proposal to drop another node's
	// copy may have timed out and still commit.
	if !keepsEnoughCopies(p, before) {
		return outcomeConflict, nil
	}
	return outcomeApplied, s.savePiece(b, p)
}

// keepsEnoughCopies reports whether enough nodes still have piece p synced to disk after an update
// has dropped some of its copies. before is the number of such nodes before the drop. A piece that
// already had fewer than RequiredCopies passes if that number has not fallen.
func keepsEnoughCopies(p *kvdv1.Piece, before int) bool {
	return SyncedCopies(p) >= min(before, int(p.RequiredCopies)) || chaos.Broken(chaos.DropBeforeConfirm)
}

// Use says what would be lost with the pieces of a blob. A lower value matters more. Appends,
// copies and renames share pieces, so it depends on all blobs that refer to them.
type Use int

const (
	// Dirty pieces have data of an acknowledged write that the origin lacks.
	Dirty Use = iota
	// Open pieces have data of a write that the client has not committed yet.
	Open
	// Held pieces have data of a replaced value that a client is still reading.
	Held
	// Cached pieces only save a read of the origin, or await garbage collection.
	Cached
)

// UseOf returns the Use of the pieces of a blob.
func (s *Shard) UseOf(id []byte) (Use, error) { return s.useOf(s.Store, id) }

func (s *Shard) useOf(r interface {
	stateReader
	auxScanner
}, id []byte) (Use, error) {
	users := [][]byte{id}
	err := r.ScanAux(auxReference, id, nil, func(key, _ []byte) (bool, error) {
		users = append(users, bytes.Clone(key[idLen:]))
		return true, nil
	})
	if err != nil {
		return Dirty, err
	}
	use := Cached
	for _, user := range users {
		rec, err := loadBlob(r, auxBlob, user)
		switch {
		case err != nil:
			return Dirty, err
		case rec == nil:
		case rec.State == stateOpen:
			use = Open
		case rec.State == stateReplaced && rec.Held:
			use = min(use, Held)
		}
	}
	// A commit turns open pieces into dirty ones. The queue is read last, so that a concurrent
	// commit cannot make them appear to be neither.
	if s.usage.isQueued(id) {
		return Dirty, nil
	}
	return use, nil
}

// Coverage says whether a blob has all its bytes on enough disks to commit.
type Coverage int

const (
	// Covered means that every byte of the blob is in a finished file that enough nodes have
	// synced.
	Covered Coverage = iota
	// LacksCopies means that all bytes are present, but some are on too few nodes until they are
	// repaired.
	LacksCopies
	// LacksBytes means that no node has synced a finished file with some of the blob's bytes.
	LacksBytes
)

// Coverage reports whether the large value m has all its bytes on enough disks to commit. It
// ignores the bytes that m shares with earlier blobs.
func (s *Shard) Coverage(m layout.Manifest) (Coverage, error) { return coverage(s.Store, m) }

// coverage reports whether the bytes that a client sent for the large value m are all in sealed
// pieces, and whether enough nodes store each piece. A value that is not stored in pieces is always
// Covered.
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
		if e.ChunkSize != chunkSize || e.BlobSize != size {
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
