package layout

import (
	"encoding/binary"

	"github.com/zeebo/xxh3"
)

// PieceChunks is the largest number of chunks in a piece: a run of consecutive chunks of one blob that
// are stored together, outside the Raft log. No piece crosses a multiple of it, so the index of a chunk
// tells where to look for its piece.
const PieceChunks = 64

// piecesFlag is set in the shard number of a blob's ID if its chunks are in pieces. As a part of the ID,
// it reaches every manifest, extent and span that names the blob.
const piecesFlag = 1 << 31

// InPieces reports whether a blob's chunks are in pieces rather than replicated keys. It has no
// meaning for the ID of an origin object.
func (id ValueID) InPieces() bool { return binary.BigEndian.Uint32(id[:])&piecesFlag != 0 }

// WithPieces returns id with InPieces set.
func (id ValueID) WithPieces() ValueID {
	binary.BigEndian.PutUint32(id[:], id.Shard()|piecesFlag)
	return id
}

// PieceSum returns the checksum of a piece whose chunks have the given ValueSums.
func PieceSum(chunkSums []uint64) uint64 {
	encoded := make([]byte, 0, 8*PieceChunks)
	for _, sum := range chunkSums {
		encoded = binary.LittleEndian.AppendUint64(encoded, sum)
	}
	return xxh3.Hash(encoded)
}

// PiecePlacement returns the hash that chooses the owner of the piece with the given chunk. See
// KeyHash.Score.
func PiecePlacement(id ValueID, index int64) KeyHash {
	return KeyHash{Lo: mix(xxh3.Hash(id[:]), uint64(index/PieceChunks))}
}
