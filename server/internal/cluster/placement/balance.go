package placement

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/dustin/go-humanize"
)

// healthy reports whether sh has exactly the target number of voters, all on active nodes, and may
// still be moved in this plan. Only such shards are moved to spread replicas over failure domains
// or to balance load.
func (s *state) healthy(sh *shard) bool {
	return !sh.taken && len(sh.active) == s.replication && len(sh.Voters) == s.replication
}

// swap is a candidate move of one replica between two nodes.
type swap struct {
	shard    *shard
	from, to int
	cost     float64 // change in the cluster's total cost, a measure of uneven load
}

// better reports whether swap a costs less than swap b. Ties favor moving a follower.
func (a swap) better(b swap) bool {
	if a.cost < b.cost-epsilon || a.cost > b.cost+epsilon {
		return a.cost < b.cost
	}
	return a.from != a.shard.leader && b.from == b.shard.leader
}

// improveSpread moves replicas to improve their spread over failure domains.
func (s *state) improveSpread() {
	for i := range s.shards {
		sh := &s.shards[i]
		if !s.healthy(sh) {
			continue
		}
		now := s.spreadOf(sh.active, -1, -1)
		if now.zones == len(sh.active) { // every replica is already in its own zone
			continue
		}
		best := now
		choice := swap{}
		found := false
		for _, a := range sh.active {
			for _, b := range s.actives {
				if slices.Contains(sh.active, b) || !s.fits(b, sh) {
					continue
				}
				after := s.spreadOf(sh.active, a, b)
				d := after.compare(best)
				if d < 0 || after.compare(now) <= 0 {
					continue
				}
				c := swap{sh, a, b, s.costOf(a, sh, -1) + s.costOf(b, sh, +1)}
				if d > 0 {
					best, found = after, false
				}
				if !s.busy(a) && !s.busy(b) && (!found || c.better(choice)) {
					choice, found = c, true
				}
			}
		}
		switch {
		case found && s.mayMove():
			s.move(Spread, sh, choice.to, choice.from, 0, "%s replaces %s: %s",
				s.name(choice.to), s.name(choice.from), best.since(now))
		case best != now:
			// A move would spread the shard over more failure domains, but the limits on concurrent
			// moves leave no room for it. Exclude the shard from load balancing, so that a later
			// plan can make that move.
			sh.taken = true
		}
	}
}

// since describes how this distribution over failure domains improves on the earlier one given as
// the argument. The text is used in Move.Reason.
func (a spread) since(was spread) string {
	for _, d := range [...]struct {
		now, was int
		name     string
	}{{a.zones, was.zones, "zone"}, {a.racks, was.racks, "rack"}, {a.hosts, was.hosts, "host"}} {
		if d.now != d.was {
			return fmt.Sprintf("replicas will span %s instead of %d", count(d.now, d.name), d.was)
		}
	}
	return "replicas will be spread more evenly across failure domains"
}

// count formats n with a singular or plural noun.
func count(n int, thing string) string {
	if n == 1 {
		return "1 " + thing
	}
	return fmt.Sprintf("%d %ss", n, thing)
}

// byteImbalance returns how many more bytes node a holds than node b. It also reports whether the
// difference exceeds both ToleranceBytes and the given fraction of their mean.
func byteImbalance(a, b *node, fraction float64) (more float64, far bool) {
	n, m := a.bytes, b.bytes
	return n - m, n-m > max(fraction*(n+m)/2, ToleranceBytes)
}

// balance greedily moves replicas to less loaded nodes until no move lowers the cost, which
// measures how uneven the load is. When no single move helps, it tries exchanging two replicas.
func (s *state) balance() {
	for s.mayMove() {
		if best := s.bestMove(); best.shard != nil {
			s.move(Balance, best.shard, best.to, best.from, 0, "%s is less loaded than %s",
				s.describeLoad(best.to), s.describeLoad(best.from))
		} else if !s.exchange() {
			return
		}
	}
}

// bestMove returns the allowed move that most reduces the cluster's balancing cost, or the zero
// value if there is none.
func (s *state) bestMove() (best swap) {
	for i := range s.shards {
		sh := &s.shards[i]
		if !s.healthy(sh) {
			continue
		}
		for _, a := range sh.active {
			if s.busy(a) {
				continue
			}
			out := s.costOf(a, sh, -1)
			for _, b := range s.actives {
				c := (swap{sh, a, b, out + s.costOf(b, sh, +1)})
				if c.cost < -epsilon && (best.shard == nil || c.better(best)) && s.allowed(c) {
					best = c
				}
			}
		}
	}
	return best
}

