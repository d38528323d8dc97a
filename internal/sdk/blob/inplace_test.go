package blob

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/storage/layout"
)

func TestHashChunksAgreesWithLayout(t *testing.T) {
	for _, chunkSize := range []int{1, layout.BlockSize, layout.BlockSize + 1, layout.ChunkSize} {
		data := make([]byte, 9*chunkSize)
		_, _ = rand.NewChaCha8([32]byte{}).Read(data) // never fails
		for _, parallel := range []int{1, 3, 16} {
			w := &Writer{own: layout.Manifest{ChunkSize: chunkSize}, hash: xxh3.New()}
			require.Equal(t, checksumsOf(data, chunkSize), w.hashChunks(data, parallel))
			require.Equal(t, layout.Digest(data), w.hash.Sum128().Bytes())
		}
	}
}

func TestChangeOfMappedMemoryFailsTheWrite(t *testing.T) {
	withPieces(t, 0, 0, func(c *pieceCluster, w *Writer) {
		c.writeTime = time.Second
		data := make([]byte, layout.RunChunks*testChunkSize)
		time.AfterFunc(c.writeTime/2, func() {
			c.mu.Lock() // orders the change for the race detector
			defer c.mu.Unlock()
			data[1]++
		})
		_, err := w.WriteMapped(Mapped{Data: data})
		require.ErrorIs(c.t, err, errMemoryChanged)
	})
}
