package verbs

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
)

// Allocations are aligned and never overlap, and all borrowed blocks return to the pool.
func TestBounce(t *testing.T) {
	memory := make([]byte, 4*blockBytes)
	pool := &blockPool{free: splitBlocks(memory, 7), full: true}
	b, err := pool.newBounce()
	require.NoError(t, err)
	var inFlight [][]byte // each is filled with the low byte of its ID
	var done, next uint64
	full := 0
	for i := range 2000 {
		buf, _, ok := b.take(1+(i*7919)%blockBytes, next, 2)
		if ok {
			require.Zero(t, (addressOf(buf)-addressOf(memory))%bounceAlign)
			copy(buf, bytes.Repeat([]byte{byte(next)}, len(buf)))
			inFlight = append(inFlight, buf)
			next++
			continue
		}
		full++
		require.NotEmpty(t, inFlight, "an idle rail must have room")
		require.Equal(t, len(inFlight[0]), bytes.Count(inFlight[0], []byte{byte(done)}), "READ %d was overwritten", done)
		inFlight = inFlight[1:]
		done++
		b.free(done)
	}
	require.Greater(t, full, 100)
	b.free(next)
	require.Zero(t, pool.lent)
	b.release()
	require.Len(t, pool.free, 4)
}
