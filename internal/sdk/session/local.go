package session

import (
	"context"
	"slices"
)

// Local returns the reachable nodes on this host: those whose memory it shares or, if there are none,
// those that run on its kernel, as a node in another pod does. It connects to them if necessary.
func (m *Members) Local(ctx context.Context) []*Node {
	var untried []*Node
	for _, n := range m.All() {
		if n.untried() && sameHost(n.c.cfg.HostID, n.Member().GetHostId()) {
			untried = append(untried, n)
		}
	}
	connect(ctx, untried)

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

// OverSocket reports whether a node that is not one of the local ones is read over the TCP transport or
// gRPC. If all remote nodes in use are, an idle one is taken to be so too. A client that reads through
// its host's node then need not connect to the owners.
func (m *Members) OverSocket(ctx context.Context, n *Node, local []*Node) bool {
	if n.untried() {
		remote := slices.DeleteFunc(m.Sessions(), func(s *Session) bool { return slices.Contains(local, s.Node()) })
		if len(remote) > 0 {
			return !slices.ContainsFunc(remote, (*Session).bypassesSockets)
		}
		n.AwaitFirstAttempt(ctx)
	}
	s := n.Live()
	return s != nil && !s.bypassesSockets()
}

func (s *Session) bypassesSockets() bool {
	name := s.c.transports.names[s.Via]
	return name != tcpName && name != TransportGRPC
}
