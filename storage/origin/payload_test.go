package origin

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"
)

func TestPayloadConcatenatesSegments(t *testing.T) {
	p := &Payload{
		ctx:      context.Background(),
		size:     9,
		loaded:   loadedRange{segments: [][]byte{[]byte("one"), nil, []byte("2"), []byte("three")}},
		progress: func() {},
	}
	want := []byte("one2three")
	require.NoError(t, iotest.TestReader(p.Open(), want))
	sum, err := p.Checksum(crc32.IEEETable)
	require.NoError(t, err)
	require.Equal(t, crc32.ChecksumIEEE(want), sum)
}

// checksumParts tags a part with its announced checksum and that of its body.
type checksumParts struct{ scripted }

func (*checksumParts) PutPart(_ context.Context, _ Upload, _ Part, data *Payload) (string, error) {
	announced, err := data.Checksum(crc32.IEEETable)
	if err != nil {
		return "", err
	}
	body := crc32.NewIEEE()
	if _, err := io.CopyBuffer(body, data.Open(), make([]byte, 100_000)); err != nil {
		return "", ErrUnavailable
	}
	return fmt.Sprint(announced, body.Sum32()), nil
}

func TestLargePartIsStreamed(t *testing.T) {
	o := open(t, Store{URL: "s3://b/", Open: func(string) (Driver, error) { return &checksumParts{}, nil }}, "")
	data := make([]byte, maxBufferedPart+12345)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	sum := crc32.ChecksumIEEE(data)
	errDrive := errors.New("the drive has failed")
	for name, failingLoad := range map[string]int{"no failure": 0, "in the checksum": 2, "in the body": 7} {
		var held, peak int64
		loads := 0
		load := func(_ context.Context, off, n int64) ([][]byte, func(), error) {
			loads++
			if loads == failingLoad {
				return nil, nil, errDrive
			}
			held += n
			peak = max(peak, held)
			buf := slices.Clone(data[off : off+n])
			free := func() {
				clear(buf)
				held -= n
			}
			return slices.Collect(slices.Chunk(buf, 1_000_003)), free, nil
		}
		part, err := o.PutPartFrom(t.Context(), Upload{Key: "k"}, Part{Number: 1}, int64(len(data)), load)
		require.EqualValues(t, streamBytes, peak, name)
		require.Zero(t, held, name)
		if failingLoad != 0 {
			require.Equal(t, errDrive, err, name)
			continue
		}
		require.NoError(t, err)
		require.Equal(t, fmt.Sprint(sum, sum), part.Tag)
	}
}
