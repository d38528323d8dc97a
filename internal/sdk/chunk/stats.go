package chunk

import (
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

type counters struct {
	resident, memory, disk, peer, origin  atomic.Uint64
	bytes, rpcBytes, stagingFailures      atomic.Uint64
	objectReads, bucketReads, recordReads atomic.Uint64
}

// addResponse counts n bytes of a chunk that were received over gRPC.
func (c *counters) addResponse(tier kvdv1.Tier, n int) {
	c.bytes.Add(uint64(n))
	c.rpcBytes.Add(uint64(n))
	c.addTier(tier)
}

func (c *counters) addTier(tier kvdv1.Tier) {
	switch tier {
	case kvdv1.Tier_TIER_MEMORY:
		c.memory.Add(1)
	case kvdv1.Tier_TIER_DISK:
		c.disk.Add(1)
	case kvdv1.Tier_TIER_PEER:
		c.peer.Add(1)
	default:
		c.origin.Add(1)
	}
}

// AddStats adds the Reader's counters to s. The READs that fetch the pieces of one object count as one.
func (r *Reader) AddStats(s *kvd.Stats) {
	c := r.count
	s.Chunks = kvd.ChunkStats{
		Resident: c.resident.Load(),
		Memory:   c.memory.Load(),
		Disk:     c.disk.Load(),
		Peer:     c.peer.Load(),
		Origin:   c.origin.Load(),
	}
	s.ChunkBytes = c.bytes.Load()
	s.ChunkRPCBytes = c.rpcBytes.Load()
	s.StagingFailures = c.stagingFailures.Load()
	s.ObjectReads += c.objectReads.Load()
	s.BucketReads += c.bucketReads.Load()
	s.RecordReads += c.recordReads.Load()
}
