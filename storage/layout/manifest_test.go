package layout

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func FuzzManifest(f *testing.F) {
	f.Add(Manifest{Size: 4<<30 + 1, ChunkSize: ChunkSize, ID: ValueID{1}, Digest: Digest(nil)}.Encode())
	f.Add(Manifest{Size: -1, ChunkSize: 1}.Encode())
	f.Add(Manifest{Size: 1}.Encode())
	f.Add(append([]byte{manifestFormat + 1}, Manifest{ChunkSize: 1}.Encode()[1:]...))
	f.Add(Compose(ValueID{1}, []Extent{{ID: ValueID{2}, UploadSize: 9, ChunkSize: 4, Offset: 3, Length: 5}}).Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := DecodeManifest(b)
		if err != nil {
			return
		}
		require.Equal(t, b, m.Encode())
		require.GreaterOrEqual(t, m.Size, int64(0))
		if m.Size > 0 {
			last := m.SpanAt(m.Size - 1)
			require.Equal(t, 1, last.Length)
			require.Less(t, last.Offset, last.ChunkLen)
		}
	})
}

func TestChunkFillsItsSizeClass(t *testing.T) {
	require.Equal(t, 1<<20, ClassSize(ClassFor(ObjectSize(chunkKeySize, ChunkSize))))
}
