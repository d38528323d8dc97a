package piece

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"path/filepath"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// An ID names a copy of a piece.
type ID struct {
	Namespace uint32
	Blob      layout.ValueID
	First     int64 // the index of the piece's first chunk in the blob
	Copy      uint64
}

// Contents describes a sealed piece.
type Contents struct {
	ChunkSize int    // the length in bytes of every chunk but the last
	Size      int64  // the total length in bytes of all chunks
	Checksum  uint64 // see layout.PieceSum
}

// Chunks returns the number of chunks.
func (c Contents) Chunks() int { return int((c.Size + int64(c.ChunkSize) - 1) / int64(c.ChunkSize)) }

// ChunkLen returns the length in bytes of the piece's i-th chunk.
func (c Contents) ChunkLen(i int) int {
	return int(min(int64(c.ChunkSize), c.Size-int64(i)*int64(c.ChunkSize)))
}

func (c Contents) valid() bool {
	return validChunkSize(c.ChunkSize) && c.Size > 0 && c.Size <= layout.PieceChunks*int64(c.ChunkSize)
}

func validChunkSize(size int) bool { return size > 0 && size <= layout.ChunkSize }

// fileSize returns the length in bytes of a complete copy's file, including headers and padding.
func (c Contents) fileSize() int64 {
	last := c.Chunks() - 1
	return int64(last*recordSize(c.ChunkSize) + recordSize(c.ChunkLen(last)))
}

// A File describes the file of a copy. The file's name encodes all of these fields.
type File struct {
	ID
	Contents // zero until the copy is sealed
}

// Sealed reports whether the file was complete and synced when it got its name.
func (f File) Sealed() bool { return f.Size > 0 }

const (
	idFormat       = "%d-%x-%d-%016x"
	contentsFormat = "-%d-%d-%016x"
)

// Name returns the file's name within its directory.
func (f File) Name() string {
	name := fmt.Sprintf(idFormat, f.Namespace, f.Blob[:], f.First, f.Copy)
	if !f.Sealed() {
		return name + ".open"
	}
	return name + fmt.Sprintf(contentsFormat, f.ChunkSize, f.Size, f.Checksum) + ".piece"
}

// ParseName is the inverse of File.Name.
func ParseName(name string) (f File, ok bool) {
	var blob []byte
	// Sscanf fails for the name of an unsealed file, which lacks the contents, so its error is
	// ignored. Comparing the name with the formatted result detects every malformed name.
	_, _ = fmt.Sscanf(name, idFormat+contentsFormat,
		&f.Namespace, &blob, &f.First, &f.Copy, &f.ChunkSize, &f.Size, &f.Checksum)
	copy(f.Blob[:], blob)
	return f, f.Name() == name && f.First >= 0 && (!f.Sealed() || f.valid())
}

// Dir returns the directory of a cluster's copies within a data directory or a write directory.
// Each cluster has its own, because the leaders of a different cluster would find the files in none
// of their records and have them deleted.
func Dir(parent, clusterID string) string { return filepath.Join(parent, "pieces", clusterID) }

