package layout

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

const blockTestSeed = 7

var blockTestPlace = Place{Region: 1, Offset: 4096}

func randomValue(seed byte, n int) []byte {
	value := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(value)
	return value
}

func storeObject(key string, value []byte) []byte {
	mem := make([]byte, 1<<20)
	EncodeObject(mem, blockTestSeed, blockTestPlace, Object{Version: 1, Key: []byte(key), Value: value})
	return mem
}

// readPart validates one block of a value with a three-byte key. It takes the header and key, the
// block checksums and the block from different images of the memory, as separate READs may.
func readPart(headFrom, sumsFrom, blockFrom []byte, valueLen, off int) bool {
	head := headFrom[:ObjectSize(3, 0)]
	sums := sumsFrom[ObjectSize(3, valueLen):StoredSize(3, valueLen)]
	start, end := BlockRange(valueLen, off, 1)
	block := blockFrom[len(head):][start:end]
	return VerifyBlockSums(head, sums, blockTestSeed, blockTestPlace) && VerifyBlocks(sums, block, start)
}

func TestBlockRange(t *testing.T) {
	const size = 2*BlockSize + 5
	for _, c := range []struct {
		name               string
		off, n, start, end int
	}{
		{name: "first byte", off: 0, n: 1, start: 0, end: BlockSize},
		{name: "whole block", off: 0, n: BlockSize, start: 0, end: BlockSize},
		{name: "across a boundary", off: BlockSize - 1, n: 2, start: 0, end: 2 * BlockSize},
		{name: "after a boundary", off: BlockSize, n: 1, start: BlockSize, end: 2 * BlockSize},
		{name: "short last block", off: size - 1, n: 1, start: 2 * BlockSize, end: size},
	} {
		start, end := BlockRange(size, c.off, c.n)
		require.Equal(t, [2]int{c.start, c.end}, [2]int{start, end}, c.name)
	}
}

func TestBlocksAndWholeValueAgree(t *testing.T) {
	for _, size := range []int{BlockSize + 1, 2 * BlockSize, 3*BlockSize - 1, ChunkSize} {
		mem := storeObject("key", randomValue(1, size))
		_, verdict := DecodeObject(mem[:ObjectSize(3, size)], blockTestSeed, blockTestPlace)
		require.Equal(t, Valid, verdict)
		for off := 0; off < size; off += BlockSize {
			require.True(t, readPart(mem, mem, mem, size, off))
		}
	}
	require.Equal(t, 1<<20, ClassSize(ClassFor(StoredSize(chunkKeySize, ChunkSize))))
}

func TestWrongBlocksDoNotValidate(t *testing.T) {
	const size = 4 * BlockSize
	const off = BlockSize
	value := randomValue(1, size)
	mem := storeObject("key", value)
	blockAt := ObjectSize(3, 0) + off

	t.Run("torn", func(t *testing.T) {
		torn := bytes.Clone(mem)
		torn[blockAt+BlockSize-1] ^= 1
		require.False(t, readPart(mem, mem, torn, size, off))
		require.True(t, readPart(mem, mem, torn, size, 0), "other blocks remain readable")
		for i := ObjectSize(3, size); i < StoredSize(3, size); i++ {
			torn := bytes.Clone(mem)
			torn[i] ^= 1
			require.False(t, readPart(mem, torn, mem, size, off))
		}
	})
	t.Run("misplaced", func(t *testing.T) {
		require.False(t, readPart(mem, mem, mem[BlockSize:], size, off))
		sums := mem[ObjectSize(3, size):StoredSize(3, size)]
		require.False(t, VerifyBlocks(sums, value[:BlockSize], size))
		require.False(t, VerifyBlockSums(mem[:ObjectSize(3, 0)], sums, blockTestSeed, Place{Region: 2, Offset: 4096}))
	})
	t.Run("reused", func(t *testing.T) {
		other := storeObject("kex", randomValue(2, size))
		images := [2][]byte{mem, other}
		for mask := 1; mask < 7; mask++ { // every mixture of the two objects
			require.False(t, readPart(images[mask&1], images[mask>>1&1], images[mask>>2], size, off))
		}
	})
	t.Run("imitated", func(t *testing.T) {
		// A longer value of the same size class covers the place of the block checksums. Its writer
		// knows everything about the victim, and stores checksums that match its own blocks.
		forged := bytes.Clone(value)
		forged[off] ^= 1
		other := storeObject("kex", append(forged, appendBlockSums(nil, forged)...))
		require.False(t, readPart(mem, other, other, size, off))
	})
}

func TestValueSumDoesNotAllocate(t *testing.T) {
	value := make([]byte, ChunkSize)
	require.Zero(t, testing.AllocsPerRun(3, func() { ValueSum(value) }))
}
