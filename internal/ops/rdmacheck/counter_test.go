package rdmacheck

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func lineOf(n uint64) []byte {
	line := make([]byte, lineBytes)
	storeCounter(line, n)
	return line
}

// A READ may take the start of a line from one moment and the rest from another, but only between words.
func TestDecodeLine(t *testing.T) {
	const older = 123_456_789
	for increments := uint64(1); increments <= 2000; increments++ {
		newer := older + increments
		for cut := 1; cut < 2*wordBytes; cut++ {
			mixed := slices.Concat(lineOf(older)[:cut], lineOf(newer)[cut:])
			inCutWord := mixed[cut/wordBytes*wordBytes:][:wordBytes]
			isWhole := slices.Equal(inCutWord, lineOf(older)[:wordBytes]) ||
				slices.Equal(inCutWord, lineOf(newer)[:wordBytes])
			require.Equal(t, !isWhole, decodeLine(mixed).torn, "%d increments, cut after %d bytes", increments, cut)
		}
		betweenWords := slices.Concat(lineOf(newer)[:wordBytes], lineOf(older)[wordBytes:])
		require.Equal(t, sample{lowest: older, highest: newer}, decodeLine(betweenWords))
	}
}
