package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

const (
	// writableName names the namespace of a run with Options.Writable. It is the first
	// namespace after the default one.
	writableName = "writable"
	writableURL  = "s3://writable/"
	writableID   = 2

	// localWriters is the number of clients that are on a node's host.
	localWriters = 2
	// writeBufferBytes is less than one large value takes.
	writeBufferBytes = 128 << 10

	// peerTransport is the transport over which nodes read each other's memory.
	peerTransport = "simnic-peers"
)

// newPeerFabric returns the network over which nodes READ from each other.
func (s *sim) newPeerFabric() *simnic.Fabric {
	cfg := s.fabricConfig()
	cfg.TearOneIn = 8
	return must(simnic.New(cfg))
}

// targetOnly keeps a node from issuing READs over a client's fabric.
type targetOnly struct{ rdma.Provider }

func (targetOnly) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) {
	return nil, errors.New("sim: the fabric belongs to a client")
}

// configureWritable adds what a process needs for the writable namespace.
func (s *sim) configureWritable(b *boot, cfg *server.CoreConfig) {
	cfg.Stores = append(cfg.Stores, s.bucket.store(b))
	cfg.Providers = append(cfg.Providers, provider{s.peers.Host(b.n.host()), peerTransport})
	if b.n.isCache() {
		cfg.Join = []string{address(1)}
	}
	cfg.PieceChunks = s.opt.pieceChunks
	cfg.WriteBufferBytes = writeBufferBytes
	// Other goroutines than the simulator's write to the arena, and could block on a stalled one.
	cfg.OnStore = nil
	cfg.BeforeProposal = b.awaitProposal
}

// awaitProposal makes each proposal of an uploader or a repair an event of its own. One event can wake
// many of their goroutines, whose order must not decide that of the log.
func (b *boot) awaitProposal(ctx context.Context, m proto.Message) {
	if cmd := m.(*kvdv1.Command); cmd.GetWriteBack() != nil || cmd.GetPiece() != nil {
		_ = b.await(ctx, fmt.Sprintf("propose %016x", sum(cmd))) // the proposal then fails too
	}
}

// createWritable creates the namespace, and waits until all clients have opened it.
func (s *sim) createWritable() {
	req := &kvdv1.CreateNamespaceRequest{Name: writableName, Origin: writableURL, Writable: true}
	s.tickUntil(healBound, func() bool { return s.leader(0, nil) != nil })
	err := s.administer(s.leader(0, nil), func(ctx context.Context, conn grpc.ClientConnInterface) error {
		_, err := kvdv1.NewClusterClient(conn).CreateNamespace(ctx, req)
		return err
	})
	if err != nil {
		s.violation("create the namespace: %v", err)
	}
}

// addCacheNodes registers and starts the cache nodes.
func (s *sim) addCacheNodes() {
	for range s.opt.cacheNodes {
		n := &node{
			s:     s,
			id:    len(s.nodes) + 1,
			role:  kvdv1.Role_ROLE_CACHE,
			mem:   memfs.New(),
			clock: clock.NewManual(time.Now().Add(s.skew())),
		}
		record := &kvdv1.NodeRecord{Incarnation: s.rnd.Uint64() | 1, Address: address(n.id), Role: n.role}
		leader := s.leader(0, nil)
		join := func(ctx context.Context, _ grpc.ClientConnInterface) error { return leader.boot.core.Join(ctx, record) }
		if err := s.administer(leader, join); err != nil {
			s.violation("node %d: join: %v", n.id, err)
		}
		s.nodes = append(s.nodes, n)
		s.feedCacheNodes()
		n.start()
	}
}

// feedCacheNodes stands in for the polls with which cache nodes follow the meta group.
func (s *sim) feedCacheNodes() {
	leader := s.leader(0, nil)
	if leader == nil || s.opt.cacheNodes == 0 {
		return
	}
	s.metadata = must(leader.boot.core.Metadata(leader.boot.ctx))
	for _, n := range s.live() {
		if n.isCache() {
			n.boot.core.InstallMetadata(s.metadata)
		}
	}
}

// administer makes an operator's call to a node, and runs the cluster until it has returned.
func (s *sim) administer(n *node, call func(context.Context, grpc.ClientConnInterface) error) error {
	const timeout = 2*time.Second + 271*time.Microsecond
	var result atomic.Pointer[error]
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		result.Store(new(call(ctx, wire{s: s, from: directHost, to: n.id})))
	}()
	for s.settle(); result.Load() == nil; {
		s.healthyTick()
	}
	return *result.Load()
}

