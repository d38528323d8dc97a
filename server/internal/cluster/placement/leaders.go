package placement

import (
	"fmt"
	"slices"
	"strings"
)

// leaderCounts holds the number of shards that each node leads after the planned transfers.
type leaderCounts []int

// addCost and removeSaving return by how much the sum of the squared counts changes if node n gains
// or loses a leader.
func (l leaderCounts) addCost(n int) float64      { return float64(2*l[n] + 1) }
func (l leaderCounts) removeSaving(n int) float64 { return float64(2*l[n] - 1) }

func (s *state) leaders() {
	leads := make(leaderCounts, len(s.nodes))
	for i := range s.shards {
		if l := s.shards[i].leader; l >= 0 {
			leads[l]++
		}
	}
	s.evacuateLeaders(leads)
	for s.mayTransfer() && s.shiftLeader(leads) {
	}
}

func (s *state) mayTransfer() bool {
	return s.limits.Transfers == 0 || len(s.transfers) < s.limits.Transfers
}

// mayLead reports whether the leadership of sh may be transferred to n, one of its active voters.
func (s *state) mayLead(sh *shard, n int) bool { return n != sh.leader && !s.nodes[n].CatchingUp }

// transfer plans a leadership transfer of sh.
func (s *state) transfer(leads leaderCounts, sh *shard, to int, format string, args ...any) {
	leads[sh.leader]--
	leads[to]++
	s.transfers = append(s.transfers,
		Transfer{Shard: sh.ID, From: s.nodes[sh.leader].ID, To: s.nodes[to].ID, Reason: fmt.Sprintf(format, args...)})
	sh.leader, sh.moving = to, true
}

// evacuateLeaders plans a leadership transfer for each shard whose leader is on a draining node or
// is about to lose its replica. It skips a shard that has no other voter on an active node. The
// leader of such a shard hands over leadership by itself once the new replica has been added.
func (s *state) evacuateLeaders(leads leaderCounts) {
	leaves := map[uint32]uint64{}
	for _, m := range s.moves {
		leaves[m.Shard] = m.Remove
	}
	for i := range s.shards {
		sh := &s.shards[i]
		if sh.leader < 0 || !s.mayTransfer() {
			continue
		}
		from := &s.nodes[sh.leader]
		if from.State != Draining && leaves[sh.ID] != from.ID {
			continue
		}
		to := -1
		for _, n := range sh.active {
			eligible := s.mayLead(sh, n) && s.nodes[n].ID != leaves[sh.ID]
			if eligible && (to < 0 || leads.addCost(n) < leads.addCost(to)) {
				to = n
			}
		}
		switch {
		case to < 0:
		case from.State == Draining && from.LeadersOnly:
			s.transfer(leads, sh, to, "node %d is being drained of leaders", from.ID)
		case from.State == Draining:
			s.transfer(leads, sh, to, "node %d is draining", from.ID)
		default:
			s.transfer(leads, sh, to, "the replica on node %d is being removed", from.ID)
		}
	}
}

// shiftLeader plans a chain of leadership transfers that leaves one node leading one shard fewer
// and a less loaded node leading one more. It prefers the largest cost reduction, then the shortest
// chain. It reports whether it found one.
func (s *state) shiftLeader(leads leaderCounts) bool {
	graph := s.transferGraph()
	var path []step
	first, saved := 0, epsilon
	for _, from := range s.actives {
		p := s.path(leads, graph, from)
		if p == nil {
			continue
		}
		saves := leads.removeSaving(from) - leads.addCost(p[len(p)-1].to)
		if saves > saved+epsilon || (saves > saved-epsilon && (path == nil || len(p) < len(path))) {
			path = p
			first = from
			saved = saves
		}
	}
	if path == nil {
		return false
	}
	last := path[len(path)-1].to
	was := [2]int{leads[first], leads[last]}
	for _, st := range path {
		if s.mayTransfer() {
			s.transfer(leads, st.shard, st.to, "node %d leads %s, node %d leads %s",
				s.nodes[first].ID, count(was[0], "shard"), s.nodes[last].ID, count(was[1], "shard"))
		}
	}
	return true
}

// step is an edge of the transfer graph: one possible leadership transfer.
type step struct {
	shard *shard
	to    int
}

