package session

// Local returns the connected nodes on this host: those whose memory it shares or, if there are none,
// those that run on its kernel, as a node in another pod does.
func (m *Members) Local() []*Node {
	var sharing, neighbors []*Node
	for _, n := range m.All() {
		s := n.Live()
		switch {
		case s == nil:
		case s.c.transports.names[s.Via] == shmName:
			sharing = append(sharing, n)
		case sameHost(s.c.cfg.HostID, s.stream.opened.GetHostId()):
			neighbors = append(neighbors, n)
		}
	}
	if len(sharing) > 0 {
		return sharing
	}
	return neighbors
}
