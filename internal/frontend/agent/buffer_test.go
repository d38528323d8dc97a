//go:build linux

package agent

import (
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A buffer that a device registers has huge pages, if the host offers any.
func TestRegisteredBufferHasHugePages(t *testing.T) {
	fakeverbs.Run(t, func(host *fakeverbs.Host) {
		const size = 2 * rdma.ReservedPageSize
		host.Reset(fakeverbs.Rails(1)...)
		var backends backendSet
		s := settings{Endpoints: startNode(t), Namespace: "default", Timeout: testutil.WaitTimeout}
		owner, err := backends.acquire(t.Context(), s, "test", "")
		require.NoError(t, err)
		defer backends.release(owner)

		b, fd, err := owner.buffers.get(size)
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

// limitedDevice is a registrar with a limit on the registered bytes.
type limitedDevice struct {
	limit                int64
	bytes, registrations atomic.Int64
}

func (*limitedDevice) RegistersMemory() bool { return true }

func (d *limitedDevice) RegisterMemory(mem []byte) (func() error, error) {
	size := int64(len(mem))
	if d.bytes.Load()+size > d.limit {
		return nil, rdma.ErrExhausted
	}
	d.bytes.Add(size)
	d.registrations.Add(1)
	return func() error { d.bytes.Add(-size); return nil }, nil
}

func TestBufferPool(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const size = 64 << 10
		device := &limitedDevice{limit: 4 * size}
		pool := &bufferPool{devices: device, log: slog.New(slog.DiscardHandler)}
		// read returns the mapping that a client is left with after its connection has closed.
		read := func(size int, value byte) []byte {
			b, fd, err := pool.get(size)
			require.NoError(t, err)
			defer b.free()
			view, err := unix.Mmap(fd, 0, size, unix.PROT_READ, unix.MAP_SHARED)
			require.NoError(t, err)
			require.NoError(t, unix.Close(fd))
			b.mem[0] = value
			require.Equal(t, value, view[0])
			return view
		}

		kept := read(size, 1)
		for range 3 {
			require.NoError(t, unix.Munmap(read(size, 2)))
		}
		require.EqualValues(t, 1, kept[0], "a buffer that is mapped is not reused")
		require.EqualValues(t, 2, device.registrations.Load(), "any other is")

		require.NoError(t, unix.Munmap(read(4*size, 3)))
		require.EqualValues(t, 4*size, device.bytes.Load(), "idle buffers make room")

		time.Sleep(bufferIdleTime + time.Second)
		require.Zero(t, device.bytes.Load())
		require.EqualValues(t, 1, kept[0])
		require.NoError(t, unix.Munmap(kept))
	})
}

func TestIdleBuffersGiveWay(t *testing.T) {
	device := &limitedDevice{limit: 1 << 30}
	pool := &bufferPool{devices: device, log: slog.New(slog.DiscardHandler)}
	defer pool.drain()
	// A buffer grows, and is then replaced again and again because forked children keep it.
	for _, kib := range []int{16, 32, 64, 64, 64} {
		b, fd, err := pool.get(kib << 10)
		require.NoError(t, err)
		t.Cleanup(func() { _ = unix.Close(fd) })
		b.free()
		require.EqualValues(t, kib<<10, device.bytes.Load())
	}
}
