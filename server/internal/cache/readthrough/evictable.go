package readthrough

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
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
	key := st.scope.EvictableKey(c)
	st.backlog.remove(key)
	st.drop(&chunk{key: key, size: c.Size, receipt: c.Receipt})
}

// evictableDiskQuota returns a node's limit in the disk tier, given its share of the namespace's quota. The evictor
// enforces that quota, and removes whole values. This limit is for the chunks that are uncommitted or deleted, and
// leaves room for uneven hashing and fallback owners.
func evictableDiskQuota(share float64) float64 { return 4*share + 256<<20 }
