package verbs

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// postAll posts as much as the credit allows.
func postAll(c *credit) {
	for room := int64(1); room > 0; c.settle() {
		room = c.room(maxPieceBytes)
		c.inFlight += room
	}
}

func TestWindow(t *testing.T) {
	var w window
	rails := make([]credit, 4)
	for i := range rails {
		rails[i].window = &w
		postAll(&rails[i])
	}
	require.EqualValues(t, ownBytes+windowBytes/2, rails[0].inFlight)
	require.EqualValues(t, windowBytes, w.lent.Load())
	require.EqualValues(t, ownBytes, rails[3].inFlight, "a rail must not depend on the others")

	// As READs complete, the rails converge on equal shares.
	for range 2 {
		for i := range rails {
			rails[i].inFlight = 1
			rails[i].settle()
			postAll(&rails[i])
		}
	}
	for i := range rails {
		require.EqualValues(t, ownBytes+windowBytes/4, rails[i].inFlight)
		rails[i].inFlight = 0
		rails[i].settle()
	}
	require.Zero(t, w.lent.Load())
	require.Zero(t, w.borrowers.Load())
}
