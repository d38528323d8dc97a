package sim

import (
	"time"

	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/raft"
)

// maxDisconnectDelay bounds how long a client with mapped memory takes to notice that a node died.
const maxDisconnectDelay = 200 * time.Millisecond

// hiddenRestart restarts all nodes and overwrites a value while one client receives no messages.
// That client's mappings all belong to dead processes, so they are stale but mutually consistent.
func (s *sim) hiddenRestart() {
	a, ok := pick(s, s.idle())
	key := s.keys[s.rnd.IntN(len(s.keys))]
	shard := raft.GroupID(s.shardOf(key))
	if !ok {
		return
	}
	s.call(a, &history.Op{Kind: history.Get, Key: key}) // caches the route
	if !s.finish(a) {
		return
	}
	s.recordFault("hidden restart", "client %d reads %s", a.id, key)
	s.healNetwork()
	s.blockedClient, s.scripted = a, true
	defer func() { s.blockedClient, s.scripted = nil, false }()
	for _, n := range s.nodes {
		if n.boot != nil {
			n.crash(false)
		}
	}
	s.settle()
	for _, n := range s.nodes {
		n.start()
		s.settle()
	}
	var l *node
	for range 300 {
		if l = s.leader(shard, nil); l != nil && l.serves(shard) || len(s.res.Violations) > 0 {
			break
		}
		s.advance(time.Duration(1 + s.rnd.IntN(500_000)))
		s.settle()
		s.ticks()
		s.drain()
	}
	if l == nil || a.busy != nil || !s.write(l, key, 64) {
		return
	}
	s.count("hidden overwrite")
	s.call(a, &history.Op{Kind: history.Get, Key: key})
	s.finish(a)
}
