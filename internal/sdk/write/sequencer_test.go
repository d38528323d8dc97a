package write

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// The acknowledgment sent to the server (AckedBelow) never covers a write that may still be
// retried.
func TestSequencer(t *testing.T) {
	var w Sequencer
	w.Register(7, 70)
	a, _ := w.Next()
	b, _ := w.Next()
	c, _ := w.Next()
	require.EqualValues(t, 1, w.Stamp(c).GetAckedBelow())
	w.Release(b)
	require.EqualValues(t, 1, w.Stamp(c).GetAckedBelow())
	w.Release(a)
	require.EqualValues(t, 3, w.Stamp(c).GetAckedBelow())
	w.Expire(7)
	_, ok := w.Next()
	require.False(t, ok)
	w.Register(8, 80)
	w.Release(c) // this ticket was issued under the expired writer ID
	d, _ := w.Next()
	require.Equal(t, Ticket{8, 80, 1}, d)
}
