package grpcapi

import (
	"bytes"
	"io"
	"math/rand/v2"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"
)

func TestReadBufferPreservesTheStream(t *testing.T) {
	data := make([]byte, smallReadBytes+largeReadBytes+5)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	for _, source := range []io.Reader{
		bytes.NewReader(data), iotest.HalfReader(bytes.NewReader(data)), iotest.DataErrReader(bytes.NewReader(data)),
	} {
		got, err := io.ReadAll(&readBuffer{source: source})
		require.NoError(t, err)
		require.True(t, bytes.Equal(data, got))
	}
}

func TestReadBufferIsLargeOnlyWhileDataWaits(t *testing.T) {
	b := readBuffer{source: bytes.NewReader(make([]byte, smallReadBytes+largeReadBytes+5))}
	for _, want := range []int{smallReadBytes, largeReadBytes, largeReadBytes, smallReadBytes} {
		_, _ = b.Read(make([]byte, 1))
		require.Len(t, *b.buf, want)
		_, _ = io.CopyN(io.Discard, &b, int64(len(b.unread)))
	}
}
