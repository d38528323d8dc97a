package chunk

import (
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Stats holds a Reader's cumulative counters.
type Stats struct {
	// Successful reads of a chunk or of part of one, by source. OneSided and Memory are both
	// memory hits, of which the latter used gRPC.
	OneSided, Memory, Disk, Peer, Origin uint64
	// Bytes counts what the nodes sent: data, checksums, headers, index buckets and control
	// records, but not the framing of the transport.
	Bytes uint64
	// RPCBytes is the part of Bytes that gRPC carried.
	RPCBytes uint64
	// StagingFailures counts the chunks that could not be read at the address that a node returned.
	StagingFailures uint64
	// READs posted. Those that fetch the pieces of one object count as one.
	ObjectReads, BucketReads, RecordReads uint64
}

type counters struct {
	oneSided, memory, disk, peer, origin  atomic.Uint64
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

// Stats returns a snapshot of the counters.
func (r *Reader) Stats() Stats {
	c := r.count
	return Stats{
		OneSided:        c.oneSided.Load(),
		Memory:          c.memory.Load(),
		Disk:            c.disk.Load(),
		Peer:            c.peer.Load(),
		Origin:          c.origin.Load(),
		Bytes:           c.bytes.Load(),
		RPCBytes:        c.rpcBytes.Load(),
		StagingFailures: c.stagingFailures.Load(),
		ObjectReads:     c.objectReads.Load(),
		BucketReads:     c.bucketReads.Load(),
		RecordReads:     c.recordReads.Load(),
	}
}
