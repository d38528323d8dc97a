package origin

import (
	"context"
	"hash/crc32"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"
)

func TestPayloadConcatenatesSegments(t *testing.T) {
	p := &Payload{
		ctx:      context.Background(),
		segments: [][]byte{[]byte("one"), nil, []byte("2"), []byte("three")},
		progress: func() {},
	}
	want := []byte("one2three")
	require.NoError(t, iotest.TestReader(p.Open(), want))
	require.Equal(t, crc32.ChecksumIEEE(want), p.Checksum(crc32.IEEETable))
}
