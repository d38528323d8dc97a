package sim

import (
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/raft"
)

// A focus is one scenario that runs repeatedly on a healthy cluster instead of the random faults.
// With a focus, most seeds reach an interleaving that random faults produce only once in hundreds
// of seeds.
type focus struct {
	tune     func(*params) // adjusts the parameters of a plain three-node run; may be nil
	scenario func(s *sim, leader *node)
	writable bool // implies Options.Writable
}

const (
	focusRounds = 12
	// writableRounds is lower, because those scenarios leave less to chance.
	writableRounds = 3
)

var focuses = map[string]focus{
	"fast election":    {scenario: (*sim).fastElection},
	"hidden election":  {scenario: func(s *sim, _ *node) { s.hiddenElection() }},
	"stale quorum":     {tune: withMoves, scenario: (*sim).staleQuorum},
	"recreate replica": {tune: withMoves, scenario: (*sim).recreateReplica},
	"expiry":           {tune: func(p *params) { p.ttl = true }, scenario: (*sim).overwriteDuringExpiry},
	"hidden restart":   {tune: func(p *params) { p.mapped = true }, scenario: func(s *sim, _ *node) { s.hiddenRestart() }},
	"eviction":         {tune: (*params).shrinkArena, scenario: func(s *sim, _ *node) { s.evictDuringRead() }},
	"isolated write":   {scenario: (*sim).isolatedWrite},
	"slow new leader":  {scenario: (*sim).slowNewLeader},
	"growth":           {scenario: (*sim).hiddenGrowth},
	"catch up":         {scenario: (*sim).hiddenCatchUp},
	"wake waiter":      {scenario: (*sim).wakeWaiter},
	"lock queue":       {scenario: (*sim).queueForLock},

	"blackout":            {scenario: (*sim).blackout, writable: true},
	"holder dies":         {scenario: (*sim).holderDies, writable: true},
	"uncommitted record":  {scenario: (*sim).uncommittedRecord, writable: true},
	"unsealed commit":     {scenario: (*sim).unsealedCommit, writable: true},
	"late open":           {scenario: (*sim).lateOpen, writable: true},
	"wrong read":          {scenario: (*sim).wrongRead, writable: true},
	"full buffers":        {scenario: (*sim).fullBuffers, writable: true},
	"sweep during repair": {tune: withSpares, scenario: (*sim).sweepDuringRepair, writable: true},
	"stale sweeper":       {scenario: (*sim).staleSweeper, writable: true},
	"partners drain":      {tune: withSpares, scenario: (*sim).partnersDrain, writable: true},
	"holders lost":        {scenario: (*sim).holdersLost, writable: true},
}

func withMoves(p *params) { p.nodes, p.moves = 4, true }

func withSpares(p *params) { p.nodes = 5 }

func (s *sim) focusRun(f focus) {
	rounds := focusRounds
	if f.writable {
		rounds = writableRounds
	}
	ready := func() bool {
		return s.finishMoves() && s.serving() && !slices.ContainsFunc(s.clients, func(a *actor) bool { return !a.idle() })
	}
	for range rounds {
		if len(s.res.Violations) > 0 || !s.tickUntil(healBound, ready) {
			return
		}
		f.scenario(s, s.leader(1, nil))
		for _, a := range s.clients {
			s.finish(a)
		}
		s.slowTime = false
		s.repair()
		s.randomSteps(300)
	}
}

// isolatedWrite sends a write to the leader n while it is partitioned, so that the entry is still
// uncommitted when n steps down, and then reads the key.
func (s *sim) isolatedWrite(n *node) {
	a, key := s.clients[0], s.keys[0]
	s.isolate(n)
	s.call(a, &history.Op{Kind: history.Put, Key: key})
	s.tickUntil(10*electionTicks, func() bool { return s.leader(1, n) != nil })
	s.healNetwork()
	if s.tickUntil(healBound, a.idle) {
		s.call(a, &history.Op{Kind: history.Get, Key: key})
	}
}

// hiddenGrowth makes the leader n replace its hash index with a larger one without notifying
// clients. The clients then read a key that only the new index contains.
func (s *sim) hiddenGrowth(n *node) {
	s.fresh++
	key := fmt.Sprintf("fresh-%d", s.fresh)
	s.readWithEachClient(key) // makes clients cache the location of the old hash index
	s.clientsBlocked, s.scripted = true, true
	defer func() { s.clientsBlocked, s.scripted = false, false }()
	s.grow(n)
	s.settle()
	s.drain()
	if s.write(n, key, 64) {
		s.readWithEachClient(key)
	}
}

// hiddenCatchUp makes a follower of the leader n install a snapshot without notifying clients.
func (s *sim) hiddenCatchUp(n *node) {
	follower, ok := pick(s, slices.DeleteFunc(s.live(), func(o *node) bool { return o == n }))
	if !ok {
		return
	}
	s.scripted = true
	s.lagFollower(follower)
	s.clientsBlocked = true
	s.catchUp(s.laggard)
	s.clientsBlocked = false
	s.scripted = false
	s.endScenario()
}

// overwriteDuringExpiry makes the leader n propose the expiry of a value after it has appended the
// entry that overwrites the value, but before it has applied that entry.
func (s *sim) overwriteDuringExpiry(n *node) {
	a := s.clients[0]
	key := s.keys[0]
	b := n.boot
	shard := raft.GroupID(s.shardOf(key))
	for i := 0; i < 4 && a.idle(); i++ {
		s.call(a, &history.Op{Kind: history.Put, Key: key})
		s.settle()
		s.runUntil(func() bool { return !n.serves(shard) })
		go b.core.Expire(b.ctx)
		s.settle()
		s.tickUntil(2, func() bool { return false }) // advance two ticks so that a short TTL expires
		if s.finish(a) {
			s.call(a, &history.Op{Kind: history.Get, Key: key})
			s.settle()
			s.finish(a)
		}
	}
}

// shrinkArena makes nearly every write cause an eviction.
func (p *params) shrinkArena() {
	p.arenaBytes = 96 << 10
	p.sizes = []int{64, 3000, 9000, 20000}
	p.keys = 12
}

// specialize replaces the randomly chosen simulation parameters with fixed ones if opt.Damage or
// opt.Focus is set.
func (p *params) specialize(opt Options) {
	if !opt.Damage && opt.Focus == "" {
		return
	}
	*p = params{
		nodes:      3,
		actors:     3,
		shards:     1,
		keys:       4,
		arenaBytes: 8 << 20,
		sizes:      []int{8, 64, 1000},
		logEntries: 1,
		quiesce:    p.quiesce,
	}
	if opt.Damage {
		p.nodes, p.actors = 4, 1
	} else if tune := focuses[opt.Focus].tune; tune != nil {
		tune(p)
	}
}
