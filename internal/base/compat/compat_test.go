package compat

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestProtocolsMustOverlap(t *testing.T) {
	own := Range{Min: 3, Max: 5}
	for encoded, want := range map[string]string{
		"1-3": "",
		"4-4": "",
		"5-9": "",
		"1-9": "",
		"1-2": "b has protocol 1 to 2, but a supports 3 to 5; upgrade b",
		"6-6": "a has protocol 3 to 5, but b supports 6; upgrade a",
		"":    "b has protocol 0, but a supports 3 to 5; upgrade b",
		"5-3": "b has protocol 0, but a supports 3 to 5; upgrade b",
	} {
		other := ParseRange(encoded)
		err := CheckProtocol("a", own, "b", other)
		require.Equal(t, err, CheckProtocol("b", other, "a", own))
		if want == "" {
			require.NoError(t, err)
			require.Equal(t, encoded, other.Encode())
			continue
		}
		require.ErrorIs(t, err, ErrIncompatible)
		require.EqualError(t, err, want)
	}
}

func TestFormatMustBeInRange(t *testing.T) {
	f := Format{Range: Range{Min: 3, Max: 4}, IfOlder: "convert it", IfNewer: "upgrade"}
	require.EqualError(t, f.Check("x", 2), "x has format 2, but this kvd supports 3 to 4; convert it")
	require.NoError(t, f.Check("x", 3))
	require.NoError(t, f.Check("x", 4))
	require.EqualError(t, f.Check("x", 5), "x has format 5, but this kvd supports 3 to 4; upgrade")
}

// Raising a minimum would also retire its fixtures, so no other test would fail.
func TestFirstReleaseStaysSupported(t *testing.T) {
	require.EqualValues(t, 29, Protocol.Min)
	require.EqualValues(t, 12, DataDir.Min)
	require.EqualValues(t, 3, State.Min)
	require.EqualValues(t, 6, Backup.Min)
	require.EqualValues(t, 2, RevisionFile.Min)
	require.EqualValues(t, 5, Index.Min)
}
