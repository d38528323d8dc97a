package placement

import (
	"fmt"
)

// State determines whether a node may hold replicas.
type State uint8

// Node states.
const (
	// Active nodes hold replicas and get new ones.
	Active State = iota
	// Draining nodes are running, but their replicas and leaders must move elsewhere.
	Draining
	// Dead nodes are not expected to return, so their replicas are replaced.
	Dead
)

func (s State) String() string {
	switch s {
	case Active:
		return "active"
	case Draining:
		return "draining"
	case Dead:
		return "dead"
	}
	return fmt.Sprintf("State(%d)", uint8(s))
}

// Node describes a server that can hold replicas.
type Node struct {
	ID uint64 // must be nonzero
	// Zone, Rack and Host are nested failure domains. Nodes with an empty Zone or Rack share that
	// domain. A node with an empty Host is assumed to be alone on its host.
	Zone, Rack, Host string
	State            State
	// LeadersOnly makes a draining node give up only its leadership of shards, for example to
	// prepare for a restart. The node keeps its replicas but receives no new ones.
	LeadersOnly bool
	// CatchingUp prevents the node from receiving leaders. It keeps those that it has.
	CatchingUp bool
	// Full prevents the node from receiving new replicas, even empty ones.
	Full bool
	// LimitBytes is the node's capacity for replicas, or 0 for no limit.
	LimitBytes uint64
}

// Shard describes the current replicas of a Raft group.
type Shard struct {
	ID uint32
	// Voters are node IDs. While a move is in progress, they are the voters that it leads to.
	Voters []uint64
	Leader uint64 // 0 if unknown
	Bytes  uint64 // size of one replica
}

// Cluster is the input to Plan. Replicas on nodes missing from Nodes are treated as dead.
type Cluster struct {
	Nodes       []Node
	Shards      []Shard
	Replication int // target number of voters per shard
}

// Limits bounds the size of a plan, including moves already in progress. Zero means no limit.
type Limits struct {
	Moves int // maximum number of concurrent replica moves
	// MovesPerNode limits how many moves each live node takes part in, as source or destination.
	MovesPerNode int
	Transfers    int // maximum number of leadership transfers
}

// Move changes a shard's replicas. The caller must first add a learner on node Add and promote it,
// and only then remove the replica on node Remove. Either ID may be 0 for none.
type Move struct {
	Shard       uint32
	Add, Remove uint64
	Kind        Kind
	Reason      string // human-readable explanation
}

// Kind is the purpose of a move.
type Kind uint8

// Move kinds, in priority order.
const (
	Repair  Kind = iota // replace a missing or dead replica
	Drain               // move a replica off a draining node
	Surplus             // remove an excess voter
	Spread              // improve spread over failure domains
	Balance             // even out load
)

func (k Kind) String() string {
	names := [...]string{"repair", "drain", "surplus", "spread", "balance"}
	if int(k) < len(names) {
		return names[k]
	}
	return fmt.Sprintf("Kind(%d)", uint8(k))
}

// Transfer makes another voter the leader of a shard.
type Transfer struct {
	Shard    uint32
	From, To uint64
	Reason   string
}

// Result is the output of Plan.
type Result struct {
	// Transfers must be executed before Moves, because a move may remove the replica that currently
	// leads its shard.
	Transfers []Transfer
	Moves     []Move
	// Problems describes the goals that cannot be met with the current nodes.
	Problems []string
}

// Empty reports whether the plan has no steps. It may still have Problems.
func (r Result) Empty() bool { return len(r.Transfers) == 0 && len(r.Moves) == 0 }

// Tolerance is the load difference between two nodes, as a fraction of their mean, below which
// replicas are not rebalanced. It prevents constant moves as shard sizes fluctuate.
const Tolerance = 0.05

// ToleranceBytes is the threshold for balancing by size. No replica is moved to even out two nodes
// whose stored bytes differ by less than this.
const ToleranceBytes = 64 << 20

// Plan returns the next steps for c within limits l. It does not modify or retain c. Transfers must
// precede moves, but the steps are otherwise independent and any may be skipped.
func Plan(c Cluster, l Limits) Result {
	s, err := newState(c, l)
	if err != nil {
		return Result{Problems: []string{err.Error()}}
	}
	s.repair()
	s.surplus()
	s.improveSpread()
	s.balance()
	s.leaders()
	s.clusterProblems()
	return Result{Transfers: s.transfers, Moves: s.moves, Problems: s.problems}
}
