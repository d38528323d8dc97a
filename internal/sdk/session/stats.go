package session

import "github.com/kvd-io/kvd/internal/api/kvd"

const (
	// MaxTransports limits the number of transports, including gRPC.
	MaxTransports = 8
	// ViaGRPC is the index of gRPC in Transports.Names.
	ViaGRPC = 0
)

// Stats returns the counters of the connections. The other layers add theirs.
func (c *Cluster) Stats() kvd.Stats {
	s := kvd.Stats{Bytes: map[string]uint64{}, TopologyUpdates: c.connector.topologyUpdates.Load()}
	s.Hits = c.gets.hits.Load()
	s.Misses = c.gets.misses.Load()
	for i, name := range c.Transports.names {
		if n := c.Transports.bytes[i].Load(); n > 0 {
			s.Bytes[name] = n
		}
		for r := range pathReasonCount {
			if n := c.Transports.fallbacks[i][r].Load(); n > 0 {
				fallback := kvd.TransportFallback{Transport: name, Reason: r.String(), Count: n}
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
func (n *Node) Stats() kvd.PeerStats {
	n.mu.Lock()
	defer n.mu.Unlock()
	p := kvd.PeerStats{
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
