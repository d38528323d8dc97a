package kvd

// Stats holds a Client's cumulative counters. READs are counted when they are posted. Queries, the
// server-side lookups of the tcp transport, are counted separately.
type Stats struct {
	// Gets counts completed gets, including those that returned ErrNotFound.
	Gets []GetCount
	// Hits and Misses count the gets that returned a value and those that found none, if the namespace
	// evicts. Unlike Gets, they count each result once, even if its key had to be looked up again.
	Hits, Misses uint64
	// Bytes counts the bytes of values by what has carried them: a provider name or "grpc". It
	// leaves out manifests, catalogs and listings.
	Bytes map[string]uint64

	ObjectReads uint64 // READs of objects
	BucketReads uint64 // READs of index buckets
	RecordReads uint64 // READs of control records; one may cover many shards
	Queries     uint64

	Confirmations uint64 // quorum checks; one can serve several gets
	Confirmed     uint64 // read attempts that passed the quorum check

	LocationHits   uint64 // gets that knew the key's location and needed no index lookup
	LocationMisses uint64

	Chunks ChunkStats
	// ChunkBytes counts the bytes that nodes sent for reads of chunks, including checksums, headers
	// and index buckets, but not the transport's framing.
	ChunkBytes uint64
	// ChunkRPCBytes is the part of ChunkBytes that gRPC carried instead of READs.
	ChunkRPCBytes uint64
	// StagingFailures counts the chunks that were requested again over gRPC, because the memory in
	// which a node had put them could not be read or failed its checksum.
	StagingFailures uint64

	Hedges    uint64            // extra control record READs caused by a slow voter
	Retries   map[string]uint64 // retried attempts with READs, by reason
	Fallbacks map[string]uint64 // gets served over gRPC, by reason

	// TransportFallbacks counts the times that a preferred transport could not be used for a node.
	TransportFallbacks []TransportFallback

	Writes            uint64 // writes acknowledged
	WriteRetries      uint64 // retried write attempts
	AmbiguousAttempts uint64 // write attempts that ended without a known outcome
	UnknownOutcomes   uint64 // writes that returned ErrOutcomeUnknown

	TopologyUpdates uint64 // route and membership updates pushed by nodes

	Peers []PeerStats
}

// ChunkStats counts reads of a chunk, or of part of one, by source. Large values and all objects of
// a cache namespace are stored as chunks of up to 1020 KiB. For them, Stats.Gets counts only the
// lookup of the manifest.
type ChunkStats struct {
	Resident uint64 // from a node's memory with READs
	Memory   uint64 // from a node's memory over gRPC
	Disk     uint64 // from a node's disk, by either means; see Stats.ChunkRPCBytes
	Peer     uint64 // from a node that got it from the memory or disk of another
	Origin   uint64 // from the origin, including reads that shared another client's fetch
}

// GetCount is the number of gets served at a given consistency level over a given transport.
type GetCount struct {
	Consistency Consistency
	Transport   string // a provider name or "grpc"
	Count       uint64
}

// TransportFallback counts how often the client could not use a transport for a given reason.
type TransportFallback struct {
	Transport string // the transport that could not be used
	// Reason is one of not_served, unsupported, plaintext, denied, exhausted, revoked,
	// connection_lost, stalled, handshake, timeout, failed.
	Reason string
	Count  uint64
}

// PeerStats describes the Client's connection to one node. Some reads take gRPC whatever its transport;
// see Stats.Bytes.
type PeerStats struct {
	NodeID      uint64
	Address     string
	Transport   string // a provider name or "grpc"; empty until the node has been tried
	Reason      string // why Transport was chosen
	Idle        bool   // no call has needed the node yet, so the Client has not tried to connect
	Connected   bool
	Sessions    uint64 // gRPC sessions opened so far
	Connections uint64 // connections for READs established so far
}

// TotalGets returns the total number of completed gets.
func (s Stats) TotalGets() uint64 {
	var n uint64
	for _, g := range s.Gets {
		n += g.Count
	}
	return n
}

// TotalReads returns the total number of READs posted.
func (s Stats) TotalReads() uint64 { return s.ObjectReads + s.BucketReads + s.RecordReads }

// Sub returns the difference between s and an earlier snapshot from the same Client. Peers is taken
// from s unchanged.
func (s Stats) Sub(earlier Stats) Stats {
	before := make(map[GetCount]uint64, len(earlier.Gets))
	for _, g := range earlier.Gets {
		before[GetCount{Consistency: g.Consistency, Transport: g.Transport}] = g.Count
	}
	d := s
	d.Gets = nil
	for _, g := range s.Gets {
		if n := g.Count - before[GetCount{Consistency: g.Consistency, Transport: g.Transport}]; n > 0 {
			d.Gets = append(d.Gets, GetCount{Consistency: g.Consistency, Transport: g.Transport, Count: n})
		}
	}
	d.Hits -= earlier.Hits
	d.Misses -= earlier.Misses
	d.ObjectReads -= earlier.ObjectReads
	d.BucketReads -= earlier.BucketReads
	d.RecordReads -= earlier.RecordReads
	d.Queries -= earlier.Queries
	d.Confirmations -= earlier.Confirmations
	d.Confirmed -= earlier.Confirmed
	d.LocationHits -= earlier.LocationHits
	d.LocationMisses -= earlier.LocationMisses
	d.Chunks.Resident -= earlier.Chunks.Resident
	d.Chunks.Memory -= earlier.Chunks.Memory
	d.Chunks.Disk -= earlier.Chunks.Disk
	d.Chunks.Peer -= earlier.Chunks.Peer
	d.Chunks.Origin -= earlier.Chunks.Origin
	d.ChunkBytes -= earlier.ChunkBytes
	d.ChunkRPCBytes -= earlier.ChunkRPCBytes
	d.StagingFailures -= earlier.StagingFailures
	d.Hedges -= earlier.Hedges
	d.Writes -= earlier.Writes
	d.WriteRetries -= earlier.WriteRetries
	d.AmbiguousAttempts -= earlier.AmbiguousAttempts
	d.UnknownOutcomes -= earlier.UnknownOutcomes
	d.TopologyUpdates -= earlier.TopologyUpdates
	d.TransportFallbacks = nil
	for _, f := range s.TransportFallbacks {
		for _, o := range earlier.TransportFallbacks {
			if o.Transport == f.Transport && o.Reason == f.Reason {
				f.Count -= o.Count
			}
		}
		if f.Count > 0 {
			d.TransportFallbacks = append(d.TransportFallbacks, f)
		}
	}
	d.Bytes = subCounts(s.Bytes, earlier.Bytes)
	d.Retries = subCounts(s.Retries, earlier.Retries)
	d.Fallbacks = subCounts(s.Fallbacks, earlier.Fallbacks)
	return d
}

func subCounts(a, b map[string]uint64) map[string]uint64 {
	d := make(map[string]uint64, len(a))
	for k, n := range a {
		n -= b[k]
		if n > 0 {
			d[k] = n
		}
	}
	return d
}
