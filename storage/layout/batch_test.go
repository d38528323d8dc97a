package layout

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func encodeKeys(keys ...string) (batch []byte) {
	for _, key := range keys {
		batch = AppendWrite(batch, Write{Key: []byte(key), Value: []byte("value")})
	}
	return batch
}

func TestDecodeWrites(t *testing.T) {
	want := []Write{
		{Key: []byte("a"), Value: []byte{}},
		{Key: []byte("ab"), Value: []byte("manifest"), Manifest: true},
	}
	encoded := AppendWrite(AppendWrite(nil, want[0]), want[1])
	got, err := DecodeWrites(encoded)
	require.NoError(t, err)
	require.Equal(t, want, got)

	var tooMany []string
	for i := range MaxBatchWrites + 1 {
		tooMany = append(tooMany, fmt.Sprintf("%05d", i))
	}
	_, err = DecodeWrites(encodeKeys(tooMany[1:]...))
	require.NoError(t, err)
	for name, batch := range map[string][]byte{
		"one key twice":    encodeKeys("a", "b", "b"),
		"descending":       encodeKeys("a", "b", "a"),
		"too many":         encodeKeys(tooMany...),
		"truncated value":  encoded[:len(encoded)-1],
		"truncated header": encoded[:WriteHeaderSize-1],
	} {
		_, err := DecodeWrites(batch)
		require.Error(t, err, name)
	}
}
