package diskcache

import (
	"encoding/binary"
	"slices"
	"unsafe"

	"github.com/kvd-io/kvd/storage/layout"
)

// A segment is a data file and an index file. All integers in them are little-endian.
//
// The data file holds records. It is written in batches, each padded with zeros to Alignment.
//
//	identity (16) | layout.ValueSum (8) | size (8) | block checksums | chunk
//
// The index file has one entry per record, so opening a drive reads no data file. It needs no
// checksum: damage makes a record unreachable, or leads a read to the wrong identity.
//
//	fingerprint (8) | offset (4)
const (
	segmentName = "%08x-%016x" // namespace, segment number
	dataSuffix  = ".data"
	indexSuffix = ".index"

	headerSize = 32
	entrySize  = 12
)

// Alignment is the alignment in bytes that direct I/O requires of addresses, offsets and lengths.
const Alignment = 4096

func alignUp(n int) int { return (n + Alignment - 1) &^ (Alignment - 1) }

// alignedBuffer returns n bytes that start at a multiple of Alignment.
func alignedBuffer(n int) []byte {
	b := make([]byte, n+Alignment)
	skip := int(-uintptr(unsafe.Pointer(&b[0])) % Alignment)
	return b[skip : skip+n : skip+n]
}

// prefixSize returns the offset of a chunk of the given size in its record.
func prefixSize(size int) int { return headerSize + layout.BlockSumsSize(size) }

// encodeRecord writes a record to the start of dst and returns its length.
func encodeRecord(dst []byte, id identity, data []byte) int {
	prefix := prefixSize(len(data))
	copy(dst, id[:])
	binary.LittleEndian.PutUint64(dst[16:], layout.PutBlockSums(dst[headerSize:prefix], data))
	binary.LittleEndian.PutUint64(dst[24:], uint64(len(data)))
	return prefix + copy(dst[prefix:], data)
}

type header struct {
	identity identity
	checksum uint64
	size     uint64
}

func decodeHeader(b []byte) header {
	return header{identity(b), binary.LittleEndian.Uint64(b[16:]), binary.LittleEndian.Uint64(b[24:])}
}

type segment struct {
	ns     *namespace
	number uint64 // increases with the time of creation
	path   string // without a suffix
	data   dataFile

	// The remaining fields are protected by drive.mu.
	position  int     // in index.segments
	entries   []entry // in the order of their offsets
	live      int     // entries that are not deleted
	liveBytes int64   // of the records of those entries
	saved     int     // the number of leading entries that match the index file
	dataSize  int64
	accessed  instant // the latest access to an entry
	garbage   garbage // as of the last survey
}

func (s *segment) ref(slot int) ref { return ref(s.position<<slotBits | slot) }

// finish ends appends to the segment.
func (s *segment) finish() {
	if i := slices.Index(s.ns.active[:], s); i >= 0 {
		s.ns.active[i] = nil
	}
}

// footprint returns the size of the segment's files.
func (s *segment) footprint() int64 { return s.dataSize + int64(len(s.entries))*entrySize }

// recordSize returns the size of a record and any padding that follows it.
func (s *segment) recordSize(slot int) int64 {
	end := s.dataSize
	if slot+1 < len(s.entries) {
		end = int64(s.entries[slot+1].offset)
	}
	return end - int64(s.entries[slot].offset)
}

func encodeEntries(entries []entry) []byte {
	b := make([]byte, 0, len(entries)*entrySize)
	for _, e := range entries {
		b = binary.LittleEndian.AppendUint32(b, e.fingerprint.placement)
		b = binary.LittleEndian.AppendUint32(b, e.fingerprint.tag)
		b = binary.LittleEndian.AppendUint32(b, e.offset)
	}
	return b
}

// decodeEntries decodes an index file, up to the first entry whose offset is impossible.
func decodeEntries(b []byte, dataSize int64, accessed instant) []entry {
	entries := make([]entry, 0, len(b)/entrySize)
	previous := int64(-1)
	for ; len(b) >= entrySize; b = b[entrySize:] {
		e := entry{
			fingerprint: fingerprint{binary.LittleEndian.Uint32(b), binary.LittleEndian.Uint32(b[4:])},
			offset:      binary.LittleEndian.Uint32(b[8:]),
			accessed:    accessed,
		}
		if int64(e.offset) <= previous || int64(e.offset) >= dataSize {
			break
		}
		previous = int64(e.offset)
		entries = append(entries, e)
	}
	return entries
}
