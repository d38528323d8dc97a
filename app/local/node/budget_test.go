package node

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/internal/machine"
)

func TestChooseMemory(t *testing.T) {
	const mib = 1 << 20
	for limit, want := range map[uint64]uint64{
		0:          512 * mib,
		1024 * mib: 512 * mib,
		4096 * mib: 1024 * mib,
		1 << 40:    2048 * mib,
	} {
		got, err := chooseMemory(0, machine.Size{Cores: 2, Memory: limit})
		require.NoError(t, err)
		require.Equal(t, want, got, "limit %d", limit)
	}
	large, err := chooseMemory(0, machine.Size{Cores: 192, Memory: 1 << 40})
	require.NoError(t, err)
	require.Equal(t, uint64(24<<30), large)
	for _, chosen := range []uint64{mib, 2048 * mib} {
		_, err := chooseMemory(chosen, machine.Size{Cores: 2, Memory: 1024 * mib})
		require.ErrorContains(t, err, local.MemoryVariable)
	}
}
