package holder

import (
	"cmp"
	"context"
	"sync/atomic"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/piece"
)

// The writeBuffer holds received chunks until they have been written to a drive. It is allocated
// from the arena's staging memory, which is already registered for RDMA, and whose first-fit
// allocator keeps reusing pages that have been faulted in. The buffer can be small, because a chunk
// stays only until the drive has written it and the second holder has received it.
//
// An RDMA device may only read the arena. Chunks that this node READs with one go to package bufpool's
// memory instead, since no other node needs to read them.
//
// Chunks from clients, chunks that another node forwards, and chunks that this node fetches for
// repair each have a separate limit. With a common limit, two nodes could fill their buffers with
// clients' chunks that each must forward to the other. Neither could receive, and they would
// deadlock.
type writeBuffer struct {
	fromWriters share
	fromHolders share
	pulled      share
}

// maxPrefault limits the bytes of the write buffer that Prefault backs with physical memory before
// their first use.
const maxPrefault = 64 << 20

// Prefault faults in the write buffer's memory, and registers it for RDMA, for the newest writable
// namespace. Doing that on demand would take longer than the transfer of the first checkpoint. Call
// Prefault periodically; it is cheap once the memory is ready.
func (s *Service) Prefault(namespaces []*kvdv1.NamespaceInfo) {
	var newest *kvdv1.NamespaceInfo
	for _, ns := range namespaces {
		if ns.HasQueue() && ns.GetId() > newest.GetId() {
			newest = ns
		}
	}
	if newest != nil {
		s.cfg.Cache.Open(newest)
		size := s.buffer.fromWriters.limit + s.buffer.fromHolders.limit
		s.cfg.Arena.OpenNamespace(newest.GetId()).PrepareSlots(int(min(size, maxPrefault)))
	}
}

// A share is a part of the write buffer, with its own limit in bytes.
type share struct {
	arena *arena.Arena
	limit int64
	room  *semaphore.Weighted
}

func newWriteBuffer(a *arena.Arena, size uint64) *writeBuffer {
	size = cmp.Or(size, a.StagingBytes()/2)
	newShare := func(limit uint64) share {
		// acquire charges a batch at most the whole limit, so any positive limit admits one batch
		// at a time. A limit of zero would charge nothing, and admit any number of batches.
		limit = max(limit, 1)
		return share{arena: a, limit: int64(limit), room: semaphore.NewWeighted(int64(limit))}
	}
	return &writeBuffer{fromWriters: newShare(size / 2), fromHolders: newShare(size / 2), pulled: newShare(size / 4)}
}

// A buffer is a batch of received chunks together with the reference-counted memory that holds
// them.
type buffer struct {
	piece.Batch
	slot *arena.Slot // the memory in the arena; nil if it is elsewhere
	refs atomic.Int32
	free func()
}

// acquire waits until this part of the write buffer has room for a batch of chunks, and returns a
// buffer that the caller must release. The memory comes from the pool, which may be nil, or else from the
// arena, or from the heap if the namespace has no space left there.
func (s share) acquire(ctx context.Context, namespace uint32, pool *bufpool.Pool, batch piece.Batch) (*buffer, error) {
	size := batch.BufferSize()
	weight := min(int64(size), s.limit)
	if err := s.room.Acquire(ctx, weight); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	b := &buffer{Batch: batch}
	b.retain()
	var freeMemory func()
	if registered, ok := pool.GetRegistered(size); ok {
		b.Buf = registered.Bytes
		freeMemory = registered.Free
	} else if b.slot = s.arena.OpenNamespace(namespace).NewSlot(size); b.slot != nil {
		b.Buf = b.slot.Bytes()[:size]
		freeMemory = b.slot.Free
	} else {
		heap := bufpool.Heap(size)
		b.Buf = heap.Bytes
		freeMemory = heap.Free
	}
	b.free = func() {
		freeMemory()
		s.room.Release(weight)
	}
	return b, nil
}

func (b *buffer) retain() { b.refs.Add(1) }

func (b *buffer) release() {
	if b.refs.Add(-1) == 0 {
		b.free()
	}
}

// unpack copies data, which is the concatenation of the batch's chunks, to the chunks' places in
// the buffer.
func (b *buffer) unpack(data []byte) {
	for i := range b.Chunks() {
		data = data[copy(b.Data(i), data):]
	}
}

// pack returns the concatenation of the chunks.
func (b *buffer) pack() []byte {
	data := make([]byte, 0, b.Size)
	for i := range b.Chunks() {
		data = append(data, b.Data(i)...)
	}
	return data
}
