package layout

import (
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"sort"
)

const (
	// MaxParts and MaxPartSize limit the parts of a multipart blob, as in S3.
	MaxParts    = 10000
	MaxPartSize = 5 << 30
	// MaxExtents is the largest number of extents in a manifest. It keeps one under 450 KB.
	MaxExtents = MaxParts

	extentSize = len(ValueID{}) + 8 + 4 + 8 + 8
)

// Extent is a range of the bytes of a blob, the chunks that one write of a large value has stored.
type Extent struct {
	ID        ValueID // the blob that owns the chunks
	BlobSize  int64   // bytes in all chunks of the blob
	ChunkSize int     // length of every chunk of the blob but the last
	Offset    int64   // within the blob
	Length    int64

	start int64 // offset within the value; set by Compose
}

// Span is the part of one chunk that holds consecutive bytes of a value.
type Span struct {
	ID       ValueID
	Index    int64 // of the chunk
	ChunkLen int   // length of the whole chunk
	Offset   int   // within the chunk
	Length   int
}

// Compose returns the manifest of the value that blob id forms by concatenating extents. It joins
// adjacent ranges, and returns a plain manifest if the value is exactly the blob's own chunks.
// The digest is left unknown. The caller must check the result against MaxExtents.
func Compose(id ValueID, extents []Extent) Manifest {
	m := Manifest{ID: id}
	for _, e := range extents {
		last := len(m.Extents) - 1
		switch {
		case e.Length == 0:
		case last >= 0 && m.Extents[last].precedes(e):
			m.Extents[last].Length += e.Length
		default:
			e.start = m.Size
			m.Extents = append(m.Extents, e)
		}
		m.Size += e.Length
	}
	switch {
	case len(m.Extents) == 0:
		m.ChunkSize = ChunkSize
	case len(m.Extents) == 1 && m.Extents[0].ID == id && m.Extents[0].BlobSize == m.Size:
		m.ChunkSize = m.Extents[0].ChunkSize
		m.Extents = nil
	}
	return m
}

func (e Extent) precedes(next Extent) bool {
	return e.ID == next.ID && e.Offset+e.Length == next.Offset
}

// extentAt returns the range from off to the end of the extent that contains it.
func (m Manifest) extentAt(off int64) Extent {
	if m.Extents == nil {
		return Extent{ID: m.ID, BlobSize: m.Size, ChunkSize: m.ChunkSize, Offset: off, Length: m.Size - off}
	}
	next := sort.Search(len(m.Extents), func(i int) bool { return m.Extents[i].start > off })
	e := m.Extents[next-1]
	skip := off - e.start
	e.Offset += skip
	e.Length -= skip
	e.start = 0
	return e
}

// Slice returns the extents that hold the n bytes at off, which must be within the value.
func (m Manifest) Slice(off, n int64) []Extent {
	var extents []Extent
	for end := off + n; off < end; {
		e := m.extentAt(off)
		e.Length = min(e.Length, end-off)
		extents = append(extents, e)
		off += e.Length
	}
	return extents
}

// SpanAt returns the longest span that starts with the byte at off, which must be within the value.
func (m Manifest) SpanAt(off int64) Span {
	e := m.extentAt(off)
	chunkSize := int64(e.ChunkSize)
	index := e.Offset / chunkSize
	skip := e.Offset % chunkSize
	return Span{
		ID:       e.ID,
		Index:    index,
		ChunkLen: int(min(chunkSize, e.BlobSize-index*chunkSize)),
		Offset:   int(skip),
		Length:   int(min(chunkSize-skip, e.Length)),
	}
}

// Spans returns, in order, the spans that hold the n bytes at off, which must be within the value.
func (m Manifest) Spans(off, n int64) iter.Seq[Span] {
	return func(yield func(Span) bool) {
		for pos, end := off, off+n; pos < end; {
			s := m.SpanAt(pos)
			s.Length = int(min(int64(s.Length), end-pos))
			if !yield(s) {
				return
			}
			pos += int64(s.Length)
		}
	}
}

// OwnBytes returns the number of bytes in the value's own blob. The rest of the value
// is shared with other blobs.
func (m Manifest) OwnBytes() int64 {
	if m.Extents == nil {
		return m.Size
	}
	for _, e := range m.Extents {
		if e.ID == m.ID {
			return e.BlobSize
		}
	}
	return 0
}

// Shared returns the other blobs whose chunks the value uses, each once.
func (m Manifest) Shared() []ValueID {
	var ids []ValueID
	seen := map[ValueID]bool{m.ID: true}
	for _, e := range m.Extents {
		if !seen[e.ID] {
			seen[e.ID] = true
			ids = append(ids, e.ID)
		}
	}
	return ids
}

func (e Extent) append(b []byte) []byte {
	b = append(b, e.ID[:]...)
	b = binary.LittleEndian.AppendUint64(b, uint64(e.BlobSize))
	b = appendChunkSize(b, e.ChunkSize)
	b = binary.LittleEndian.AppendUint64(b, uint64(e.Offset))
	return binary.LittleEndian.AppendUint64(b, uint64(e.Length))
}

func decodeExtent(b []byte) (Extent, error) {
	e := Extent{
		ID:        ValueID(b),
		BlobSize:  int64(binary.LittleEndian.Uint64(b[16:])),
		ChunkSize: int(binary.LittleEndian.Uint32(b[24:])),
		Offset:    int64(binary.LittleEndian.Uint64(b[28:])),
		Length:    int64(binary.LittleEndian.Uint64(b[36:])),
	}
	if e.BlobSize <= 0 || e.BlobSize > maxValueSize || e.ChunkSize <= 0 || e.ChunkSize > MaxObjectSize {
		return Extent{}, fmt.Errorf("extent has invalid blob size %d or chunk size %d", e.BlobSize, e.ChunkSize)
	}
	if e.Offset < 0 || e.Length <= 0 || e.Length > e.BlobSize-e.Offset {
		return Extent{}, fmt.Errorf("extent of %d bytes at %d is outside its blob of %d bytes",
			e.Length, e.Offset, e.BlobSize)
	}
	return e, nil
}

// decodeComposed decodes a manifest that has the header of a plain one, followed by extents.
func decodeComposed(b []byte) (Manifest, error) {
	list := b[manifestSize:]
	if len(list)%extentSize != 0 || len(list)/extentSize > MaxExtents {
		return Manifest{}, fmt.Errorf("manifest is truncated or has more than %d extents", MaxExtents)
	}
	m := Manifest{ID: ValueID(b[13:]), Digest: [16]byte(b[29:]), Extents: make([]Extent, len(list)/extentSize)}
	for i := range m.Extents {
		e, err := decodeExtent(list[i*extentSize:])
		if err != nil {
			return Manifest{}, fmt.Errorf("manifest is invalid: %w", err)
		}
		e.start = m.Size
		m.Extents[i] = e
		m.Size += e.Length
		if m.Size > maxValueSize {
			return Manifest{}, errors.New("manifest describes a value that is too large")
		}
	}
	if binary.LittleEndian.Uint64(b[1:]) != uint64(m.Size) || binary.LittleEndian.Uint32(b[9:]) != 0 {
		return Manifest{}, errors.New("manifest has a header that does not match its extents")
	}
	return m, nil
}
