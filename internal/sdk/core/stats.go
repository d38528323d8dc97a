package core

import (
	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
)

func addChunks(s *kvd.Stats, c chunk.Stats) {
	s.Chunks = kvd.ChunkStats{OneSided: c.OneSided, Memory: c.Memory, Disk: c.Disk, Peer: c.Peer, Origin: c.Origin}
	s.ChunkBytes = c.Bytes
	s.ChunkRPCBytes = c.RPCBytes
	s.StagingFailures = c.StagingFailures
	s.ObjectReads += c.ObjectReads
	s.BucketReads += c.BucketReads
	s.RecordReads += c.RecordReads
}

// Stats returns a snapshot of the Client's counters.
func (c *Client) Stats() kvd.Stats { return c.latest().backend.stats() }

func (b *clusterBackend) stats() kvd.Stats {
	reads := b.Records.Stats()
	writes := b.Writes.Stats()
	s := kvd.Stats{
		ObjectReads: reads.ObjectReads,
		BucketReads: reads.BucketReads,
		RecordReads: reads.RecordReads, Queries: reads.Queries,
		Confirmations: reads.Confirmations, Confirmed: reads.Confirmed,
		LocationHits: reads.LocationHits, LocationMisses: reads.LocationMisses,
		Hedges: reads.Hedges, Retries: reads.Retries, Fallbacks: reads.Fallbacks,
		Writes: writes.Writes, WriteRetries: writes.WriteRetries,
		AmbiguousAttempts: writes.AmbiguousAttempts, UnknownOutcomes: writes.UnknownOutcomes,
	}
	for _, g := range reads.Gets {
		level := kvd.Consistency(g.Consistency)
		s.Gets = append(s.Gets, kvd.GetCount{Consistency: level, Transport: g.Transport, Count: g.Count})
	}
	addChunks(&s, b.Chunks.Stats())
	sessions := b.Cluster.Stats()
	s.Bytes = sessions.Bytes
	s.TopologyUpdates = sessions.TopologyUpdates
	for _, f := range sessions.TransportFallbacks {
		s.TransportFallbacks = append(s.TransportFallbacks, kvd.TransportFallback(f))
	}
	for _, p := range sessions.Peers {
		s.Peers = append(s.Peers, kvd.PeerStats(p))
	}
	return s
}