// transferGraph returns the leadership transfers that each node could make. It skips shards that
// have a move or transfer in this plan, and uses the lowest-numbered remaining shard for each pair
// of nodes.
func (s *state) transferGraph() [][]step {
	graph := make([][]step, len(s.nodes))
	for i := range s.shards {
		sh := &s.shards[i]
		if sh.moving || sh.leader < 0 || s.nodes[sh.leader].State != Active {
			continue
		}
		for _, n := range sh.active {
			if s.mayLead(sh, n) && !slices.ContainsFunc(graph[sh.leader], func(st step) bool { return st.to == n }) {
				graph[sh.leader] = append(graph[sh.leader], step{sh, n})
			}
		}
	}
	return graph
}

// path searches the transfer graph, starting at the given node, for the node that can lead one more
// shard at the lowest cost. It returns the shortest chain of transfers to that node, or nil if no
// chain lowers the total cost.
func (s *state) path(leads leaderCounts, graph [][]step, from int) []step {
	// For each node n that the search has reached, came[n] is the leadership transfer that leads to
	// n, and prev[n] is the node that the transfer starts from.
	came := make([]step, len(s.nodes))
	prev := make([]int, len(s.nodes))
	for i := range prev {
		prev[i] = -1
	}
	prev[from] = from
	queue, best := []int{from}, -1
	for len(queue) > 0 {
		n := queue[0]
		queue = queue[1:]
		for _, st := range graph[n] {
			if prev[st.to] >= 0 {
				continue
			}
			prev[st.to], came[st.to] = n, st
			queue = append(queue, st.to)
			if leads.addCost(st.to) < leads.removeSaving(from)-epsilon &&
				(best < 0 || leads.addCost(st.to) < leads.addCost(best)-epsilon) {
				best = st.to
			}
		}
	}
	if best < 0 {
		return nil
	}
	var path []step
	for n := best; n != from; n = prev[n] {
		path = append(path, came[n])
	}
	slices.Reverse(path)
	return path
}

// clusterProblems reports a shortage of nodes or zones.
func (s *state) clusterProblems() {
	places := slices.Clone(s.actives)
	for i := range s.nodes {
		if n := &s.nodes[i]; n.State == Draining && n.LeadersOnly {
			places = append(places, i)
		}
	}
	if len(places) < s.replication {
		var away []string
		for i := range s.nodes {
			if n := &s.nodes[i]; n.State != Active && !slices.Contains(places, i) {
				away = append(away, fmt.Sprintf("node %d is %s", n.ID, n.State))
			}
		}
		text := ""
		if len(away) > 0 {
			text = " (" + strings.Join(away, ", ") + ")"
		}
		s.problems = append(s.problems, fmt.Sprintf("replication factor %d requires %s, but %s%s; add nodes",
			s.replication, count(s.replication, "active node"), thereAre(len(places)), text))
		return
	}
	s.zoneProblem(places)
}

func thereAre(n int) string {
	if n == 1 {
		return "there is 1"
	}
	return fmt.Sprintf("there are %d", n)
}

// zoneProblem reports when zones are configured but no placement survives the loss of any one zone.
// The places argument lists the nodes that can hold replicas.
func (s *state) zoneProblem(places []int) {
	size := map[string]int{} // nodes per zone
	for _, n := range places {
		size[s.nodes[n].Zone]++
	}
	if _, none := size[""]; (none && len(size) == 1) || s.replication == 1 {
		return
	}
	// Simulate the most even placement of one shard by putting each replica in the zone that has
	// the fewest so far and still has a free node. If a majority of the replicas lies outside the
	// fullest zone, the shard survives the loss of any zone.
	placed := map[string]int{}
	most := 0
	for range s.replication {
		to, found := "", false
		for zone, capacity := range size {
			if placed[zone] < capacity && (!found || placed[zone] < placed[to]) {
				to, found = zone, true
			}
		}
		placed[to]++
		most = max(most, placed[to])
	}
	if s.replication-most > s.replication/2 {
		return
	}
	var names []string
	for zone := range size {
		if zone == "" {
			zone = "unnamed"
		}
		names = append(names, zone)
	}
	slices.Sort(names)
	s.problems = append(s.problems, fmt.Sprintf("not enough zones: with only %d (%s) and replication factor %d, "+
		"a zone failure can cost a shard its quorum; add nodes in another zone",
		len(names), strings.Join(names, ", "), s.replication))
}
