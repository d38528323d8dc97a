package placement

import (
	"cmp"
	"fmt"
	"slices"
)

// epsilon is the smallest significant difference in balancing cost. It is larger than rounding
// errors and smaller than the cost of a replica.
const epsilon = 1e-9

// outgoing picks the replica of sh to remove. If a voter is on a dead node, it returns that node's
// ID as deadID. Otherwise it returns the index of a draining node as remove, preferring followers,
// or -1 if there is none. A node that is giving up only its leadership (LeadersOnly) is picked as a
// last resort, and only if the argument "enough" says that the shard has more voters than it needs.
func (s *state) outgoing(sh *shard, enough bool) (remove int, deadID uint64) {
	if len(sh.dead) > 0 {
		return -1, sh.dead[0]
	}
	from := sh.draining
	if len(from) == 0 && enough {
		from = sh.leadersOnly
	}
	for _, n := range from {
		if n != sh.leader {
			return n, 0
		}
	}
	if len(from) > 0 {
		return from[0], 0
	}
	return -1, 0
}

// repair gives new replicas to shards whose voters are missing, dead or draining.
func (s *state) repair() {
	var lost, empty, full, blocked []*shard
	var todo []*shard
	for i := range s.shards {
		sh := &s.shards[i]
		switch {
		case sh.taken:
		case len(sh.Voters) == 0:
			sh.taken = true
			empty = append(empty, sh)
		case !sh.quorum():
			sh.taken, sh.leader = true, -1
			lost = append(lost, sh)
		case len(sh.active)+len(sh.leadersOnly) < s.replication:
			todo = append(todo, sh)
		}
	}
	// Start with the shards that can tolerate the fewest further failures.
	spare := func(sh *shard) int { return sh.liveVoters() - (len(sh.Voters)/2 + 1) }
	slices.SortStableFunc(todo, func(a, b *shard) int { return spare(a) - spare(b) })
	for _, sh := range todo {
		add, candidates, noSpace := s.destination(sh)
		switch {
		case candidates == 0 && noSpace > 0:
			full = append(full, sh)
		case candidates == 0:
			blocked = append(blocked, sh)
		case add < 0 || !s.mayMove():
			// The limits on concurrent moves leave no room for this repair. Exclude the shard from
			// other moves and leave it to a later plan.
			sh.taken = true
		default:
			s.replace(sh, add)
		}
	}
	s.shardProblem(empty, "%s no replicas; restore from a backup")
	s.shardProblem(lost, "%s lost quorum because too many voters are on dead nodes; restart those nodes")
	s.shardProblem(full,
		"%s no destination for a new replica: no eligible node has enough free space; add a node or disk space")
	s.shardProblem(blocked, "%s no destination for a new replica: every active node already has one; add a node")
}

// replace plans a new replica in place of a dead, draining or missing one. The add argument is the
// index of the destination node.
func (s *state) replace(sh *shard, add int) {
	remove, deadID := s.outgoing(sh, false)
	if len(sh.Voters) < s.replication && deadID == 0 {
		// The shard has too few voters, so add the new replica without removing one, even if an
		// existing replica is on a node that is being drained.
		remove = -1
	}
	switch {
	case remove >= 0 && s.busy(remove): // the source node is at its move limit; wait for a later plan
		sh.taken = true
	case deadID != 0:
		s.move(Repair, sh, add, -1, deadID, "node %d is dead: recreating its replica on %s", deadID, s.name(add))
	case remove >= 0:
		s.move(Drain, sh, add, remove, 0, "node %d is draining: moving its replica to %s", s.nodes[remove].ID, s.name(add))
	default:
		s.move(Repair, sh, add, -1, 0, "shard has %d of %d voters: adding one on %s",
			len(sh.Voters), s.replication, s.name(add))
	}
}

// destination picks the node for a new replica that gives the best spread over failure domains,
// breaking ties by lowest cost. It returns -1 if all nodes with the best spread are at their move
// limit. It also counts the eligible nodes and those rejected for lack of space.
func (s *state) destination(sh *shard) (add, candidates, noSpace int) {
	add = -1
	var best spread
	var bestCost float64
	kept := sh.kept()
	for _, n := range s.actives {
		if slices.Contains(sh.active, n) {
			continue
		}
		if !s.fits(n, sh) {
			noSpace++
			continue
		}
		candidates++
		after := s.spreadOf(kept, -1, n)
		c := s.costOf(n, sh, +1)
		switch d := after.compare(best); {
		case candidates == 1 || d > 0:
			best, add = after, -1
			fallthrough
		case d == 0 && (add < 0 || c < bestCost-epsilon):
			if !s.busy(n) {
				add, bestCost = n, c
			}
		}
	}
	return add, candidates, noSpace
}

// surplus removes excess voters: dead ones first, then draining ones, then the least useful.
func (s *state) surplus() {
	for i := range s.shards {
		sh := &s.shards[i]
		if sh.taken || len(sh.Voters) <= s.replication || !s.mayMove() {
			continue
		}
		remove, deadID := s.outgoing(sh, true)
		switch {
		case deadID != 0:
			s.move(Surplus, sh, -1, -1, deadID, "shard has %d voters but needs %d, and node %d is dead",
				len(sh.Voters), s.replication, deadID)
		case len(sh.active)+len(sh.leadersOnly) < s.replication:
			// Without its voters on draining nodes, the shard would have too few. Remove none of
			// them until they have been replaced.
		case remove >= 0:
			if !s.busy(remove) {
				s.move(Surplus, sh, -1, remove, 0, "shard has %d voters but needs %d, and node %d is draining",
					len(sh.Voters), s.replication, s.nodes[remove].ID)
			}
		default:
			s.dropWorst(sh)
		}
	}
}

func (s *state) dropWorst(sh *shard) {
	drop := -1
	var best spread
	var bestCost float64
	for _, a := range sh.active {
		after := s.spreadOf(sh.active, a, -1)
		c := s.costOf(a, sh, -1)
		if d := after.compare(best); drop < 0 || d > 0 || (d == 0 && c < bestCost-epsilon) {
			drop = a
			best = after
			bestCost = c
		}
	}
	if !s.busy(drop) {
		s.move(Surplus, sh, -1, drop, 0, "shard has %d voters but needs %d: removing the one on %s",
			len(sh.Voters), s.replication, s.name(drop))
	}
}

// shardProblem reports one problem for all the given shards. The %s in format receives a phrase
// such as "shards 1, 2 have".
func (s *state) shardProblem(shards []*shard, format string) {
	if len(shards) == 0 {
		return
	}
	slices.SortFunc(shards, func(a, b *shard) int { return cmp.Compare(a.ID, b.ID) })
	const most = 5
	subject := "shard"
	if len(shards) > 1 {
		subject = "shards"
	}
	for i, sh := range shards {
		switch {
		case i == most:
			subject += fmt.Sprintf(" and %d more", len(shards)-most)
		case i > most:
		case i > 0:
			subject += fmt.Sprintf(", %d", sh.ID)
		default:
			subject += fmt.Sprintf(" %d", sh.ID)
		}
	}
	verb := " has"
	if len(shards) > 1 {
		verb = " have"
	}
	s.problems = append(s.problems, fmt.Sprintf(format, subject+verb))
}
