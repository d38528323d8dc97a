package rdma

import (
	"encoding/binary"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestCopyExposed(t *testing.T) {
	const wordSize, pageSize = 8, 4096
	const guard = 0xc5 // surrounds the destination
	m, err := AllocMemory("copy", 2*pageSize, MemoryOptions{})
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Free()) }()
	src := m.Bytes()
	rnd := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	for i := range src {
		src[i] = byte(rnd.Uint32())
	}
	for name, f := range map[string]func(dst, src []byte){"CopyExposed": CopyExposed, "CopyWords": CopyWords} {
		for off := range 2*wordSize + 1 { // every alignment
			// The lengths lie around those of a word and of a cache line.
			for _, n := range []int{1, 2, 7, 8, 9, 15, 16, 63, 64, 65, 72, 100, 1000, pageSize} {
				for _, at := range []int{off, len(src) - off - n} { // both ends of the mapping
					dst := make([]byte, n+2)
					dst[0], dst[n+1] = guard, guard
					f(dst[1:n+1], src[at:at+n])
					require.Equal(t, src[at:at+n], dst[1:n+1], "%s [%d,+%d)", name, at, n)
					require.Equal(t, []byte{guard, guard}, []byte{dst[0], dst[n+1]}, "%s [%d,+%d)", name, at, n)
				}
			}
		}
	}
	CopyExposed(nil, nil)
	require.Panics(t, func() { CopyExposed(make([]byte, 8), src[:9]) })
}

func TestCopyExposedWholeWords(t *testing.T) {
	m, err := AllocMemory("copy", 4096, MemoryOptions{})
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Free()) }()
	stop := make(chan struct{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		for k := uint64(0); ; k++ {
			select {
			case <-stop:
				return
			default:
			}
			for i := 0; i < WholeReadBytes; i += 8 {
				atomic.StoreUint64((*uint64)(unsafe.Pointer(&m.Bytes()[i])), k&0xff*0x0101010101010101)
			}
		}
	}()
	dst := make([]byte, WholeReadBytes)
	for range 50_000 {
		CopyExposed(dst, m.Bytes()[:WholeReadBytes])
		for i := 0; i < len(dst); i += 8 {
			w := binary.NativeEndian.Uint64(dst[i:])
			if w != w&0xff*0x0101010101010101 {
				t.Fatalf("torn word %#x", w)
			}
		}
	}
	close(stop)
	<-done
}

func BenchmarkCopyExposed(b *testing.B) {
	m, err := AllocMemory("copy", 1<<20, MemoryOptions{})
	require.NoError(b, err)
	defer func() { require.NoError(b, m.Free()) }()
	for _, n := range []int{8, 64, 1024, 64 << 10} {
		b.Run(strconv.Itoa(n), func(b *testing.B) {
			dst := make([]byte, n)
			b.SetBytes(int64(n))
			for b.Loop() {
				CopyExposed(dst, m.Bytes()[:n])
			}
		})
	}
}