// queueShard returns the shard that has all keys of the writable namespace.
func (s *sim) queueShard() raft.GroupID {
	key := layout.WatermarkKey(writableID)
	return raft.GroupID(layout.HashKey(s.spec.HashSeed, key).Shard(uint32(s.opt.shards)))
}

// A task is a periodic task of a node. It runs one round.
type task struct {
	name string
	run  func(*server.Core, context.Context) error
}

var (
	repairTask    = task{"repair pieces", (*server.Core).RepairPieces}
	sweepTask     = task{"sweep copies", (*server.Core).SweepCopies}
	uploadTask    = task{"upload", (*server.Core).Upload}
	writableTasks = []task{uploadTask, repairTask, sweepTask}
)

// startTask starts a round of a task, unless the node is still in the previous one.
func (s *sim) startTask(n *node, t task) {
	b := n.boot
	if b == nil || n.frozen {
		return
	}
	if _, running := b.tasks.LoadOrStore(t.name, true); running {
		return
	}
	s.trace("node %d: %s", n.id, t.name)
	go func() {
		defer b.tasks.Delete(t.name)
		_ = t.run(b.core, b.ctx) // errors are expected while faults are injected
	}()
}

// startUploaders has new leaders take over their upload queues, as real nodes do several times a
// second. Reads need that, since the queue's leader confirms their records.
func (s *sim) startUploaders() {
	for _, n := range s.live() {
		s.startTask(n, uploadTask)
		s.settle()
	}
}

// runTasks starts every task on every node.
func (s *sim) runTasks() {
	s.feedCacheNodes()
	for _, n := range s.live() {
		for _, t := range writableTasks {
			s.startTask(n, t)
			s.settle()
		}
		if n.boot != nil {
			s.startTask(n, sweepChunksTask)
			s.settle()
		}
	}
}

// await runs a healthy cluster and its periodic tasks until done returns true. It reports a violation
// if that takes minutes of simulated time.
func (s *sim) await(what string, done func() bool) bool {
	const rounds = 120
	for round := range rounds {
		if len(s.res.Violations) > 0 {
			return false
		}
		if done() {
			return true
		}
		s.runTasks()
		for range 3 {
			s.healthyTick()
		}
		// Retries and deadlines take seconds, which pass faster without ticks.
		if _, reading := s.peers.Next(); !reading && len(s.net) == 0 {
			s.advance(time.Duration(round*round) * time.Millisecond)
			s.settle()
		}
	}
	s.violation("no progress: %s", what)
	return false
}

// flush waits until the bucket has every change.
func (s *sim) flush() bool {
	s.bucket.blocked = false
	return s.await("the bucket does not catch up", func() bool {
		return s.try(s.clients[0], &history.Op{Kind: history.Flush}).Outcome == history.OK
	})
}

// checkWritable runs on a recovered cluster. It compares the bucket with the namespace, then deletes
// all keys and requires that nothing remains.
func (s *sim) checkWritable() {
	keys := s.writeBackKeys()
	for _, key := range keys {
		s.complete(history.Get, key) // before the bucket can stand in for the cluster
	}
	if !s.flush() {
		return
	}
	for _, key := range keys {
		if op := s.complete(history.Get, key); op.Got != s.bucket.valueOf(key) {
			s.violation("after a flush, %s has value %d, but the bucket has %d", key, op.Got, s.bucket.valueOf(key))
		}
	}
	for _, key := range keys {
		s.complete(history.Del, key)
	}
	if s.flush() {
		s.awaitCollection()
	}
}

// translateVersion gives a get the version of the write that it has found in the bucket. A get looks there
// if a replica does not have the key yet, and then returns a hash, but the checker expects a log index.
func (s *sim) translateVersion(get *history.Op) {
	const maxLogIndex = 1 << 32
	if get.Kind != history.Get || get.Version <= maxLogIndex || get.Corruption != "" {
		return
	}
	i := slices.IndexFunc(s.ops, func(op *history.Op) bool { return op.Kind.Stores() && op.Value == get.Got })
	if i < 0 || s.ops[i].Outcome == history.Unknown {
		get.Outcome = history.Fail // nothing tells the version yet
		return
	}
	get.Version = s.ops[i].Version
}

// writeBackKeys returns the keys that may exist.
func (s *sim) writeBackKeys() []string {
	keys := slices.Clone(s.keys)
	for _, op := range s.ops {
		if op.Kind.Stores() && !slices.Contains(keys, op.Key) {
			keys = append(keys, op.Key)
		}
	}
	return keys
}
