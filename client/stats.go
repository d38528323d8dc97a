package client

// Stats holds a Client's counters since Dial. Package clientprom exports them in more detail.
type Stats struct {
	Gets            uint64 // completed gets, including those that returned ErrNotFound
	Writes          uint64 // acknowledged writes
	WriteRetries    uint64 // repeated attempts of writes
	UnknownOutcomes uint64 // writes that returned ErrOutcomeUnknown

	// Hits and Misses count the gets that returned a value and those that found none, if the namespace evicts.
	// Each key or range of a batch is one get. So is Open, which counts as a miss if a read fails with ErrChanged,
	// and as a hit when the Reader is closed. A get that fails for another reason counts as neither.
	Hits, Misses uint64

	// Bytes counts the bytes of values that were read, by the transport that carried them.
	Bytes map[string]uint64
	// Chunks counts the reads of large values and of an origin's objects, in chunks of up to about 1 MiB, by
	// where they were found: "memory" or "disk" of the node that was asked, "peer" or "origin".
	Chunks map[string]uint64
	// Transports has the transport by which each node is read now, by the node's address. It lacks the nodes that
	// no call has needed yet. Some reads take gRPC whatever the transport is; see Bytes.
	Transports map[string]string
}

// Stats returns a snapshot of the Client's counters.
func (c *Client) Stats() Stats {
	s := c.core.Stats()
	transports := map[string]string{}
	for _, peer := range s.Peers {
		if peer.Transport != "" {
			transports[peer.Address] = peer.Transport
		}
	}
	return Stats{
		Gets:            s.TotalGets(),
		Hits:            s.Hits,
		Misses:          s.Misses,
		Writes:          s.Writes,
		WriteRetries:    s.WriteRetries,
		UnknownOutcomes: s.UnknownOutcomes,
		Bytes:           s.Bytes,
		Transports:      transports,
		Chunks: map[string]uint64{
			"memory": s.Chunks.Resident + s.Chunks.Memory,
			"disk":   s.Chunks.Disk,
			"peer":   s.Chunks.Peer,
			"origin": s.Chunks.Origin,
		},
	}
}
