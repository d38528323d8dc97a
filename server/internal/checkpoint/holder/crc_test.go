package holder

import (
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestCombineCRC(t *testing.T) {
	data := make([]byte, layout.ChunkSize+1)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	for _, i := range []int{0, 1, 2, 12345, len(data) - 1, len(data)} {
		got := combineCRC(crc32.ChecksumIEEE(data[:i]), crc32.ChecksumIEEE(data[i:]), len(data)-i)
		require.Equal(t, crc32.ChecksumIEEE(data), got, i)
	}
}

func TestCRC32OfWholeAndPartialChunks(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		chunk := layout.Manifest{ID: testBlob, Size: f.piece.GetSize(), ChunkSize: len(contents)}
		m := layout.Compose(layout.ValueID{}, slices.Concat(chunk.Slice(4, 5), chunk.Slice(0, chunk.Size), chunk.Slice(0, 3)))
		f.write()
		for _, h := range []*testHolder{f.first, f.second} {
			require.False(t, h.cfg.Reader.HasCRC32(f.namespace.GetId(), m), "the copy is not sealed")
			f.requireCopies(h)
			require.True(t, h.cfg.Reader.HasCRC32(f.namespace.GetId(), m))
			got, err := h.cfg.Reader.CRC32(f.ctx, f.namespace.GetId(), m)
			require.NoError(t, err)
			require.Equal(t, crc32.ChecksumIEEE([]byte(contents[4:9]+contents+contents[:3])), got)
		}
	})
}
