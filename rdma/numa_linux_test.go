package rdma

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNodeMaskAmong(t *testing.T) {
	allowed := nodeMask{0b1011, 1}
	require.Equal(t, []int{0, 1, 3, 64}, allowed.among("0-3,64\n"))
	require.Equal(t, []int{1}, allowed.among("1-2"))
	require.Equal(t, []int{64}, allowed.among("4-99999"))
	require.Empty(t, allowed.among("\n"))
}

// Consecutive allocations prefer the NUMA nodes in turn.
func TestInterleave(t *testing.T) {
	nodes := interleaveNodes()
	if len(nodes) == 0 {
		t.Skip("the process has a memory policy or may not set one")
	}
	if len(nodes) == 1 {
		// List the only node twice, so that the system calls still run.
		original := interleaveNodes
		defer func() { interleaveNodes = original }()
		interleaveNodes = func() []int { return []int{nodes[0], nodes[0]} }
	}
	var got []int
	for range nodes {
		m, err := AllocMemory("interleaved", ReservedPageSize, MemoryOptions{Shareable: true, Interleave: true})
		require.NoError(t, err)
		const mpolFAddr = 1 << 1
		mode, mask, err := memoryPolicy(&m.Bytes()[0], mpolFAddr)
		require.NoError(t, err)
		require.EqualValues(t, mpolPreferred, mode)
		got = append(got, mask.among("0-1023")...)
		require.NoError(t, m.Free())
	}
	require.ElementsMatch(t, nodes, got)
}
