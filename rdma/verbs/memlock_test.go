//go:build cgo && !rdmaguest

package verbs

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
)

// TryPin finds a limit that only a device knows, although that is larger than its buffer.
func testTryPin(t *testing.T, fake *fakeverbs.Host) {
	const limit = 4 * minTrialBytes
	fake.Reset(fakeverbs.Rails(2)...)
	fake.Device(1).MaxPages.Store(limit / 4096)
	target, err := Provider{}.NewTarget(rdma.TargetConfig{})
	require.NoError(t, err)
	defer func() { require.NoError(t, target.Close()) }()
	pins := target.(rdma.Pinning)

	err = pins.TryPin(limit+4096, rdma.MemoryOptions{})
	require.ErrorIs(t, err, rdma.ErrExhausted)
	require.ErrorContains(t, err, "fake1")
	require.NoError(t, pins.TryPin(limit, rdma.MemoryOptions{}))
	require.Zero(t, fake.Device(0).Pages.Load())
}
