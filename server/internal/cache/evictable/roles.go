package evictable

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cache/evictable/policy"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// A node plays up to four roles, each of which keeps its own state. The owner, the leader and the evictor reach
// each other only through requests, since any of them may be on another node.

// An ownerService stores chunks, and removes those that no record names.
type ownerService struct {
	*node
	reports    *reportService
	sessions   Sessions
	namespaces *perNamespace[*ownerState]
}

type ownerState struct {
	uncommitted *uncommittedValues
	reconciler  *reconciler
}

func newOwnerService(n *node, reports *reportService) *ownerService {
	newState := func() *ownerState {
		return &ownerState{
			uncommitted: newUncommittedValues(int(n.cfg.HeapBytes / uncommittedShare)),
			reconciler:  newReconciler(n.cfg.ChunkGrace, n.cfg.NewMember),
		}
	}
	return &ownerService{node: n, reports: reports, namespaces: newPerNamespace(newState)}
}

// A leaderService reads and removes the records of the shards that this node leads, and tells the owners which
// chunks to release.
type leaderService struct {
	*node
	reports *reportService
	// oldest has, by shard, a version below which this node's replica has no record.
	oldest  *perNamespace[[]atomic.Uint64]
	rereads *perNamespace[*rereadSet]
}

func newLeaderService(n *node, reports *reportService) *leaderService {
	newState := func() []atomic.Uint64 { return make([]atomic.Uint64, n.cfg.Spec.GetShards()+1) }
	return &leaderService{
		node:    n,
		reports: reports,
		oldest:  newPerNamespace(newState),
		rereads: newPerNamespace(func() *rereadSet { return &rereadSet{} }),
	}
}

// An evictorService keeps those namespaces within their limits whose evictorShard this node leads.
type evictorService struct {
	*node
	namespaces *perNamespace[*evictor]
}

func newEvictorService(n *node) *evictorService {
	newState := func() *evictor {
		return newEvictor(policy.New(int(n.cfg.HeapBytes/lastUseShare)), n.cfg.Spec.GetShards())
	}
	return &evictorService{node: n, namespaces: newPerNamespace(newState)}
}

// A reportService tells the evictors what this node has seen, and learns the namespaces' limits from them.
type reportService struct {
	*node
	namespaces *perNamespace[*reportState]
}

type reportState struct {
	reporter   *reporter
	hostWrites hostWrites
}

func newReportService(n *node) *reportService {
	newState := func() *reportState { return &reportState{reporter: newReporter()} }
	return &reportService{node: n, namespaces: newPerNamespace(newState)}
}

// A perNamespace holds a role's state for each namespace that evicts. It is safe for concurrent use.
type perNamespace[T any] struct {
	create func() T

	mu     sync.Mutex
	states map[uint32]T
}

func newPerNamespace[T any](create func() T) *perNamespace[T] {
	return &perNamespace[T]{create: create, states: map[uint32]T{}}
}

// get returns the state of a namespace, and creates it on first use.
func (p *perNamespace[T]) get(ns *kvdv1.NamespaceInfo) T {
	p.mu.Lock()
	defer p.mu.Unlock()
	state, ok := p.states[ns.GetId()]
	if !ok {
		state = p.create()
		p.states[ns.GetId()] = state
	}
	return state
}

func (p *perNamespace[T]) forget(dropped func(id uint32) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.states, func(id uint32, _ T) bool { return dropped(id) })
}

// A node has what the roles share.
type node struct {
	kvdv1.UnimplementedEvictableServer
	cfg Config
	// local handles the requests that one role sends to another on this node.
	local kvdv1.EvictableServer
	// changed is notified when a value may have become obsolete.
	changed syncutil.Signal
}

// authorize is like lookUp for a client, which must have the given right.
func (s *node) authorize(ctx context.Context, right meta.Right, id uint32) (*kvdv1.NamespaceInfo, error) {
	if _, err := auth.FromContext(ctx).AuthorizeID(ctx, s.cfg.Meta, right, id); err != nil {
		return nil, err
	}
	return s.lookUp(ctx, id)
}

// lookUp returns a namespace that evicts, or a status error.
func (s *node) lookUp(ctx context.Context, id uint32) (*kvdv1.NamespaceInfo, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, id)
	if err == nil && !ns.GetEvict() {
		return nil, rpcerr.Invalid("%s does not evict, so its cache takes no puts; use the SDK",
			objecturl.Describe(ns.GetName()))
	}
	return ns, err
}

// leading returns this node's replica of a shard if that serves as the leader, without asking a quorum.
func (s *node) leading(shard uint32) (*replica.Replica, error) {
	r := s.cfg.Replicas.Get(shard)
	if r == nil {
		return nil, rpcerr.NoReplica(shard)
	}
	if r.ServedTerm() == 0 {
		return nil, rpcerr.NotLeader(shard, r.Raft)
	}
	return r, nil
}

func (s *node) tagOf(key []byte) layout.KeyTag {
	hash := layout.HashKey(s.cfg.Spec.GetHashSeed(), key)
	return hash.Tag(hash.Shard(s.cfg.Spec.GetShards()))
}
