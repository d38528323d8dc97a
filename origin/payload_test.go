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
type checksumParts struct {
	scripted
	table *crc32.Table
}

func openChecksumParts(t *testing.T, table *crc32.Table) *Origin {
	driver := &checksumParts{table: table}
	return open(t, Store{URL: "s3://b/", Open: func(string) (Driver, error) { return driver, nil }}, "")
}

func (d *checksumParts) PutPart(_ context.Context, _ Upload, _ Part, data *Payload) (string, error) {
	announced, err := data.Checksum(d.table)
	if err != nil {
		return "", err
	}
	body := crc32.New(d.table)
	if _, err := io.CopyBuffer(body, data.Open(), make([]byte, 100_000)); err != nil {
		return "", ErrUnavailable
	}
	return fmt.Sprint(announced, body.Sum32()), nil
}

func TestLargePartIsStreamed(t *testing.T) {
	o := openChecksumParts(t, crc32.IEEETable)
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
		source := PartSource{Size: int64(len(data)), Load: load}
		part, err := o.PutPartFrom(t.Context(), Upload{Key: "k"}, Part{Number: 1}, source)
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

func TestPartWithCRCIsLoadedOnce(t *testing.T) {
	data := []byte("the bytes of a part")
	for table, wantPeak := range map[*crc32.Table]int{crc32.IEEETable: 1, crc32.MakeTable(crc32.Castagnoli): len(data)} {
		var loads, held, peak int
		var crcErr error
		source := PartSource{
			Size: int64(len(data)),
			Load: func(_ context.Context, off, _ int64) ([][]byte, func(), error) {
				loads++
				held++
				peak = max(peak, held)
				return [][]byte{{data[off]}}, func() { held-- }, nil
			},
			CRC32: func(context.Context) (uint32, error) { return crc32.ChecksumIEEE(data), crcErr },
		}
		o := openChecksumParts(t, table)
		part, err := o.PutPartFrom(t.Context(), Upload{Key: "k"}, Part{Number: 1}, source)
		require.NoError(t, err)
		sum := crc32.Checksum(data, table)
		require.Equal(t, fmt.Sprint(sum, sum), part.Tag)
		require.Equal(t, len(data), loads)
		require.Equal(t, wantPeak, peak)
		require.Zero(t, held)

		if table == crc32.IEEETable {
			crcErr = errors.New("the drive has failed")
			_, err = o.PutPartFrom(t.Context(), Upload{Key: "k"}, Part{Number: 1}, source)
			require.Equal(t, crcErr, err)
		}
	}
}
