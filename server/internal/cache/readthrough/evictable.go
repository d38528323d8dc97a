package readthrough

import (
	"context"
	"errors"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
)

// This file stores and serves the chunks of namespaces that evict. Package evictable decides which to keep.

// evictableChunks implements backingStore for chunks that have no source but their owner's tiers.
type evictableChunks struct{ *store }

func (c *chunk) evictable() bool { return c.receipt.Owner != 0 }

func (c *chunk) evictableChunk() layout.EvictableChunk {
	return layout.EvictableChunk{Key: c.object.Key, Value: c.blob, Index: c.index, Size: c.size, Receipt: c.receipt}
}

// identify need not check a request against the record, because each field is a part of the chunk's name.
func (e evictableChunks) identify(c *chunk, wanted *kvdv1.FetchRequest_Chunk) bool {
	if len(wanted.GetBlobId()) != len(c.blob) || wanted.GetSize() <= 0 || wanted.GetSize() > layout.ChunkSize {
		return false
	}
	c.object.Key = string(wanted.GetKey())
	c.blob = layout.ValueID(wanted.GetBlobId())
	c.index = wanted.GetIndex()
	c.size = int(wanted.GetSize())
	c.receipt = layout.Receipt{Owner: wanted.GetOwner(), Nonce: wanted.GetNonce()}
	c.key = e.scope.EvictableKey(c.evictableChunk())
	validKey := c.object.Key != "" && len(c.object.Key) <= layout.MaxKeySize
	return validKey && c.evictable() && !c.written() && c.index >= 0
}

// loadAsOwner fails the chunks that their owners have not supplied. Whether their values are lost is for the keys'
// leaders to say, which the client asks next.
func (evictableChunks) loadAsOwner(_ context.Context, misses []*chunk, _ readDestination, done func(*chunk)) {
	for _, c := range misses {
		c.fail(rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"node %d has not supplied its chunk of %.256q; run kvctl cluster health", c.receipt.Owner, c.object.Key))
		done(c)
	}
}

// evictableDiskKey returns the key in the disk tier of the evictable chunk with a cache key. Its placement only
// spreads the chunks over the drives.
func (st *store) evictableDiskKey(key layout.CacheKey, size int) diskcache.Key {
	return diskcache.Key{Namespace: st.namespace, ID: key, Size: size, Placement: layout.HashKey(0, key[:])}
}

// evictableStore is like store for a namespace that evicts. The result has no origin.
func (s *Service) evictableStore(ns *kvdv1.NamespaceInfo) *store {
	s.mu.Lock()
	defer s.mu.Unlock()
	if st := s.mu.stores[ns.GetId()]; st != nil {
		return st
	}
	s.applyQuota(ns)
	return s.addStoreLocked(ns, nil)
}

// PutChunk stores a new evictable chunk in memory and on a drive, or in one of them if the other has no room. It
// waits for a drive that is behind, because memory may drop the chunk at any time. It does not retain data.
func (s *Service) PutChunk(ctx context.Context, ns *kvdv1.NamespaceInfo, c layout.EvictableChunk, data []byte) error {
	st := s.evictableStore(ns)
	key := st.scope.EvictableKey(c)
	diskKey := st.evictableDiskKey(key, c.Size)
	st.disk.MarkWarm(st.namespace) // claims the fair share, although nobody has read the chunk yet
	if _, resident := st.memory.Put(arena.Item{Key: key[:], Value: data, Flags: layout.FlagLocal}); !resident {
		return st.disk.Store(ctx, diskKey, data, diskcache.EvictAny)
	}
	err := st.disk.Enqueue(ctx, diskKey, data, diskcache.EvictAny)
	if errors.Is(err, diskcache.ErrNoDrive) {
		return nil
	}
	return err
}

// HasChunk reports whether this node can serve an evictable chunk now. A drive that has failed or is still loading
// has no chunks.
func (s *Service) HasChunk(ns *kvdv1.NamespaceInfo, c layout.EvictableChunk) bool {
	st := s.evictableStore(ns)
	key := st.scope.EvictableKey(c)
	_, resident := st.memory.Lookup(key[:])
	return resident || st.disk.Contains(st.evictableDiskKey(key, c.Size))
}

// DropChunk removes an evictable chunk from both tiers.
func (s *Service) DropChunk(ns *kvdv1.NamespaceInfo, c layout.EvictableChunk) {
	st := s.evictableStore(ns)
	st.drop(&chunk{key: st.scope.EvictableKey(c), size: c.Size, receipt: c.Receipt})
}

// Capacity returns the bytes of chunks that this node can keep for a namespace that evicts. The tiers hold the
// same chunks, so the larger one counts. It returns zero while a drive is being loaded, whose size is not known yet.
func (s *Service) Capacity(ns *kvdv1.NamespaceInfo) int64 {
	memory := s.cfg.ArenaBytes - min(s.cfg.Arena.StagingBytes(), s.cfg.ArenaBytes)
	if quota := ns.GetMemoryQuotaBytes(); quota != 0 {
		memory = min(memory, quota)
	}
	s.cfg.Disk.MarkExclusive(ns.GetId())
	if s.cfg.Disk.Incomplete(0) {
		return 0
	}
	return max(int64(memory), s.cfg.Disk.FairShare(ns.GetId()))
}

// evictableDiskQuota returns a node's limit in the disk tier, given its share of the namespace's quota. The evictor
// enforces that quota, and removes whole values. This limit is for the chunks that no record names, and leaves room
// for uneven hashing, fallback owners and puts in progress.
func evictableDiskQuota(share float64) float64 { return 4*share + 256<<20 }
