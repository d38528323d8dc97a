package sim

import (
	"slices"
)

// deliver delivers, drops or duplicates a random packet and reports whether it found one to handle.
func (s *sim) deliver() bool {
	// Prefer the oldest packets. Otherwise, few operations would complete before their timeout.
	var can []int
	for i, limit := 0, 1+s.rnd.IntN(8); i < len(s.net) && len(can) < limit; i++ {
		if s.deliverable(s.net[i]) {
			can = append(can, i)
		}
	}
	i, ok := pick(s, can)
	if !ok {
		return false
	}
	p := s.net[i]
	switch {
	case !p.local && s.cuts[[2]int{p.from, p.to}]:
		// A packet on a cut link is dropped or delayed until the link heals.
		if p.label != "raft" && !s.chance(20) {
			return false
		}
		s.lose(i)
		return true
	case s.faulty && p.label == "raft" && s.chance(60), s.faulty && !p.local && s.chance(200):
		s.lose(i)
		return true
	case s.faulty && p.label == "raft" && s.chance(80):
		s.net = append(s.net, p) // requeue the packet so that it is delivered twice
	}
	s.net = slices.Delete(s.net, i, i+1)
	if p.stream != nil {
		p.stream.next[1]++
	}
	s.trace("%d -> %d %s", p.from, p.to, p.label)
	p.arrive()
	return true
}

// deliverable reports whether p is next in its stream and its recipient can receive it.
func (s *sim) deliverable(p *packet) bool {
	switch {
	case s.blockedClient != nil && p.to == s.blockedClient.id, s.clientsBlocked && p.to > clientIDBase:
		return false
	case s.held != nil && s.held(p):
		return false
	case p.to == bucketHost:
		return !s.bucket.blocked
	case p.stream != nil:
		return p.seq == p.stream.next[1]
	case p.to > len(s.nodes):
		return true
	}
	return !s.node(p.to).frozen && !s.waits(p)
}

// waits reports whether p must wait for another RPC on its node. See isRead and node.move.
func (s *sim) waits(p *packet) bool {
	b := s.node(p.to).boot
	return b != nil && ((b.reading && p.read) || (p.place && b.placing.Load()))
}

func (s *sim) lose(i int) {
	p := s.net[i]
	s.net = slices.Delete(s.net, i, i+1)
	s.trace("lost: %d -> %d %s", p.from, p.to, p.label)
	s.count("message lost")
	if p.stream != nil {
		p.stream.next[1]++
	}
	if p.lose != nil {
		p.lose()
	}
}
