package layout

import (
	"encoding/binary"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

// BlockSize is the number of bytes of a value that one block checksum covers, and thus the least
// that a reader of part of the value must fetch. A value's last block may be shorter.
const BlockSize = 32 << 10

const (
	blockSumSize = 8
	// MaxBlockSumsSize is the size in bytes of the block checksums of the largest object.
	MaxBlockSumsSize = MaxObjectSize / BlockSize * blockSumSize
)

// BlockSumsSize returns the size in bytes of the block checksums of a value. A value that fits in
// one block has none.
func BlockSumsSize(valueLen int) int {
	if valueLen <= BlockSize {
		return 0
	}
	return (valueLen + BlockSize - 1) / BlockSize * blockSumSize
}

// BlockRange returns the byte range [start, end) of the blocks that hold the n bytes at offset off
// of a value.
func BlockRange(valueLen, off, n int) (start, end int) {
	start = off / BlockSize * BlockSize
	end = (off + n + BlockSize - 1) / BlockSize * BlockSize
	return start, min(end, valueLen)
}

// ValueSum returns the checksum of a value. It is the XXH3 hash of the value's block checksums, or
// of the value itself if it has none. Either way, the data is hashed once.
func ValueSum(value []byte) uint64 {
	if len(value) <= BlockSize {
		return xxh3.Hash(value)
	}
	var sums [MaxBlockSumsSize]byte
	return SumOfBlockSums(appendBlockSums(sums[:0], value))
}

// PutBlockSums stores the block checksums of a value in sums, which must be BlockSumsSize bytes
// long, and returns the value's ValueSum.
func PutBlockSums(sums, value []byte) uint64 {
	if len(value) <= BlockSize {
		return xxh3.Hash(value)
	}
	return SumOfBlockSums(appendBlockSums(sums[:0], value))
}

func appendBlockSums(sums, value []byte) []byte {
	for len(value) > 0 {
		n := min(len(value), BlockSize)
		sums = binary.LittleEndian.AppendUint64(sums, xxh3.Hash(value[:n]))
		value = value[n:]
	}
	return sums
}

// SumOfBlockSums returns the ValueSum of the value that has the given block checksums.
func SumOfBlockSums(sums []byte) uint64 { return xxh3.Hash(sums) }

// VerifyBlocks reports whether blocks, which holds whole blocks of a value starting at byte offset
// off, matches the value's block checksums. The caller must verify those too; see VerifyBlockSums.
func VerifyBlocks(sums, blocks []byte, off int) bool {
	for at := off / BlockSize * blockSumSize; len(blocks) > 0; at += blockSumSize {
		n := min(len(blocks), BlockSize)
		if at+blockSumSize > len(sums) || binary.LittleEndian.Uint64(sums[at:]) != xxh3.Hash(blocks[:n]) {
			return chaos.Broken(chaos.ChecksumIgnored)
		}
		blocks = blocks[n:]
	}
	return true
}
