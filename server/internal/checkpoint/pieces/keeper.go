// Package pieces decides where the large values of writable cache namespaces are stored, and keeps
// them there. A piece is a run of consecutive chunks of one upload. A copy of it is a file on one node,
// its holder. Only a record of each piece goes through Raft, in the shard of its upload.
//
// The [Keeper] acts on that shard's leader. It opens and seals pieces for writers (write.go), chooses
// holders (placement.go), and finds the pieces that need work (repair.go). One function, ensure, completes
// a sealed piece, replaces lost copies and empties draining nodes. Other nodes reach the records through
// a [Directory]. See docs/adr/0049-pieces.md.
//
// # Invariants
//
// Package fsm enforces those that concern only the records.
//
//  1. A copy is committed to its piece's record before its holder is told of it. Copy IDs are never reused.
//  2. Only a holder's answer marks a copy as synced. A writer's word never does.
//  3. The copies of a piece are on different hosts, unless no node on another host can take one.
//  4. A copy that may have data of a queued change is dropped only when the required number of others are
//     synced on nodes that answer.
//  5. A node is told that a file is garbage only if a linearizable read, begun after the node saw the
//     file, finds no such copy.
package pieces

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/base/lifecycle"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/store/replica"
)

// Replicas provides access to the node's shard replicas.
type Replicas interface {
	// Get returns nil if the node has no replica of the shard.
	Get(shard uint32) *replica.Replica
	All() []*replica.Replica
}

// Config configures a Keeper. All fields except Abandon are required.
type Config struct {
	NodeID uint64
	// Copies is how many synced copies a piece needs, if the cluster has that many nodes.
	Copies int
	// PieceChunks limits the chunks in a piece. It is at most layout.PieceChunks.
	PieceChunks int

	Namespaces auth.Namespaces
	Replicas   Replicas
	// Barrier returns the replica of a shard that this node leads, once it has every acknowledged write.
	Barrier func(ctx context.Context, shard uint32) (*replica.Replica, error)
	// CheckRoom returns a status error if a namespace may not store another piece.
	CheckRoom func(*kvdv1.NamespaceInfo) error
	// Abandon reports whether the readers of a piece whose holders do not answer can use the origin instead.
	Abandon func(context.Context, *kvdv1.Piece) bool

	// Nodes returns the registry, with the removed nodes, and a number that changes with it.
	Nodes func() ([]*kvdv1.NodeRecord, uint64)
	// Holder returns the holder on this node, and Dial connects to another node.
	Holder func() kvdv1.CopiesServer
	Dial   func(raft.NodeID) (grpc.ClientConnInterface, error)

	Life   *lifecycle.State
	Clock  clock.Clock
	Logger *slog.Logger
}

// Keeper looks after the pieces of the shards that a node leads. It implements kvdv1.PiecesServer, and is
// safe for concurrent use.
type Keeper struct {
	kvdv1.UnimplementedPiecesServer
	cfg     Config
	holders *holders
	members atomic.Pointer[members]

	mu      sync.Mutex
	leading map[uint32]*leader // by shard
}

// NewKeeper returns a Keeper. It repairs nothing unless the caller calls Run or Repair.
func NewKeeper(cfg Config) *Keeper {
	return &Keeper{cfg: cfg, holders: newHolders(&cfg), leading: map[uint32]*leader{}}
}

// view returns what the Keeper now knows about the cluster's nodes.
func (k *Keeper) view() view {
	records, version := k.cfg.Nodes()
	m := k.members.Load()
	if m == nil || m.version != version {
		m = newMembers(records, version)
		k.members.Store(m)
	}
	return view{members: m, health: k.holders.health(), required: min(k.cfg.Copies, max(m.staying, 1))}
}

// leaderOf returns the state of a shard that this node serves as leader, or a status error.
func (k *Keeper) leaderOf(shard uint32) (*leader, error) {
	r := k.cfg.Replicas.Get(shard)
	k.mu.Lock()
	defer k.mu.Unlock()
	if r == nil {
		delete(k.leading, shard)
		return nil, rpcerr.NoReplica(shard)
	}
	term := r.ServedTerm()
	if term == 0 {
		delete(k.leading, shard)
		return nil, notServing(r)
	}
	l := k.leading[shard]
	if l == nil || l.replica != r || l.term != term {
		l = newLeader(&k.cfg, r, term)
		k.leading[shard] = l
	}
	return l, nil
}

// notServing returns the error of a replica that does not serve as leader.
func notServing(r *replica.Replica) error {
	if r.Raft.Status().Leading {
		return rpcerr.FromRaft(raft.ErrNotReady, r.Number, r.Raft)
	}
	return rpcerr.NotLeader(r.Number, r.Raft)
}

// Condition says how many copies of a piece can be read. Higher is worse.
type Condition int

const (
	// Safe means that the required number of copies are synced on nodes that answer.
	Safe Condition = iota
	// Degraded means that fewer are, but at least one.
	Degraded
	// Unreachable means that only nodes that do not answer have a synced copy.
	Unreachable
	// Lost means that no member has one. That changes only if a node turns up with a file.
	Lost
)

// Condition returns the condition of a piece whose upload has been committed to a shard that this node
// leads. It does not block, and notices a node's failure within seconds.
func (k *Keeper) Condition(p *kvdv1.Piece) Condition { return k.view().condition(p) }
