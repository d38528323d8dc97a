package layout

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// Every range of a composed value reads the same through its spans as it does from a flat copy.
func TestSpans(t *testing.T) {
	blobs := map[ValueID]string{{1}: "abcdefghij", {2}: "KLMNOPQ"}
	chunkSizes := map[ValueID]int{{1}: 4, {2}: 3}
	slice := func(n byte, off, length int64) []Extent {
		id := ValueID{n}
		return Manifest{ID: id, Size: int64(len(blobs[id])), ChunkSize: chunkSizes[id]}.Slice(off, length)
	}
	read := func(m Manifest, off, n int64) (value string) {
		for s := range m.Spans(off, n) {
			chunk := blobs[s.ID][int(s.Index)*chunkSizes[s.ID]:]
			chunk = chunk[:min(len(chunk), chunkSizes[s.ID])]
			require.Len(t, chunk, s.ChunkLen)
			value += chunk[s.Offset:][:s.Length]
		}
		return value
	}
	const want = "cdefghijLMNOPQab"
	m, err := DecodeManifest(Compose(ValueID{2},
		slices.Concat(slice(1, 2, 3), slice(1, 5, 5), slice(2, 1, 6), slice(1, 0, 2))).Encode())
	require.NoError(t, err)
	require.Len(t, m.Extents, 3, "adjacent ranges are joined")
	require.Equal(t, []ValueID{{1}}, m.Shared())
	require.EqualValues(t, 7, m.OwnBytes())
	for off := range m.Size {
		for n := range m.Size - off + 1 {
			require.Equal(t, want[off:off+n], read(m, off, n))
			require.Equal(t, want[off:off+n], read(Compose(ValueID{3}, m.Slice(off, n)), 0, n))
		}
	}
	require.Equal(t, Manifest{ID: ValueID{1}, Size: 10, ChunkSize: 4}, Compose(ValueID{1}, slice(1, 0, 10)))
}

func TestDecodeRejectsInvalidExtents(t *testing.T) {
	valid := Extent{ID: ValueID{1}, BlobSize: 10, ChunkSize: 4, Length: 5}
	for name, extents := range map[string][]Extent{
		"past the end":    {{BlobSize: 10, ChunkSize: 4, Offset: 6, Length: 5}},
		"negative offset": {{BlobSize: 10, ChunkSize: 4, Offset: -1, Length: 5}},
		"no chunk size":   {{BlobSize: 10, Length: 5}},
		"too many":        slices.Repeat([]Extent{valid}, MaxExtents+1),
	} {
		_, err := DecodeManifest(Compose(ValueID{2}, extents).Encode())
		require.Error(t, err, name)
	}
}
