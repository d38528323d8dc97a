package sim

import (
	"slices"
	"time"

	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/raft"
)

// wander moves a shard's replicas about while one of its voters is away, so that the shard
// comes to nodes which it has left: with an empty replica, under the id of one that
// acknowledged what the voter that is away never heard of. That one comes back, mostly when
// such a replica has no state yet, and then perhaps hears it alone.
func (s *sim) wander(n *node) {
	shard := s.ledBy(n)
	conf, keys := n.boot.core.Configuration(uint32(shard)), s.keysOf(shard)
	if len(conf.GetVoters()) != 3 || len(conf.GetVotersOutgoing())+len(conf.GetLearners()) > 0 || len(keys) == 0 {
		return
	}
	live := s.live()
	away, ok := pick(s, slices.DeleteFunc(slices.Clone(live), func(o *node) bool { return o == n || !slices.Contains(conf.GetVoters(), uint64(o.id)) }))
	if !ok || len(live) < len(s.nodes) {
		return // without another one nothing would move
	}
	s.fell("wander", "shard %d, without node %d", shard, away.id)
	s.mend()
	s.goAway(away)
	key := keys[s.rnd.IntN(len(keys))]
	for range 2 + s.rnd.IntN(2) {
		wish := s.placeWithout(shard, away)
		if wish == nil {
			break
		}
		s.wish(uint32(shard), wish)
		anew := s.follow(shard, away, conf.GetVoters())
		if anew != nil {
			s.meet(shard, away, anew, key)
			break
		}
		if l := s.leads(shard, away); l != nil {
			s.write(l, key, 64)
		}
	}
	s.comesBack(away, nil)
	for a := range s.idleInTurn() {
		s.call(a, &history.Op{Kind: history.Get, Key: key})
		s.finish(a)
	}
}

// goAway has a node hear nobody: it is cut off, stopped, or down.
func (s *sim) goAway(n *node) {
	switch s.rnd.IntN(4) {
	case 0:
		s.deafen(n)
	case 1:
		s.isolate(n)
	case 2:
		s.fell("stop", "node %d", n.id)
		s.freeze(n, true)
	default:
		keep := s.chance(2)
		s.fell("crash", "node %d, all that was written survives: %v", n.id, keep)
		n.crash(keep)
	}
	s.settle()
}

// comesBack lets a node that was away run and hear the others, or one of them alone, which
// hears no other either; nil: all of them.
func (s *sim) comesBack(n, alone *node) {
	s.mend()
	if n.frozen {
		s.fell("go on", "node %d", n.id)
		s.freeze(n, false)
	}
	if n.boot == nil {
		s.fell("restart", "node %d", n.id)
		n.start()
	}
	mute := s.chance(2)
	for _, o := range s.nodes {
		if alone == nil || o == n || o == alone {
			continue
		}
		for _, of := range []*node{n, alone} {
			s.cut(o.id, of.id)
			if mute {
				s.cut(of.id, o.id)
			}
		}
	}
	s.settle()
}

// placeWithout gives three nodes that are not those which the shard has; the one that is away
// is of them only if it votes, since it could not learn. nil: there are no others, or nobody
// leads.
func (s *sim) placeWithout(shard raft.GroupID, away *node) []uint64 {
	l := s.leads(shard, away)
	if l == nil {
		return nil
	}
	voters := slices.Sorted(slices.Values(l.boot.core.Configuration(uint32(shard)).GetVoters()))
	for range 8 {
		nodes := s.place()
		same := slices.Equal(voters, slices.Sorted(slices.Values(nodes)))
		if !same && (slices.Contains(voters, uint64(away.id)) || !slices.Contains(nodes, uint64(away.id))) {
			return nodes
		}
	}
	return nil
}

// follow takes the steps of a move until it is over. It returns a node at which an empty
// replica was made, if that is a voter to the one that is away; nil: there was none.
func (s *sim) follow(shard raft.GroupID, away *node, voters []uint64) *node {
	for range 300 {
		if s.placed(uint32(shard)) || len(s.res.Breach) > 0 {
			break
		}
		if l := s.leads(shard, away); l != nil {
			l.move(uint32(shard))
		}
		switch s.rnd.IntN(20) {
		case 0:
			s.report(uint32(shard))
		case 1: // a replica that was left goes by itself
			if o, ok := pick(s, s.live()); ok {
				o.move(uint32(shard))
			}
		case 2: // group 0 may not have been there when it was told
			s.wish(uint32(shard), s.wishes[uint32(shard)])
		}
		s.settle()
		for _, o := range s.live() {
			if o != away && slices.Contains(voters, uint64(o.id)) && o.isEmpty(shard) {
				s.count("made anew")
				return o
			}
		}
		s.pass(time.Duration(1 + s.rnd.IntN(400_000)))
		s.settle()
		s.ticks()
		s.drain()
	}
	return nil
}

// isEmpty tells whether the node has a replica of the shard that was just made.
func (n *node) isEmpty(shard raft.GroupID) bool {
	g := n.boot.core.Host().Group(shard)
	return g != nil && g.Status().LastIndex == 0
}

// meet has the one that was away come back where a replica was made anew, mostly to hear no
// other, and for long enough that it could be elected.
func (s *sim) meet(shard raft.GroupID, away, anew *node, key string) {
	s.note("node %d comes back, and at node %d is an empty replica", away.id, anew.id)
	alone := anew
	if s.chance(4) {
		alone = nil
	}
	s.comesBack(away, alone)
	s.count("met an empty replica")
	for range 200 {
		if away.boot == nil || away.serves(shard) || len(s.res.Breach) > 0 {
			break
		}
		s.pass(time.Duration(1 + s.rnd.IntN(1_000_000)))
		s.settle()
		s.ticks()
		s.drain()
	}
	if away.boot != nil && away.serves(shard) {
		s.write(away, key, 64)
	}
}
