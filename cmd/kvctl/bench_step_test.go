package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

// The target of the hardware check accepts and refuses the same variables as a node.
func TestNodeDevices(t *testing.T) {
	t.Setenv("KVD_RDMA_PKEY", "0x8001")
	devices, err := nodeDevices()
	require.NoError(t, err)
	require.EqualValues(t, 0x8001, devices.PKey)

	t.Setenv("KVD_RDMA_PKEY", "")
	_, err = nodeDevices()
	require.ErrorAs(t, err, new(cliflags.UsageError))
}