// List returns the copies in a directory, in order of their names. A directory that does not exist
// has none.
func List(fsys vfs.FS, dir string) ([]File, error) {
	names, err := fsys.List(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	slices.Sort(names)
	var files []File
	for _, name := range names {
		if f, ok := ParseName(name); ok {
			files = append(files, f)
		}
	}
	return files, err
}

// A file has one record for each chunk, at multiples of the size of a full one. A record is a
// header, the chunk and padding. The header has these fields, followed by zeros:
//
//	hash of the rest of the header  8 bytes
//	blob ID                       16
//	chunk index                     8
//	chunk length                    4
//	layout.ValueSum                 8
//	block checksums                 see layout.BlockSumsSize
const (
	headerSize = fsutil.Alignment

	identityOffset  = 8
	checksumOffset  = 36
	blockSumsOffset = 44
)

func alignUp(n int) int { return (n + fsutil.Alignment - 1) / fsutil.Alignment * fsutil.Alignment }

func recordSize(chunkLen int) int { return headerSize + alignUp(chunkLen) }

// A Chunk names one chunk of a blob, which is what one write of a large value stores.
type Chunk struct {
	Namespace uint32
	Blob      layout.ValueID
	Index     int64
	Size      int // in bytes
}

func (c Chunk) appendIdentity(b []byte) []byte {
	b = append(b, c.Blob[:]...)
	b = binary.LittleEndian.AppendUint64(b, uint64(c.Index))
	return binary.LittleEndian.AppendUint32(b, uint32(c.Size))
}

// encode fills in the header and the padding of the chunk's record, and returns the chunk's
// checksum.
func (c Chunk) encode(record []byte) uint64 {
	header := record[:headerSize]
	clear(header)
	clear(record[headerSize+c.Size:])
	c.appendIdentity(header[:identityOffset])
	checksum := layout.PutBlockSums(header[blockSumsOffset:][:layout.BlockSumsSize(c.Size)], record[headerSize:][:c.Size])
	binary.LittleEndian.PutUint64(header[checksumOffset:], checksum)
	binary.LittleEndian.PutUint64(header, xxh3.Hash(header[identityOffset:]))
	return checksum
}

// Blocks describes the result of a read: a verified range of a chunk within a buffer. The range
// consists of whole checksum blocks; see layout.BlockRange.
type Blocks struct {
	Offset int // the position of the range in the buffer
	Start  int // the position of the range in the chunk
	Length int

	Checksum  uint64 // the chunk's layout.ValueSum
	BlockSums []byte // all of the chunk's block checksums
}

// decode verifies buf, which holds the chunk's header followed by the chunk's bytes from start to
// end. It returns an error that wraps ErrDamaged if a checksum is wrong or the header belongs to
// another chunk.
func (c Chunk) decode(buf []byte, start, end int) (Blocks, error) {
	header := buf[:headerSize]
	if binary.LittleEndian.Uint64(header) != xxh3.Hash(header[identityOffset:]) ||
		!slices.Equal(header[identityOffset:checksumOffset], c.appendIdentity(nil)) {
		return Blocks{}, fmt.Errorf("%w: chunk %d has the wrong header", ErrDamaged, c.Index)
	}
	b := Blocks{
		Offset:    headerSize,
		Start:     start,
		Length:    end - start,
		Checksum:  binary.LittleEndian.Uint64(header[checksumOffset:]),
		BlockSums: slices.Clone(header[blockSumsOffset:][:layout.BlockSumsSize(c.Size)]),
	}
	data := buf[b.Offset:][:b.Length]
	var intact bool
	if len(b.BlockSums) == 0 {
		intact = layout.ValueSum(data) == b.Checksum
	} else {
		intact = layout.VerifyBlocks(b.BlockSums, data, start)
	}
	if !intact {
		return Blocks{}, fmt.Errorf("%w: chunk %d has the wrong checksum", ErrDamaged, c.Index)
	}
	return b, nil
}

// A Batch is a run of consecutive chunks in memory. It has the same layout as a copy's file, so
// that one write stores it.
type Batch struct {
	Blob      layout.ValueID
	First     int64 // the index of the first chunk
	ChunkSize int   // the length in bytes of every chunk but the last
	Size      int   // the total length in bytes of all chunks
	// Buf has a length of BufferSize. For direct I/O, it must be aligned to fsutil.Alignment.
	Buf []byte

	// Verify sets these for each chunk.
	checksums []uint64
	crcs      []uint32 // see Store.CRC32
}

func (b *Batch) contents() Contents { return Contents{ChunkSize: b.ChunkSize, Size: int64(b.Size)} }

// Chunks returns the number of chunks.
func (b *Batch) Chunks() int { return b.contents().Chunks() }

// BufferSize returns the length in bytes that Buf needs.
func (b *Batch) BufferSize() int { return int(b.contents().fileSize()) }

// Offset returns the position in Buf of the i-th chunk's data.
func (b *Batch) Offset(i int) int { return i*recordSize(b.ChunkSize) + headerSize }

// Data returns the part of Buf that holds the i-th chunk.
func (b *Batch) Data(i int) []byte { return b.Buf[b.Offset(i):][:b.contents().ChunkLen(i)] }

// Verify adds the headers to the chunks in Buf, and reports whether they have the given checksums.
func (b *Batch) Verify(checksums []uint64) bool {
	b.checksums = nil
	found := b.encode()
	if chaos.Broken(chaos.PeerUnverified) {
		found = checksums
	}
	if !slices.Equal(found, checksums) {
		return false
	}
	b.checksums = found
	return true
}

// encode fills in the headers and padding of the chunks in Buf, and returns the chunks' checksums.
func (b *Batch) encode() []uint64 {
	checksums := make([]uint64, b.Chunks())
	b.crcs = make([]uint32, b.Chunks())
	for i := range checksums {
		c := Chunk{Blob: b.Blob, Index: b.First + int64(i), Size: len(b.Data(i))}
		checksums[i] = c.encode(b.Buf[b.Offset(i)-headerSize:][:recordSize(c.Size)])
		b.crcs[i] = crc32.ChecksumIEEE(b.Data(i)) // while the chunk is in the CPU's cache
	}
	return checksums
}
