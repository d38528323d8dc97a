package kv

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
)

func TestReadOnlyHoldsAreLimited(t *testing.T) {
	var holds holdTable
	id := func(n int) layout.ValueID { return layout.ValueID{byte(n), byte(n >> 8)} }
	for n := range maxReadOnlyHolds {
		require.True(t, holds.add("a", id(n), 0, 100))
	}
	require.False(t, holds.add("a", id(maxReadOnlyHolds), 50, 150))
	require.True(t, holds.add("a", id(0), 50, 150), "a renewal")
	require.True(t, holds.add("b", id(1), 50, 150), "another token")
	require.True(t, holds.add("a", id(maxReadOnlyHolds), 100, 200), "the others have expired")
}
