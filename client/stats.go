package client

// Stats holds a Client's counters since Dial. Package clientprom exports them in more detail.
type Stats struct {
	Gets            uint64 // completed gets, including those that returned ErrNotFound
	Writes          uint64 // acknowledged writes
	WriteRetries    uint64 // repeated attempts of writes
	UnknownOutcomes uint64 // writes that returned ErrOutcomeUnknown

	// In a namespace that evicts, Hits counts the gets that returned a value, and Misses counts the
	// gets that found no value. Each key or range of a batch is one get. Each Open is also one get:
	// it counts as a miss if a read fails with ErrChanged, and otherwise as a hit when the Reader
	// is closed. A get that fails for another reason is neither a hit nor a miss.
	Hits, Misses uint64

	// Bytes counts the bytes of values that were read, by the transport that carried them.
	Bytes map[string]uint64
	// Chunks counts the reads of large values and of an origin's objects, in chunks of up to about
	// 1 MiB. The map's key says where the chunk was found: in the "memory" or on the "disk" of the
	// node that was asked, on another node ("peer"), or in the "origin".
	Chunks map[string]uint64
	// Transports maps each node's address to the transport by which the Client currently reads from
	// that node. Nodes that no call has needed yet are missing. Some reads use gRPC whatever the
	// transport is, so see Bytes for how the data was actually transferred.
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
