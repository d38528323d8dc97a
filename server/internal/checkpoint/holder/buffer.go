package holder

import (
	"cmp"
	"context"
	"sync/atomic"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/protoalias"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/piece"
)

// The writeBuffer holds chunks until they are on a drive. It is a share of the arena's staging memory, which
// is registered already, and whose first-fit allocation keeps reusing the pages that have been faulted in.
// It need only cover the latency of the drive and the partner: a commit waits for the drive anyway.
//
// Each source of chunks has its own share. If those that await the partner could take all, two partners
// would wait for each other.
type writeBuffer struct {
	fromWriters share
	fromHolders share
	pulled      share
}

// maxPrefault limits the part of the write buffer that takes memory before it is used.
const maxPrefault = 64 << 20

// Prefault faults in and registers the write buffer of the newest writable namespace, which would otherwise
// take longer than a first checkpoint's transfer. Call it periodically. It is cheap once that is done.
func (s *Service) Prefault(namespaces []*kvdv1.NamespaceInfo) {
	var newest *kvdv1.NamespaceInfo
	for _, ns := range namespaces {
		if ns.GetWritable() && ns.GetId() > newest.GetId() {
			newest = ns
		}
	}
	if newest != nil {
		s.cfg.Cache.Open(newest)
		size := s.buffer.fromWriters.limit + s.buffer.fromHolders.limit
		s.cfg.Arena.OpenNamespace(newest.GetId()).PrepareSlots(int(min(size, maxPrefault)))
	}
}

type share struct {
	arena *arena.Arena
	limit int64
	room  *semaphore.Weighted
}

func newWriteBuffer(a *arena.Arena, size uint64) *writeBuffer {
	size = cmp.Or(size, a.StagingBytes()/2)
	newShare := func(limit uint64) share {
		limit = max(limit, 1) // a share always admits one batch
		return share{arena: a, limit: int64(limit), room: semaphore.NewWeighted(int64(limit))}
	}
	return &writeBuffer{fromWriters: newShare(size / 2), fromHolders: newShare(size / 2), pulled: newShare(size / 4)}
}

// A buffer is a batch with memory, which is freed with its last reference.
type buffer struct {
	piece.Batch
	slot *arena.Slot // nil if the memory is on the heap
	refs atomic.Int32
	free func()
}

// acquire waits for room for a batch. If the namespace has no free slot, the memory comes from the heap.
func (s share) acquire(ctx context.Context, namespace uint32, batch piece.Batch) (*buffer, error) {
	size := batch.BufferSize()
	weight := min(int64(size), s.limit)
	if err := s.room.Acquire(ctx, weight); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	b := &buffer{Batch: batch, slot: s.arena.OpenNamespace(namespace).NewSlot(size)}
	b.retain()
	var freeMemory func()
	if b.slot != nil {
		b.Buf = b.slot.Bytes()[:size]
		freeMemory = b.slot.Free
	} else {
		pooled := protoalias.Buffers.Get(size)
		b.Buf = *pooled
		freeMemory = func() { protoalias.Buffers.Put(pooled) }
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

// unpack fills the buffer from the concatenation of its chunks.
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
