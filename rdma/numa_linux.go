package rdma

import (
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Constants from linux/mempolicy.h.
const (
	mpolDefault      = 0
	mpolPreferred    = 1
	mpolFMemsAllowed = 1 << 2
)

// nodeMask is a bitmap of NUMA nodes. Linux supports at most 1,024.
type nodeMask [16]uint64

// maskBits is the maxnode argument for a nodeMask. The kernel ignores the last bit.
const maskBits = 64*len(nodeMask{}) + 1

// interleaved counts the allocations that interleave has placed.
var interleaved atomic.Uint64

// interleave makes b, which must have no pages yet, prefer the next NUMA node in turn. It is best
// effort: container runtimes may forbid the system calls.
//
// The unit is a whole allocation. MPOL_INTERLEAVE would spread small pages, which the kernel then
// has to move again to form a huge page.
func interleave(b []byte) {
	if nodes := interleaveNodes(); len(nodes) > 1 {
		_ = preferNode(b, nodes[interleaved.Add(1)%uint64(len(nodes))])
	}
}

// interleaveNodes returns the NUMA nodes to spread memory over, or none if the operator has set a
// memory policy, for example with numactl. It omits nodes without CPUs, which are GPU or CXL
// memory.
var interleaveNodes = sync.OnceValue(func() []int {
	if mode, _, err := memoryPolicy(nil, 0); err != nil || mode != mpolDefault {
		return nil
	}
	_, allowed, err := memoryPolicy(nil, mpolFMemsAllowed)
	if err != nil {
		return nil
	}
	withCPU, err := os.ReadFile("/sys/devices/system/node/has_cpu")
	if err != nil {
		return nil
	}
	return allowed.among(string(withCPU))
})

// among returns the nodes of m that are in a sysfs list such as "0-3,8".
func (m *nodeMask) among(list string) []int {
	var nodes []int
	for span := range strings.SplitSeq(strings.TrimSpace(list), ",") {
		from, to, isRange := strings.Cut(span, "-")
		if !isRange {
			to = from
		}
		first, errFirst := strconv.Atoi(from)
		last, errLast := strconv.Atoi(to)
		if errFirst != nil || errLast != nil {
			return nil
		}
		for node := first; node <= min(last, 64*len(m)-1); node++ {
			if m[node/64]&(1<<(node%64)) != 0 {
				nodes = append(nodes, node)
			}
		}
	}
	return nodes
}

// memoryPolicy calls get_mempolicy(2).
func memoryPolicy(addr *byte, flags uintptr) (mode int32, nodes nodeMask, err error) {
	_, _, errno := unix.Syscall6(unix.SYS_GET_MEMPOLICY, uintptr(unsafe.Pointer(&mode)),
		uintptr(unsafe.Pointer(&nodes)), uintptr(maskBits), uintptr(unsafe.Pointer(addr)), flags, 0)
	if errno != 0 {
		return 0, nodeMask{}, errno
	}
	return mode, nodes, nil
}

// preferNode makes the kernel allocate b's pages on the given node while that has free memory.
func preferNode(b []byte, node int) error {
	var mask nodeMask
	mask[node/64] = 1 << (node % 64)
	_, _, errno := unix.Syscall6(unix.SYS_MBIND, uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)),
		mpolPreferred, uintptr(unsafe.Pointer(&mask)), uintptr(maskBits), 0)
	if errno != 0 {
		return errno
	}
	return nil
}
