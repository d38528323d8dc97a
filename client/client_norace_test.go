//go:build !race

package client

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Under the race detector, sync.Pool drops items at random, so counts of allocations vary.
func TestGetIntoAllocatesNoMoreThanCore(t *testing.T) {
	c := StartForTest(t, "fake")
	ctx := t.Context()
	key := []byte("k")
	dst := make([]byte, 16)
	_, err := c.Put(ctx, key, []byte("v"))
	require.NoError(t, err)
	inCore := testing.AllocsPerRun(100, func() { _, err = c.core.GetInto(ctx, key, dst) })
	require.NoError(t, err)
	require.LessOrEqual(t, testing.AllocsPerRun(100, func() { _, err = c.GetInto(ctx, key, dst) }), inCore)
	require.NoError(t, err)
}
