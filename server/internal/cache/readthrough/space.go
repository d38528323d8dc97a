package readthrough

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

// This file accounts for the evictable chunks that this node owns. Both tiers hold the same chunks, so
// the tier that can hold more of them decides what the node can keep, and never evicts one for another.
// The smaller tier holds as many as fit: memory to serve them quickly, and drives to outlast a restart.

// A tierSpace describes the tier that keeps a namespace's evictable chunks.
type tierSpace struct {
	capacity, room int64 // in bytes
	inMemory       bool
}

func (st *store) space() tierSpace {
	disk := st.disk.Space(st.namespace)
	disk.Room = max(disk.Room-st.backlog.size(), 0)
	if disk.Loading {
		return tierSpace{room: disk.Room}
	}
	if capacity, room := st.memory.Space(); capacity > disk.Capacity {
		return tierSpace{capacity: capacity, room: room, inMemory: true}
	}
	return tierSpace{capacity: max(disk.Capacity, 1), room: disk.Room}
}

// Space returns the bytes of chunks that this node can keep for a namespace that evicts, and how many
// of them are free. The capacity is zero only while a drive is being loaded, whose size is not known yet.
func (s *Service) Space(ns *kvdv1.NamespaceInfo) (capacity, room int64) {
	space := s.evictableStore(ns).space()
	return space.capacity, space.room
}

// claimMemory lets a namespace that evicts compete for memory if it could keep more there than on the drives.
func (s *Service) claimMemory(ns *kvdv1.NamespaceInfo) {
	disk := s.cfg.Disk.Space(ns.GetId())
	exceedsDrives := !disk.Loading && s.cfg.ArenaBytes > uint64(disk.Capacity)
	s.cfg.Arena.OpenNamespace(ns.GetId()).SetExclusive(exceedsDrives)
}

// PutChunk stores a new evictable chunk, for which Space must have reported room, and reports whether
// the node can keep it. If not, the caller must drop it. PutChunk waits for a drive that is behind only
// if the chunk cannot join the backlog, and returns an error only if ctx is done. It does not retain data.
func (s *Service) PutChunk(
	ctx context.Context, ns *kvdv1.NamespaceInfo, c layout.EvictableChunk, data []byte,
) (bool, error) {
	st := s.evictableStore(ns)
	key := st.scope.EvictableKey(c)
	keptInMemory := st.space().inMemory
	st.disk.MarkWarm(st.namespace) // claims the fair share, although nobody has read the chunk yet
	resident := false
	if st.mayAddToMemory() {
		_, resident = st.memory.Put(arena.Item{Key: key[:], Value: data, Flags: layout.FlagLocal})
	}
	queued := resident && s.writeLater(st, key, c.Size)
	if !queued {
		queued = st.disk.Enqueue(ctx, st.evictableDiskKey(key, c.Size), data) == nil
	}
	if err := ctx.Err(); err != nil {
		return false, err
	}
	return queued || (resident && keptInMemory), nil
}

// CountChunks returns the sum of the numbers of a namespace's chunks in the two tiers.
func (s *Service) CountChunks(ns *kvdv1.NamespaceInfo) int {
	inMemory := int(s.evictableStore(ns).memory.Stats().Objects)
	return inMemory + s.cfg.Disk.Namespaces()[ns.GetId()].Entries
}

// Fingerprint returns the number by which RetainChunks knows an evictable chunk. It is the same on all nodes.
func (s *Service) Fingerprint(ns *kvdv1.NamespaceInfo, c layout.EvictableChunk) uint64 {
	st := s.evictableStore(ns)
	return st.evictableDiskKey(st.scope.EvictableKey(c), c.Size).Fingerprint()
}

// RetainChunks removes the evictable chunks for which keep returns false from both tiers, and returns
// the sum of their numbers in the two. keep must be quick.
func (s *Service) RetainChunks(ns *kvdv1.NamespaceInfo, keep func(fingerprint uint64) bool) (removed int) {
	st := s.evictableStore(ns)
	// The drives come first, because a read may bring a chunk from there into memory.
	removed = st.disk.Retain(st.namespace, keep)
	return removed + st.memory.Retain(func(key []byte, size int) bool {
		return keep(st.evictableDiskKey(layout.CacheKey(key), size).Fingerprint())
	})
}

// DriveLoads returns a number that grows whenever a drive goes into use, with the chunks that it had before.
func (s *Service) DriveLoads() uint64 { return s.cfg.Disk.Loads() }
