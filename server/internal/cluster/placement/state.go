package placement

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// node is a Node with its projected load after the planned moves.
type node struct {
	Node
	zone, rack, host int // failure domain IDs, unique across the cluster
	replicas         int
	bytes            float64
	peak             float64 // bytes stored if all planned replicas are added before any is removed
	moves            int     // planned moves that involve this node
}

// shard is a Shard with its replicas grouped by node state, as indexes into state.nodes.
type shard struct {
	Shard
	active, draining []int
	// leadersOnly lists the voters on nodes that are draining only their leadership, not their
	// replicas.
	leadersOnly []int
	// dead lists the voters on dead nodes. It holds node IDs rather than indexes, because those
	// nodes may be missing from Cluster.Nodes.
	dead   []uint64
	size   float64
	leader int  // node index, or -1 if there is no live leader
	moving bool // whether this plan moves one of the shard's replicas or its leadership
	taken  bool // excluded from further moves in this plan
}

// state is the working state of one call to Plan. Nodes and shards are sorted by ID.
type state struct {
	nodes       []node
	shards      []shard
	replication int
	limits      Limits
	index       map[uint64]int // maps a node ID to its index in nodes
	actives     []int          // indexes of active nodes
	// Mean load of a node, assuming that all replicas are on active nodes.
	meanReplicas, meanBytes float64

	moves     []Move
	transfers []Transfer
	problems  []string
}

func newState(c Cluster, l Limits) (*state, error) {
	if c.Replication < 1 {
		return nil, fmt.Errorf("replication factor must be at least 1, got %d", c.Replication)
	}
	s := &state{replication: c.Replication, limits: l, index: map[uint64]int{}}
	if err := s.addNodes(c.Nodes); err != nil {
		return nil, err
	}
	if err := s.addShards(c.Shards); err != nil {
		return nil, err
	}
	s.measure()
	return s, nil
}

func (s *state) addNodes(nodes []Node) error {
	nodes = slices.Clone(nodes)
	slices.SortFunc(nodes, func(a, b Node) int { return cmp.Compare(a.ID, b.ID) })
	domains := map[string]int{}
	number := func(key string) int {
		if _, ok := domains[key]; !ok {
			domains[key] = len(domains)
		}
		return domains[key]
	}
	for i, n := range nodes {
		if n.ID == 0 {
			return fmt.Errorf("node ID must be nonzero")
		}
		if i > 0 && nodes[i-1].ID == n.ID {
			return fmt.Errorf("node %d is listed twice", n.ID)
		}
		host := "named " + n.Host
		if n.Host == "" {
			host = fmt.Sprintf("of node %d", n.ID)
		}
		s.index[n.ID] = i
		s.nodes = append(s.nodes, node{
			Node: n,
			zone: number(fmt.Sprintf("%q", n.Zone)),
			rack: number(fmt.Sprintf("%q/%q", n.Zone, n.Rack)),
			host: number(fmt.Sprintf("%q/%q/%q", n.Zone, n.Rack, host)),
		})
		if n.State == Active {
			s.actives = append(s.actives, i)
		}
	}
	return nil
}

func (s *state) addShards(shards []Shard) error {
	shards = slices.Clone(shards)
	slices.SortFunc(shards, func(a, b Shard) int { return cmp.Compare(a.ID, b.ID) })
	for i, in := range shards {
		if i > 0 && shards[i-1].ID == in.ID {
			return fmt.Errorf("shard %d is listed twice", in.ID)
		}
		sh := shard{Shard: in, size: float64(in.Bytes), leader: -1}
		seen := map[uint64]bool{}
		for _, id := range in.Voters {
			if seen[id] {
				return fmt.Errorf("shard %d has two replicas on node %d", in.ID, id)
			}
			seen[id] = true
			n, known := s.index[id]
			switch {
			case !known || s.nodes[n].State == Dead:
				sh.dead = append(sh.dead, id)
			case s.nodes[n].State == Draining && s.nodes[n].LeadersOnly:
				sh.leadersOnly = append(sh.leadersOnly, n)
			case s.nodes[n].State == Draining:
				sh.draining = append(sh.draining, n)
			default:
				sh.active = append(sh.active, n)
			}
			if known {
				s.load(n, &sh, +1)
				if id == in.Leader && s.nodes[n].State != Dead {
					sh.leader = n
				}
			}
		}
		slices.Sort(sh.active)
		slices.Sort(sh.draining)
		slices.Sort(sh.leadersOnly)
		slices.Sort(sh.dead)
		s.shards = append(s.shards, sh)
	}
	return nil
}

