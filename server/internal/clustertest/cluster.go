// Package clustertest simulates the rest of a cluster for the tests of one server component.
//
// The meta group's state machine, its clients, the routers and the catalog stores are real. Raft,
// the shards and the network are not: all nodes share one replica of each group, so none of them
// lags, and the test chooses the leader. Use it in a testutil.Bubble.
package clustertest

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

// NoLeader is the argument of [Cluster.Elect] that leaves the meta group without a leader.
const NoLeader = 0

// A Cluster is the replicated state that its nodes share. It is safe for concurrent use.
type Cluster struct {
	Meta  meta.State
	Shard *Shard
	Arena *arena.Arena

	t       testing.TB
	conf    *raftpb.ConfState
	machine *fsm.StateMachine

	mu     sync.Mutex
	leader uint64
	term   uint64
	nodes  map[uint64]*Node
}

func openStorage(t testing.TB) (*engine.Engine, *arena.Arena) {
	const mebibyte = 1 << 20
	eng, err := engine.Open(engine.Config{
		Dir:               "data",
		FS:                memfs.New(),
		CacheBytes:        mebibyte,
		MemTableBytes:     mebibyte,
		DiskSlowAfter:     -1,
		DisableWALPrefill: true,
	})
	require.NoError(t, err)
	memory, err := arena.New(arena.Config{HashSeed: 1, BootID: 1, Shards: 1, Slots: 8, LimitBytes: 8 * mebibyte})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, errors.Join(eng.Close(), memory.Close())) })
	return eng, memory
}

// New returns a cluster whose voters are numbered from 1. Node 1 leads, but none has started.
func New(t testing.TB, voters int) *Cluster {
	eng, memory := openStorage(t)
	c := &Cluster{
		Shard:  newShard(),
		Arena:  memory,
		t:      t,
		conf:   &raftpb.ConfState{},
		leader: 1,
		term:   1,
		nodes:  map[uint64]*Node{},
	}
	for i := range uint64(voters) {
		c.conf.Voters = append(c.conf.Voters, i+1)
	}
	spec := &kvdv1.ClusterSpec{}
	c.Meta = meta.State{
		Namespaces: meta.NewNamespaces(memory),
		Tokens:     meta.NewTokens(nil),
		Registry:   meta.NewRegistry(func(uint64, []*kvdv1.NodeRecord) {}),
		Shards:     meta.NewShardMap(spec, func() {}),
		StateLease: &meta.StateLease{},
		Store:      eng.Group(0),
	}
	b := c.Meta.Store.NewBatch()
	require.NoError(t, b.SetMeta(engine.Meta{Applied: 1, AppliedTerm: 1, ConfigID: 1, Conf: c.conf}))
	require.NoError(t, meta.Bootstrap(b, spec))
	require.NoError(t, b.Commit())
	c.machine = fsm.New(0, c.Meta.Store, c.Meta)
	_, err := c.machine.Open()
	require.NoError(t, err)
	return c
}

// Voters returns the IDs of all nodes, which vote in every group.
func (c *Cluster) Voters(uint32) []uint64 { return slices.Clone(c.conf.Voters) }

// Elect starts a new term of the meta group.
func (c *Cluster) Elect(leader uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leader = leader
	c.term++
}

// Leader returns the leader of the meta group.
func (c *Cluster) Leader() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.leader
}

// Commit applies a command to the meta group, and returns its result.
func (c *Cluster) Commit(cmd *kvdv1.Command) any {
	data, err := proto.Marshal(cmd)
	require.NoError(c.t, err)
	c.mu.Lock()
	defer c.mu.Unlock()
	result, _, err := c.applyLocked(data)
	require.NoError(c.t, err)
	return result
}

// ChangeNamespace commits op, and returns the namespace that results.
func (c *Cluster) ChangeNamespace(op *kvdv1.NamespaceOp) *kvdv1.NamespaceInfo {
	return c.Commit(&kvdv1.Command{Op: &kvdv1.Command_Namespace{Namespace: op}}).(meta.NamespaceResult).Info
}

// CreateNamespace creates a namespace without checking its origin.
func (c *Cluster) CreateNamespace(ns *kvdv1.NamespaceInfo) *kvdv1.NamespaceInfo {
	return c.ChangeNamespace(&kvdv1.NamespaceOp{Create: ns})
}

func (c *Cluster) applyLocked(data []byte) (result any, index uint64, err error) {
	index = c.machine.AppliedIndex() + 1
	results, err := c.machine.Apply([]raft.Entry{{Index: index, Term: c.term, Data: data}}, index, c.term)
	if err != nil {
		return nil, 0, err
	}
	return results[0], index, nil
}

// metaGroup implements meta.Group for one node.
type metaGroup struct {
	*Cluster
	node uint64
}

func (g metaGroup) Status() raft.Status {
	g.mu.Lock()
	defer g.mu.Unlock()
	return raft.Status{Leader: raft.NodeID(g.leader), Term: g.term, Leading: g.leader == g.node, Conf: g.conf}
}

func (g metaGroup) ReadIndex(context.Context) (uint64, error) {
	if !g.Status().Leading {
		return 0, raft.ErrNotLeader
	}
	return g.machine.AppliedIndex(), nil
}

func (g metaGroup) Propose(_ context.Context, data ...[]byte) (result any, index uint64, err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.leader != g.node {
		return nil, 0, raft.ErrNotLeader
	}
	return g.applyLocked(slices.Concat(data...))
}
