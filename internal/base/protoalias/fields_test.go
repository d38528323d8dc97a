package protoalias

import (
	"fmt"
	"io"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protowire"
)

func TestFieldFunc(t *testing.T) {
	const message = "\x0a\x03abc" + "\x10\x80\x01" + "\x1a\x00" + "\x0a\x02de"
	for size := 1; size <= len(message); size++ {
		var got []string
		f := FieldFunc(func(number protowire.Number, value []byte) error {
			got = append(got, fmt.Sprintf("%d=%s", number, value))
			return nil
		})
		split := func(s string) error { return f.split(slices.Collect(slices.Chunk([]byte(s), size))) }
		require.NoError(t, split(message))
		require.Equal(t, []string{"1=abc", "3=", "1=de"}, got, "parts of %d bytes", size)
		for _, end := range []int{1, 4, 7} {
			require.ErrorIs(t, split(message[:end]), io.ErrUnexpectedEOF)
		}
	}
}
