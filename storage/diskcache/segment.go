package diskcache

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	segmentName = "%016x-%08x" // namespace, segment number
	dataSuffix  = ".data"
	indexSuffix = ".index"

	entrySize = 24
	// maxSegmentEntries bounds the time for which evicting a segment blocks readers.
	maxSegmentEntries = 1 << 15
)

// An entry locates a chunk in a data file. The index file stores the fields in this order, in
// little-endian format. The zero entry marks a deleted chunk.
//
// An entry needs no checksum of its own: damage to any field makes the chunk's checksum fail or its
// key unreachable.
type entry struct {
	key      uint64 // one half of the chunk ID's 128-bit hash
	checksum uint64 // the data's layout.ValueSum, XORed with the other half of the chunk ID's hash
	offset   uint32
	length   uint32
}

// sumsOffset returns the position of the chunk's block checksums in the data file.
func (e entry) sumsOffset() int64 { return int64(e.offset) + int64(e.length) }

// storedSize returns the size of the chunk and its block checksums.
func (e entry) storedSize() int64 {
	return int64(e.length) + int64(layout.BlockSumsSize(int(e.length)))
}

// A segment is a data file and an index file with one entry per chunk. The data file holds the
// chunks, each followed by its block checksums.
type segment struct {
	ns          *namespace
	number      uint32
	data, index *os.File
	lastUsed    atomic.Uint64 // the value of Cache.clock at the last read or write

	// The remaining fields follow the same locking rules as Cache.index.
	entries  []entry // mirrors the index file
	live     int     // entries that are not deleted
	dataSize int64
}

// size returns the disk space of the segment, including that of deleted chunks.
func (s *segment) size() int64 { return s.dataSize + int64(len(s.entries))*entrySize }

func openSegment(dir string, ns *namespace, number uint32, flag int) (_ *segment, err error) {
	base := filepath.Join(dir, fmt.Sprintf(segmentName, ns.id, number))
	s := &segment{ns: ns, number: number}
	if s.data, err = os.OpenFile(base+dataSuffix, os.O_RDWR|flag, 0o600); err == nil {
		s.index, err = os.OpenFile(base+indexSuffix, os.O_RDWR|flag, 0o600)
	}
	if err != nil {
		// Neither file is of any use without the other.
		_ = s.close()
		_ = os.Remove(base + dataSuffix)
		_ = os.Remove(base + indexSuffix)
		return nil, err
	}
	return s, nil
}

// load reads the index file. It treats entries beyond the end of the data file as deleted.
func (s *segment) load() error {
	info, err := s.data.Stat()
	if err != nil {
		return err
	}
	b, err := io.ReadAll(io.LimitReader(s.index, maxSegmentEntries*entrySize))
	if err != nil {
		return err
	}
	s.dataSize = info.Size()
	s.entries = make([]entry, len(b)/entrySize)
	for slot := range s.entries {
		b, le := b[slot*entrySize:], binary.LittleEndian
		e := entry{key: le.Uint64(b), checksum: le.Uint64(b[8:]), offset: le.Uint32(b[16:]), length: le.Uint32(b[20:])}
		if int64(e.offset)+e.storedSize() <= s.dataSize {
			s.entries[slot] = e
		}
	}
	return nil
}

var errChecksum = errors.New("checksum mismatch")

// blockBuffers holds buffers for blocks of which a caller needs only a part.
var blockBuffers = sync.Pool{New: func() any { return new([]byte) }}

// read fills dst from offset off of e's chunk, whose layout.ValueSum must be sum. It returns the
// number of bytes that it read from the file.
func (s *segment) read(e entry, sum uint64, dst []byte, off int) (int, error) {
	start, end := layout.BlockRange(int(e.length), off, len(dst))
	if end-start == len(dst) {
		return s.readBlocks(e, sum, dst, start)
	}
	buf := blockBuffers.Get().(*[]byte)
	defer blockBuffers.Put(buf)
	*buf = slices.Grow((*buf)[:0], end-start)
	blocks := (*buf)[:end-start]
	n, err := s.readBlocks(e, sum, blocks, start)
	if err == nil {
		copy(dst, blocks[off-start:])
	}
	return n, err
}

// readBlocks is like read, for a range of whole blocks.
func (s *segment) readBlocks(e entry, sum uint64, dst []byte, off int) (int, error) {
	if _, err := s.data.ReadAt(dst, int64(e.offset)+int64(off)); err != nil {
		return 0, err
	}
	if len(dst) == int(e.length) {
		if layout.ValueSum(dst) != sum {
			return 0, errChecksum
		}
		return len(dst), nil
	}
	sums := make([]byte, layout.BlockSumsSize(int(e.length)))
	if _, err := s.data.ReadAt(sums, e.sumsOffset()); err != nil {
		return 0, err
	}
	if layout.SumOfBlockSums(sums) != sum || !layout.VerifyBlocks(sums, dst, off) {
		return 0, errChecksum
	}
	return len(dst) + len(sums), nil
}

func (s *segment) writeEntry(slot int, e entry) error {
	var b [entrySize]byte
	binary.LittleEndian.PutUint64(b[0:], e.key)
	binary.LittleEndian.PutUint64(b[8:], e.checksum)
	binary.LittleEndian.PutUint32(b[16:], e.offset)
	binary.LittleEndian.PutUint32(b[20:], e.length)
	_, err := s.index.WriteAt(b[:], int64(slot)*entrySize)
	return err
}

func (s *segment) close() error { return errors.Join(s.data.Close(), s.index.Close()) }

func (s *segment) remove() error {
	return errors.Join(s.close(), os.Remove(s.index.Name()), os.Remove(s.data.Name()))
}
