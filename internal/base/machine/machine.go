// Package machine derives kvd's windows from the cores and the memory that a process may use. A
// window is a limit on the requests or bytes in flight.
//
// An object store answers after about 30 ms, and then sends about 90 MB/s on each connection, so
// filling a link of 100 Gbit/s takes about 230 requests of 4 MiB. A process cannot learn the speed of
// its path to the store, but hosts are built with links in proportion to their cores. So the cores say
// how large a window is useful, and the memory says how large a one is affordable.
//
// Windows are upper bounds. Within them, package origin finds what a store can take, and readers
// and writers take memory only as they need it. Package memory fits a node's windows into its budget.
//
// Windows have no flags, because the lowest limit on a path decides, so the flags of clients, mounts
// and nodes would have to agree. A NIC's speed is no guide either: it is unknown in many containers,
// and the fastest NICs rarely lead to the store. The price is that a process with few cores does not
// fill a fast link. Reconsider this if real hosts show idle links with all requests in flight, or if
// files of terabytes are common, whose parts should be streamed from the drives instead of held in
// memory.
package machine

import (
	"cmp"
	"math"
	"runtime"
	"sync"

	"github.com/KimMachineGun/automemlimit/memlimit"
)

const (
	mib = 1 << 20

	// RequestBytes is the size of a read from an origin.
	RequestBytes = 4 * mib

	// requestsPerCore gives each core about 0.9 Gbit/s.
	requestsPerCore = 2
	minRequests     = 32
	// MaxRequests is the most requests that any process has in flight to one origin in one direction.
	MaxRequests = 1024
)

// Size is what a process may use of its host. The zero value stands for a small machine.
type Size struct {
	Cores  int
	Memory uint64 // in bytes, or zero if unknown
	// OpenFiles and Mappings are the limits on the process's file descriptors (ulimit -n) and memory
	// mappings (vm.max_map_count). They are zero if unknown.
	OpenFiles, Mappings int
}

// Detect returns the size of this machine, within the limits of the process's cgroup, its CPU
// affinity and GOMAXPROCS. All calls return the same result.
func Detect() Size { return detect() }

var detect = sync.OnceValue(func() Size {
	// Both calls return 0 if there is no limit or the platform does not report one.
	cgroup, _ := memlimit.FromCgroup()
	host, _ := memlimit.FromSystem()
	return Size{
		Cores:     runtime.GOMAXPROCS(0),
		Memory:    min(cmp.Or(cgroup, host), cmp.Or(host, cgroup)),
		OpenFiles: openFilesLimit(),
		Mappings:  mappingsLimit(),
	}
})

// MaxDefaultMemory returns the most memory in bytes that a node takes unless it is told to. Each 64 MiB
// of it need two file descriptors and three mappings. The result takes a quarter of the descriptors or
// three quarters of the mappings, so that a default configuration starts under low limits too.
func (s Size) MaxDefaultMemory() uint64 {
	const regionBytes = 64 * mib
	regions := min(cmp.Or(s.OpenFiles, math.MaxInt32)/8, cmp.Or(s.Mappings, math.MaxInt32)/4)
	// Below the usual 1,024 descriptors a node may not start. If its size followed the limit there, so
	// would the limit that its error asks for.
	return uint64(max(regions, 1024/8)) * regionBytes
}

// Requests returns the number of requests to an origin that fill the machine's link.
func (s Size) Requests() int { return min(max(requestsPerCore*s.Cores, minRequests), MaxRequests) }

// LinkBytes returns the bytes in flight from an origin that fill the machine's link.
func (s Size) LinkBytes() uint64 { return uint64(s.Requests()) * RequestBytes }

// ClientBytes returns the memory with which one client hides an origin's latency in one direction: for
// reading ahead, or for the parts that it uploads itself.
func (s Size) ClientBytes() int {
	const usual = minRequests * RequestBytes
	if s.Memory == 0 {
		return usual
	}
	// The memory belongs to the job, whose ranks may each have a client. So a window grows beyond
	// the usual size only where memory is plentiful.
	affordable := max(min(usual, s.Memory/8), s.Memory/128)
	return int(min(s.LinkBytes(), affordable))
}

// SaveBytes returns the limit on the bytes that one client has in flight to a cluster, whose nodes
// answer much sooner than an origin.
func (s Size) SaveBytes() int { return s.ClientBytes() / 4 }

// IndexCacheBytes returns the memory in which one client may keep listings. The 2 GiB of a host with
// 1 TiB hold a whole listing of 50 million objects, or the inner blocks of one of a billion.
func (s Size) IndexCacheBytes() int { return int(min(max(s.Memory/512, 128*mib), 4096*mib)) }

// MountRequests returns the number of background requests, such as read-ahead, that the kernel may
// send to a mount at a time. It sends two for each file that is being read in order.
func (s Size) MountRequests() int { return 2 * s.Requests() }

// SnapshotRate returns the bytes per second at which a node sends or receives the snapshots that
// rebuild replicas. It leaves most of the link, and of the drive with the Raft logs, to jobs.
func (s Size) SnapshotRate() int64 { return min(max(int64(s.Cores)*8*mib, 32*mib), 1024*mib) }
