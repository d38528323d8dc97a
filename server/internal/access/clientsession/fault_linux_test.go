package clientsession

import (
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
)

func TestSmallPagesAreReported(t *testing.T) {
	e, _, memory := newFakeExporter(t)
	_, err := e.domain(1, "fake")
	require.NoError(t, err)
	short := memory(rdma.ReservedPageSize / 2)
	short.Populate(0, short.Size())
	require.NoError(t, e.AddRegion(1, 1, short))
	require.False(t, e.hasSmallPages("fake"), "a short region cannot have a huge page")

	long := memory(rdma.TransparentPageSize())
	_ = unix.Madvise(long.Bytes(), unix.MADV_NOHUGEPAGE) // fails only if the kernel has none anyway
	long.Populate(0, long.Size())
	require.NoError(t, e.AddRegion(1, 2, long))
	require.True(t, e.hasSmallPages("fake"))
}