func (s *state) measure() {
	var bytes float64
	for i := range s.shards {
		bytes += s.shards[i].size
	}
	if nodes := float64(len(s.actives)); nodes > 0 {
		s.meanReplicas = float64(len(s.shards)*s.replication) / nodes
		// The balancing cost divides each node's bytes by meanBytes. In a nearly empty cluster, a
		// tiny mean would make a difference of a few bytes count for more than a difference in the
		// number of replicas, so meanBytes has a lower bound.
		s.meanBytes = max(bytes*float64(s.replication)/nodes, ToleranceBytes/Tolerance)
	}
}

func (s *state) load(n int, sh *shard, by int) {
	s.nodes[n].replicas += by
	s.nodes[n].bytes += float64(by) * sh.size
	if by > 0 {
		s.nodes[n].peak += sh.size
	}
}

// cost returns node n's share of the cost that balancing minimizes, as it would be with the given
// additional replicas and bytes. The cost grows with the squares of the node's replica count and
// bytes, each relative to the mean, so the total is lowest when the load is even.
func (s *state) cost(n *node, replicas int, bytes float64) float64 {
	r := float64(n.replicas+replicas) / s.meanReplicas
	b := 0.0
	if s.meanBytes > 0 {
		b = (n.bytes + bytes) / s.meanBytes
	}
	// The float64 conversions keep the compiler from fusing the multiplication and addition. Fusing
	// changes the rounding, so plans could differ between architectures.
	return float64(r*r) + float64(b*b)
}

// costOf returns the change in balancing cost from adding (by = 1) or removing (by = -1) a replica
// on node n.
func (s *state) costOf(n int, sh *shard, by int) float64 {
	nd := &s.nodes[n]
	return s.cost(nd, by, float64(by)*sh.size) - s.cost(nd, 0, 0)
}

// quorum reports whether a majority of the voters is alive.
func (sh *shard) quorum() bool {
	return sh.liveVoters() > len(sh.Voters)/2
}

func (sh *shard) liveVoters() int { return len(sh.active) + len(sh.draining) + len(sh.leadersOnly) }

// kept returns the shard's voters that do not need to move.
func (sh *shard) kept() []int {
	if len(sh.leadersOnly) == 0 {
		return sh.active
	}
	return slices.Concat(sh.active, sh.leadersOnly)
}

// mayMove reports whether the limits allow another move.
func (s *state) mayMove() bool { return s.limits.Moves == 0 || len(s.moves) < s.limits.Moves }

func (s *state) busy(n int) bool {
	return s.limits.MovesPerNode > 0 && s.nodes[n].moves >= s.limits.MovesPerNode
}

// fits reports whether node n has space for a replica of sh.
func (s *state) fits(n int, sh *shard) bool { return s.nodes[n].hasSpace(sh.size) }

func (n *node) hasSpace(bytes float64) bool {
	return !n.Full && (n.LimitBytes == 0 || n.peak+bytes <= float64(n.LimitBytes))
}

// move plans a move. The add and remove arguments are node indexes, or -1 for none. deadID, if
// nonzero, is a dead node whose replica is removed.
func (s *state) move(kind Kind, sh *shard, add, remove int, deadID uint64, format string, args ...any) {
	m := Move{Shard: sh.ID, Kind: kind, Remove: deadID, Reason: fmt.Sprintf(format, args...)}
	if add >= 0 {
		m.Add = s.nodes[add].ID
		s.nodes[add].moves++
		s.load(add, sh, +1)
	}
	if n, known := s.index[deadID]; known {
		s.load(n, sh, -1)
	}
	if remove >= 0 {
		m.Remove = s.nodes[remove].ID
		s.nodes[remove].moves++
		s.load(remove, sh, -1)
	}
	s.moves = append(s.moves, m)
	sh.moving, sh.taken = true, true
}

// name formats a node's ID and failure domains for Move.Reason.
func (s *state) name(n int) string {
	var where []string
	for _, d := range [...]struct{ kind, name string }{
		{"zone", s.nodes[n].Zone}, {"rack", s.nodes[n].Rack}, {"host", s.nodes[n].Host},
	} {
		if d.name != "" {
			where = append(where, d.kind+" "+d.name)
		}
	}
	if len(where) == 0 {
		return fmt.Sprintf("node %d", s.nodes[n].ID)
	}
	return fmt.Sprintf("node %d (%s)", s.nodes[n].ID, strings.Join(where, ", "))
}
