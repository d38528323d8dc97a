// Package memory divides a node's memory budget among its components and limits the Go heap to its
// share.
//
// The shares are fixed at startup, because the arena is pinned and Pebble allocates outside the Go
// heap, so neither can return memory quickly. Every queue has a limit for the whole node, since
// limits per Raft group or per peer would multiply with the cluster's size.
//
// The default budget is a whole cgroup, but only a quarter of a host, which usually also runs
// training jobs.
//
// Admission control cannot bound the heap by itself, because gRPC buffers a message before a
// handler sees it. When a garbage collection finds the heap nearly full, the node therefore sheds
// load by ending its write streams.
package memory

import (
	"cmp"
	"fmt"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/base/machine"
)

const (
	mib      = 1 << 20
	hugePage = 2 * mib

	// Min is the smallest budget, in bytes.
	Min = 512 * mib
	// minArena is the minimum arena size when Plan derives it from the remaining budget.
	minArena = 16 * mib
	// readShare is the inverse of the largest part of a budget that is for reads from origins.
	readShare = 8
)

// Budget holds a node's memory limits in bytes.
type Budget struct {
	// Total is at least Arena + Engine + Heap + LargeIndex + Reserve.
	Total uint64
	// Arena is the registered memory for one-sided reads.
	Arena uint64
	// Engine is the peak size of the memtables and block caches of the two Pebble databases, which
	// hold the Raft logs and the applied state.
	Engine uint64
	// Heap is the memory managed by the Go runtime.
	Heap uint64
	// LargeIndex is added to the heap if the index of the on-disk cache needs more than a quarter
	// of it.
	LargeIndex uint64
	// Reserve covers the executable, page tables, socket buffers and a minimal page cache.
	Reserve uint64

	// MemTable and BlockCache are the memtable and block cache sizes of the Pebble database that
	// holds the applied state. Engine is computed from them.
	MemTable, BlockCache uint64

	// OriginReads is the part of Heap for the bytes in flight from origins. One origin can use half of it.
	OriginReads uint64

	// Machine is what the budget was planned for.
	Machine machine.Size
}

// buffers returns the heap budget in bytes, capped at 2 GiB because longer queues would only add
// latency. The queue and log cache limits below are fractions of this size.
func (b Budget) buffers() uint64 { return min(b.Heap, 2048*mib) }

// bulkBuffers is like buffers, for the queues that chunks pass through at the speed of the link. Where
// the heap allows it, an eighth of the result fills the link.
func (b Budget) bulkBuffers() uint64 { return max(b.buffers(), min(b.Heap, 8*b.Machine.LinkBytes())) }

// Requests limits the total payload bytes of client requests in flight. The node holds up to three
// copies of each payload.
func (b Budget) Requests() uint64 { return b.bulkBuffers() / 8 }

// Polls limits the total bytes that the long polls of waiting clients hold.
func (b Budget) Polls() uint64 { return b.buffers() / 4 }

// ReadRequests returns how many reads of machine.RequestBytes a warm-up keeps in flight on the node.
func (b Budget) ReadRequests() int {
	return min(b.Machine.Requests(), int(b.OriginReads/2/machine.RequestBytes))
}

// JobRequests limits the requests that a warm-up which this node runs has in flight on all nodes.
func (b Budget) JobRequests() int {
	const bytesPerRequest = 32 << 10 // for its stream and goroutines
	return int(b.buffers() / 8 / bytesPerRequest)
}

// Staging returns how much of an arena of the given size to set aside for slots, the temporary buffers
// from which clients read chunks that are not cached in memory. They are needed most when the arena
// is full. A read from a drive uses its slot for about 20 ms, so 1 GiB sustains 50 GB/s.
func (b Budget) Staging(arena uint64) uint64 {
	forDrives := min(arena/64, 1024*mib)
	forOrigin := max(uint64(b.ReadRequests())*machine.RequestBytes, 64*mib)
	return max(forDrives, min(forOrigin, arena/8)) &^ (hugePage - 1)
}

// OriginWrites limits the total bytes in flight to origins. One origin can use half of it. Stores limit the
// bandwidth of each connection, so this bounds the speed of a node's uploads.
func (b Budget) OriginWrites() uint64 { return b.Heap / 2 }

// UploadParts returns how many parts of the given size the node can send to one origin at a time.
func (b Budget) UploadParts(partSize int64) int {
	return min(b.Machine.Requests(), int(b.OriginWrites()/2/uint64(partSize)))
}

// PeerReads limits the total bytes of the chunks that are being read from other nodes.
func (b Budget) PeerReads() uint64 { return b.bulkBuffers() / 8 }

// LocalCopyOverflow limits the local copies of chunks that a full arena leaves on the heap.
func (b Budget) LocalCopyOverflow() uint64 { return b.buffers() / 8 }

// PeerQueues returns the limit on the total bytes of messages queued for all peers.
func (b Budget) PeerQueues() uint64 { return b.buffers() / 4 }

// RaftBacklog returns the limit on the total bytes of Raft log entries waiting to be written or
// applied.
func (b Budget) RaftBacklog() uint64 { return b.buffers() / 4 }

