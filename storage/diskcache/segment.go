package diskcache

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync/atomic"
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
	checksum uint64 // the data's hash, XORed with the other half of the chunk ID's hash
	offset   uint32
	length   uint32
}

// A segment is a data file of concatenated chunks and an index file with one entry per chunk.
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
	s.dataSize, s.entries = info.Size(), make([]entry, len(b)/entrySize)
	for slot := range s.entries {
		b, le := b[slot*entrySize:], binary.LittleEndian
		e := entry{key: le.Uint64(b), checksum: le.Uint64(b[8:]), offset: le.Uint32(b[16:]), length: le.Uint32(b[20:])}
		if int64(e.offset)+int64(e.length) <= s.dataSize {
			s.entries[slot] = e
		}
	}
	return nil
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