// exchange swaps a large replica on one node with a small one on another, since nodes with equal
// replica counts can still differ in bytes. A swap costs two moves, so it is planned only if the
// imbalance exceeds three times Tolerance and the swap at least halves it. The plan's Limits must
// allow both moves, because one alone can worsen the balance.
func (s *state) exchange() bool {
	l := s.limits
	if l.Moves > 0 && len(s.moves)+2 > l.Moves {
		return false
	}
	var there, back swap
	for _, a := range s.actives {
		for _, b := range s.actives {
			na, nb := &s.nodes[a], &s.nodes[b]
			more, far := byteImbalance(na, nb, 3*Tolerance)
			if !far || (l.MovesPerNode > 0 && max(na.moves, nb.moves)+2 > l.MovesPerNode) {
				continue
			}
			small := s.movable(b, a)
			for _, x := range s.movable(a, b) {
				for _, y := range small {
					if y.size >= x.size {
						// Swapping x for y takes bytes off node a only if y is smaller. The
						// candidates are sorted by increasing size, so no later one is.
						break
					}
					d := x.size - y.size
					cost := s.cost(na, 0, -d) - s.cost(na, 0, 0) + s.cost(nb, 0, d) - s.cost(nb, 0, 0)
					left := math.Abs(more - 2*d)
					if cost < min(there.cost, 0)-epsilon && left <= more/2 && nb.hasSpace(x.size) && na.hasSpace(y.size) {
						there, back = swap{x, a, b, cost}, swap{y, b, a, 0}
					}
				}
			}
		}
	}
	if there.shard == nil {
		return false
	}
	fuller := s.describeLoad(there.from)
	emptier := s.describeLoad(there.to)
	for _, c := range []swap{there, back} {
		s.move(Balance, c.shard, c.to, c.from, 0, "exchanging shards %d and %d because %s holds less data than %s",
			there.shard.ID, back.shard.ID, emptier, fuller)
	}
	return true
}

// movable returns the shards that may move from node a to node b, smallest first.
func (s *state) movable(a, b int) (out []*shard) {
	for i := range s.shards {
		sh := &s.shards[i]
		if s.healthy(sh) && slices.Contains(sh.active, a) && !slices.Contains(sh.active, b) && s.keepsSpread(sh, a, b) {
			out = append(out, sh)
		}
	}
	slices.SortStableFunc(out, func(x, y *shard) int { return cmp.Compare(x.size, y.size) })
	return out
}

func (s *state) keepsSpread(sh *shard, from, to int) bool {
	return s.spreadOf(sh.active, from, to).compare(s.spreadOf(sh.active, -1, -1)) >= 0
}

// allowed reports whether the move c may be planned to balance load. The destination must have
// space, no replica of the shard, and room under Limits.MovesPerNode. The source must exceed it in
// replicas or bytes by more than Tolerance. The move must not worsen the shard's spread over
// failure domains.
func (s *state) allowed(c swap) bool {
	a, b := &s.nodes[c.from], &s.nodes[c.to]
	_, far := byteImbalance(a, b, Tolerance)
	return !s.busy(c.to) && !slices.Contains(c.shard.active, c.to) && s.fits(c.to, c.shard) &&
		(tooMany(a, b) || far) &&
		s.keepsSpread(c.shard, c.from, c.to)
}

// tooMany reports whether node a has more replicas than node b, by more than Tolerance, and moving
// one replica from a to b would make the counts more even. Without the second condition, a node
// with 3 replicas could give one to a node with 2, merely to even out a negligible difference in
// bytes.
func tooMany(a, b *node) bool {
	more := a.replicas - b.replicas
	mean := float64(a.replicas+b.replicas) / 2
	return float64(more) > Tolerance*mean && more > 1
}

// describeLoad formats a node's load for Move.Reason.
func (s *state) describeLoad(n int) string {
	nd := &s.nodes[n]
	size := humanize.IBytes(uint64(max(nd.bytes, 0)))
	return fmt.Sprintf("node %d (%s, %s)", nd.ID, count(nd.replicas, "replica"), size)
}
