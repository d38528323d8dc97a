package session

const (
	// MaxTransports limits the number of transports, including gRPC.
	MaxTransports = 8
	// ViaGRPC is the index of gRPC in Transports.Names.
	ViaGRPC = 0
)

// Stats holds a Cluster's counters. Package kvd documents the fields of these types.
type Stats struct {
	Bytes              map[string]uint64
	TransportFallbacks []TransportFallback
	TopologyUpdates    uint64
	Peers              []PeerStats
}

// TransportFallback counts how often a transport could not be used for a given reason.
type TransportFallback struct {
	Transport string
	Reason    string
	Count     uint64
}

// PeerStats describes the connection to one node.
type PeerStats struct {
	NodeID      uint64
	Address     string
	Transport   string
	Reason      string
	Idle        bool
	Connected   bool
	Sessions    uint64
	Connections uint64
}

// Stats returns a snapshot of the counters.
func (c *Cluster) Stats() Stats {
	s := Stats{Bytes: map[string]uint64{}, TopologyUpdates: c.connector.topologyUpdates.Load()}
	for i, name := range c.Transports.names {
		if n := c.Transports.bytes[i].Load(); n > 0 {
			s.Bytes[name] = n
		}
		for r := range pathReasonCount {
			if n := c.Transports.fallbacks[i][r].Load(); n > 0 {
				fallback := TransportFallback{Transport: name, Reason: r.String(), Count: n}
				s.TransportFallbacks = append(s.TransportFallbacks, fallback)
			}
		}
	}
	for _, n := range c.Members.All() {
		s.Peers = append(s.Peers, n.Stats())
	}
	return s
}

// Stats describes the connection to the node.
func (n *Node) Stats() PeerStats {
	n.mu.Lock()
	defer n.mu.Unlock()
	p := PeerStats{
		NodeID: n.ID, Address: n.mu.addr,
		Sessions: n.mu.sessions, Connections: n.mu.connections, Connected: n.sess.Load() != nil,
	}
	switch s := n.mu.last; {
	case s != nil:
		p.Transport = n.c.transports.names[s.Via]
		p.Reason = s.reason()
	case n.Idle():
		p.Idle = true
		p.Reason = "not needed yet"
	case n.mu.err != nil:
		p.Transport = n.c.transports.names[ViaGRPC]
		p.Reason = n.mu.err.Error()
	}
	return p
}