// LogCache limits the cache of recent log entries.
func (b Budget) LogCache() uint64 { return b.buffers() / 16 }

// DiskCacheIndex returns the memory limit in bytes for the index of the on-disk cache.
func (b Budget) DiskCacheIndex() uint64 { return b.Heap/4 + b.LargeIndex }

// DiskCacheQueue limits the total size of the chunks that wait to be written to the on-disk cache.
func (b Budget) DiskCacheQueue() uint64 { return b.bulkBuffers() / 8 }

// StreamWindow limits the unread data of one incoming gRPC stream.
func (b Budget) StreamWindow() uint64 { return min(b.Heap/256, 16*mib) }

// Settings are the sizes that the user chose, in bytes. Plan derives those that are zero.
type Settings struct {
	Total, Arena, BlockCache uint64
	// DiskCache is the capacity of the on-disk cache, or zero if there is none.
	DiskCache uint64
	// Machine is what the node runs on.
	Machine machine.Size
}

// Plan divides s.Total, or defaultTotal if that is zero, among the components. By default, the
// arena gets whatever remains. If both s.Arena and s.Total are set, the arena must fit within the
// total. If only s.Arena is set, the total is adjusted to match it.
func Plan(s Settings, defaultTotal uint64) (Budget, error) {
	total := cmp.Or(s.Total, defaultTotal)
	if total < Min {
		return Budget{}, fmt.Errorf("--memory %s must be at least %s", humanize.IBytes(total), humanize.IBytes(Min))
	}
	// The variable "working" is the memory for the engine and the Go heap. Larger budgets spend a
	// smaller fraction on it, but at least 1/16: the arena allocator needs that much for its
	// metadata if the arena is full of the smallest objects.
	working := min(224*mib+total/10, 2048*mib+total/16)
	b := Budget{Total: total, Reserve: 64*mib + total/64, Machine: s.Machine}
	b.MemTable = min((working-192*mib)/16/mib, 64) * mib
	b.BlockCache = cmp.Or(s.BlockCache, 2*b.MemTable)
	b.Engine = engineBytes(b.MemTable, b.BlockCache)
	b.Heap = working - engineBytes(b.MemTable, 2*b.MemTable)

	// Reads from origins get a quarter of that heap. If that cannot fill the link, the heap grows at the
	// arena's expense, except in the smallest nodes.
	quarter := b.Heap / 4
	spare := total - min(total, 2*Min)
	affordable := min(total/readShare, spare/4)
	b.OriginReads = max(quarter, min(2*s.Machine.LinkBytes(), affordable))
	b.Heap += b.OriginReads - quarter

	// One byte of index per 4 KiB of disk suffices for chunks that average 92 KiB or more.
	index := min(s.DiskCache/4096, total/10)
	b.LargeIndex = index - min(index, b.DiskCacheIndex())

	overhead := b.Engine + b.Heap + b.LargeIndex + b.Reserve
	if s.Total == 0 && s.Arena != 0 {
		b.Total = overhead + s.Arena
	}
	if arena := cmp.Or(s.Arena, minArena); overhead > b.Total || arena > b.Total-overhead {
		return Budget{}, fmt.Errorf("--memory %s cannot hold an arena of %s and the %s that the rest of the node needs; "+
			"raise --memory, or lower --arena-size or --block-cache-size",
			humanize.IBytes(total), humanize.IBytes(arena), humanize.IBytes(overhead))
	}
	b.Arena = cmp.Or(s.Arena, (b.Total-overhead)&^(hugePage-1))
	return b, nil
}

// engineBytes returns the peak memory of the two Pebble stores (log and state) as storage/engine
// configures them. A store normally has three memtables. When flushes fall behind it can have two
// more, whose memory comes out of the block cache.
func engineBytes(memTable, blockCache uint64) uint64 {
	store := func(memTable, cache uint64) uint64 { return 3*memTable + max(cache, 2*memTable) }
	return store(memTable, blockCache) + store(min(memTable/2, 16*mib), 8*mib)
}

// Default returns the default budget for each of n processes that share this process's cgroup.
func Default(n int) uint64 {
	// Both calls return 0 if there is no limit or the platform does not report one.
	cgroup, _ := memlimit.FromCgroup()
	host, _ := memlimit.FromSystem()
	total := defaultTotal(cgroup, host, uint64(n))
	return max(min(total, machine.Detect().MaxDefaultMemory()), Min)
}

// ToFillLink returns the smallest budget with which a node's reads from one origin can fill a machine's link.
func ToFillLink(m machine.Size) uint64 { return readShare * 2 * m.LinkBytes() }

// defaultTotal returns the budget for each of n processes. A cgroup limit well below the host's
// memory is assumed to be meant for kvd and is divided evenly. Otherwise each process gets at most
// a quarter of the host, which it shares with training jobs and the page cache.
func defaultTotal(cgroup, host, n uint64) uint64 {
	if cgroup != 0 && cgroup < host/10*9 {
		return max(cgroup/n, Min)
	}
	return max(host/max(n, 4), Min)
}
