package sim

import (
	"slices"
	"time"

	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/raft"
)

// recreateReplica moves a shard repeatedly while one voter is unavailable, until the shard returns
// to a node that it had left. The new, empty replica there has the ID of one that acknowledged
// entries that the absent voter lacks. That voter then rejoins, and must not be elected with the
// empty replica's vote.
func (s *sim) recreateReplica(n *node) {
	shard := s.ledBy(n)
	conf, keys := n.boot.core.Configuration(uint32(shard)), s.keysOf(shard)
	if len(conf.GetVoters()) != 3 || len(conf.GetVotersOutgoing())+len(conf.GetLearners()) > 0 || len(keys) == 0 {
		return
	}
	live := s.live()
	away, ok := pick(s, slices.DeleteFunc(slices.Clone(live), func(o *node) bool { return o == n || !slices.Contains(conf.GetVoters(), uint64(o.id)) }))
	if !ok || len(live) < len(s.nodes) {
		return // moves need all other nodes to be running
	}
	s.recordFault("repeated moves", "shard %d, without node %d", shard, away.id)
	s.healNetwork()
	s.makeUnavailable(away)
	key := keys[s.rnd.IntN(len(keys))]
	for range 2 + s.rnd.IntN(2) {
		desired := s.placeWithout(shard, away)
		if desired == nil {
			break
		}
		s.setDesired(uint32(shard), desired)
		recreated := s.driveMove(shard, away, conf.GetVoters())
		if recreated != nil {
			s.rejoinWithEmpty(shard, away, recreated, key)
			break
		}
		if l := s.leader(shard, away); l != nil {
			s.write(l, key, 64)
		}
	}
	s.rejoin(away, nil)
	for a := range s.idleInTurn() {
		s.call(a, &history.Op{Kind: history.Get, Key: key})
		s.finish(a)
	}
}

// makeUnavailable partitions, pauses or crashes n.
func (s *sim) makeUnavailable(n *node) {
	switch s.rnd.IntN(4) {
	case 0:
		s.cutInbound(n)
	case 1:
		s.isolate(n)
	case 2:
		s.recordFault("pause", "node %d", n.id)
		s.freeze(n, true)
	default:
		keep := s.chance(2)
		s.recordFault("crash", "node %d, keep unsynced data: %v", n.id, keep)
		n.crash(keep)
	}
	s.settle()
}

// rejoin undoes makeUnavailable. If alone is not nil, n and alone receive messages only from each
// other.
func (s *sim) rejoin(n, alone *node) {
	s.healNetwork()
	if n.frozen {
		s.recordFault("resume", "node %d", n.id)
		s.freeze(n, false)
	}
	if n.boot == nil {
		s.recordFault("restart", "node %d", n.id)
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

// placeWithout returns a new replica set for shard, or nil if it finds none or there is no leader.
// It does not add the unavailable node, which could not catch up as a learner.
func (s *sim) placeWithout(shard raft.GroupID, away *node) []uint64 {
	l := s.leader(shard, away)
	if l == nil {
		return nil
	}
	voters := slices.Sorted(slices.Values(l.boot.core.Configuration(uint32(shard)).GetVoters()))
	for range 8 {
		nodes := s.randomPlacement()
		same := slices.Equal(voters, slices.Sorted(slices.Values(nodes)))
		if !same && (slices.Contains(voters, uint64(away.id)) || !slices.Contains(nodes, uint64(away.id))) {
			return nodes
		}
	}
	return nil
}

// driveMove steps a replica move until it completes or one of the original voters gets an empty
// replica. It returns that node, or nil.
func (s *sim) driveMove(shard raft.GroupID, away *node, voters []uint64) *node {
	for range 300 {
		if s.placed(uint32(shard)) || len(s.res.Violations) > 0 {
			break
		}
		if l := s.leader(shard, away); l != nil {
			l.move(uint32(shard))
		}
		switch s.rnd.IntN(20) {
		case 0:
			s.report(uint32(shard))
		case 1: // let a node remove an obsolete replica
			if o, ok := pick(s, s.live()); ok {
				o.move(uint32(shard))
			}
		case 2: // the earlier proposal may have been lost
			s.setDesired(uint32(shard), s.desired[uint32(shard)])
		}
		s.settle()
		for _, o := range s.live() {
			if o != away && slices.Contains(voters, uint64(o.id)) && o.isEmpty(shard) {
				s.count("replica recreated")
				return o
			}
		}
		s.advance(time.Duration(1 + s.rnd.IntN(400_000)))
		s.settle()
		s.ticks()
		s.drain()
	}
	return nil
}

// isEmpty reports whether the node has a replica of shard with an empty log.
func (n *node) isEmpty(shard raft.GroupID) bool {
	g := n.boot.core.Host().Group(shard)
	return g != nil && g.Status().LastIndex == 0
}

// rejoinWithEmpty brings the unavailable voter back, usually connected only to the empty replica,
// and runs long enough for an election.
func (s *sim) rejoinWithEmpty(shard raft.GroupID, away, recreated *node, key string) {
	s.trace("node %d rejoins while node %d has an empty replica", away.id, recreated.id)
	alone := recreated
	if s.chance(4) {
		alone = nil
	}
	s.rejoin(away, alone)
	s.count("rejoined empty replica")
	for range 200 {
		if away.boot == nil || away.serves(shard) || len(s.res.Violations) > 0 {
			break
		}
		s.advance(time.Duration(1 + s.rnd.IntN(1_000_000)))
		s.settle()
		s.ticks()
		s.drain()
	}
	if away.boot != nil && away.serves(shard) {
		s.write(away, key, 64)
	}
}
