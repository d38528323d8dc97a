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
	f.Add(Compose(ValueID{1}, []Extent{{ID: ValueID{2}, BlobSize: 9, ChunkSize: 4, Offset: 3, Length: 5}}).Encode())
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

// The manifests of the largest file and the largest multipart value locate their last bytes.
func TestLargestValues(t *testing.T) {
	parts := make([]Extent, MaxParts)
	for i := range parts {
		id := ValueID{1, byte(i), byte(i >> 8)}
		parts[i] = Extent{ID: id, BlobSize: MaxPartSize, ChunkSize: ChunkSize, Length: MaxPartSize}
	}
	for _, c := range []struct {
		manifest Manifest
		lastID   ValueID
		blobSize int64
	}{
		{
			manifest: Manifest{ID: ValueID{2}, Size: MaxWriteBackSize, ChunkSize: ChunkSize},
			lastID:   ValueID{2},
			blobSize: MaxWriteBackSize,
		},
		{manifest: Compose(ValueID{3}, parts), lastID: parts[MaxParts-1].ID, blobSize: MaxPartSize},
	} {
		m, err := DecodeManifest(c.manifest.Encode())
		require.NoError(t, err)
		require.Equal(t, c.manifest, m)
		last := m.SpanAt(m.Size - 1)
		require.Equal(t, c.lastID, last.ID)
		require.Equal(t, c.blobSize-1, last.Index*ChunkSize+int64(last.Offset))
		require.Equal(t, last.Offset+1, last.ChunkLen)
	}
}
