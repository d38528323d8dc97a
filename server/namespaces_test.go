package server

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/test/memfs"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

// Group 0 gives out ids in order, refuses a name twice, and finds all again.
func TestNamespacesContent(t *testing.T) {
	r := newRig(t)
	g := r.eng.Group(0)
	b := g.NewBatch()
	require.NoError(t, b.SetMeta(engine.Meta{Applied: 1, AppliedTerm: 1, ConfigID: 1, Conf: &raftpb.ConfState{Voters: []uint64{1}}}))
	require.NoError(t, putNamespace(b, &kvdv1.NamespaceInfo{Id: 1, Name: DefaultNamespace, OneSided: true}))
	require.NoError(t, b.Commit())
	open := func() (*namespaces, *fsm.StateMachine) {
		n := newNamespaces(r.arena)
		m := fsm.New(0, g, metaContent{n, newTokens(nil), newRegistry(&kvdv1.Manifest{}, func(uint64, []*kvdv1.NodeRecord) {}), newShardMap(&kvdv1.Manifest{}, func() {}), g})
		_, err := m.Open()
		require.NoError(t, err)
		return n, m
	}
	create := func(name string) *kvdv1.Command {
		return &kvdv1.Command{Op: &kvdv1.Command_Namespace{Namespace: &kvdv1.NamespaceOp{Create: &kvdv1.NamespaceInfo{Name: name, Immutable: true}}}}
	}
	n, m := open()
	got, err := m.Apply([]raft.Entry{command(t, 2, create("a")), command(t, 3, create("b")), command(t, 4, create("a"))}, 4, 1)
	require.NoError(t, err)
	require.EqualValues(t, 2, got[0].(namespaceResult).info.GetId())
	require.EqualValues(t, 3, got[1].(namespaceResult).info.GetId())
	require.True(t, got[2].(namespaceResult).existed)
	require.EqualValues(t, 2, got[2].(namespaceResult).info.GetId())
	for _, c := range []*kvdv1.Command{{Op: &kvdv1.Command_Put{Put: &kvdv1.PutOp{}}}, {Op: &kvdv1.Command_Namespace{Namespace: &kvdv1.NamespaceOp{}}}} {
		_, err := m.Apply([]raft.Entry{command(t, 5, c)}, 5, 1)
		require.ErrorIs(t, err, engine.ErrCorrupt)
	}
	require.ErrorIs(t, metaContent{}.Validate(engine.Item{Aux: auxNamespace, Value: []byte{0xff}}), engine.ErrCorrupt)
	again, _ := open()
	require.Len(t, again.list(), 3)
	for i, ns := range n.list() {
		require.True(t, proto.Equal(ns, again.list()[i]))
	}
	require.NotNil(t, r.arena.Namespace(3), "the arena knows it")
}

// rig provides the storage that a state machine needs.
type rig struct {
	eng   *engine.Engine
	arena *arena.Arena
}

func newRig(t testing.TB) *rig {
	eng, err := engine.Open(engine.Config{Dir: "data", FS: memfs.New(), CacheBytes: 1 << 20})
	require.NoError(t, err)
	a, err := arena.New(arena.Config{HashSeed: 1, BootID: 7, Shards: 1, Slots: 8, LimitBytes: 16 << 20})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, errors.Join(eng.Close(), a.Close())) })
	return &rig{eng, a}
}

func command(t testing.TB, index uint64, cmd *kvdv1.Command) raft.Entry {
	data, err := proto.Marshal(cmd)
	require.NoError(t, err)
	return raft.Entry{Index: index, Term: 1, Data: data}
}
