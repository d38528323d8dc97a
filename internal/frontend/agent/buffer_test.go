//go:build linux

package agent

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/fakeverbs"
	"github.com/kvd-io/kvd/test/testutil"
)

// A buffer that a device registers has huge pages, if the host offers any.
func TestRegisteredBufferHasHugePages(t *testing.T) {
	fakeverbs.Run(t, func(host *fakeverbs.Host) {
		const size = 2 * rdma.HugePageSize
		host.Reset(fakeverbs.Rails(1)...)
		var backends backendSet
		s := settings{Endpoints: startNode(t), Namespace: "default", Timeout: testutil.WaitTimeout}
		owner, err := backends.acquire(t.Context(), s, "test", "")
		require.NoError(t, err)
		defer backends.release(owner)

		var b buffer
		fd, err := b.alloc(size, owner)
		require.NoError(t, err)
		defer b.free()
		require.NoError(t, unix.Close(fd))
		require.GreaterOrEqual(t, int(host.Device(0).Pages.Load()), size/4096)

		smaps, err := os.ReadFile("/proc/self/smaps")
		require.NoError(t, err)
		_, mapping, _ := strings.Cut(string(smaps), "memfd:kvd-buffer")
		hugeKiB := 0
		for _, field := range []string{"ShmemPmdMapped:", "Shared_Hugetlb:", "Private_Hugetlb:"} {
			_, value, _ := strings.Cut(mapping, field)
			var kib int
			_, err := fmt.Sscan(value, &kib)
			require.NoError(t, err)
			hugeKiB += kib
		}
		if rdma.FormsHugePages() {
			require.Equal(t, size>>10, hugeKiB)
		}
	})
}
