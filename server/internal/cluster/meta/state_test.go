package meta

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

// fixture is the meta group of a two-node cluster without Raft: the test supplies the log entries.
type fixture struct {
	State
	t        *testing.T
	arena    *arena.Arena
	machine  *fsm.StateMachine
	index    uint64 // index of the last entry
	notified uint64 // log index last passed to the registry's onChange callback
}

var testSpec = &kvdv1.ClusterSpec{Shards: 2, Replication: 1, Nodes: []*kvdv1.NodeRecord{
	{NodeId: 1, Incarnation: 11, Address: "a:1", State: Active},
	{NodeId: 2, Incarnation: 12, Address: "b:1", State: Active},
}}

func newFixture(t *testing.T) *fixture {
	eng, err := engine.Open(engine.Config{Dir: "data", FS: memfs.New(), CacheBytes: 1 << 20, DisableWALPrefill: true})
	require.NoError(t, err)
	a, err := arena.New(arena.Config{HashSeed: 1, BootID: 7, Shards: 1, Slots: 8, LimitBytes: 16 << 20})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, errors.Join(eng.Close(), a.Close())) })
	f := &fixture{State: State{Store: eng.Group(0)}, t: t, arena: a, index: 1}
	b, conf := f.Store.NewBatch(), &raftpb.ConfState{Voters: []uint64{1}}
	require.NoError(t, b.SetMeta(engine.Meta{Applied: 1, AppliedTerm: 1, ConfigID: 1, Conf: conf}))
	require.NoError(t, Bootstrap(b, testSpec))
	require.NoError(t, b.Commit())
	f.reopen()
	return f
}

// reopen discards the caches and loads them from the store.
func (f *fixture) reopen() {
	f.Namespaces, f.Tokens, f.Shards = NewNamespaces(f.arena), NewTokens(nil), NewShardMap(testSpec, func() {})
	f.Registry = NewRegistry(func(index uint64, _ []*kvdv1.NodeRecord) { f.notified = index })
	f.StateLease = &StateLease{}
	f.machine = fsm.New(0, f.Store, f.State)
	_, err := f.machine.Open()
	require.NoError(f.t, err)
}

func (f *fixture) tryApply(cmds ...*kvdv1.Command) ([]any, error) {
	var entries []raft.Entry
	for _, cmd := range cmds {
		data, err := proto.Marshal(cmd)
		require.NoError(f.t, err)
		f.index++
		entries = append(entries, raft.Entry{Index: f.index, Term: 1, Data: data})
	}
	return f.machine.Apply(entries, f.index, 1)
}

func (f *fixture) apply(cmds ...*kvdv1.Command) []any {
	results, err := f.tryApply(cmds...)
	require.NoError(f.t, err)
	return results
}

func TestUnsupportedCommand(t *testing.T) {
	for _, cmd := range []*kvdv1.Command{
		{Op: &kvdv1.Command_Put{Put: &kvdv1.PutOp{}}},
		{Op: &kvdv1.Command_Namespace{Namespace: &kvdv1.NamespaceOp{}}},
		{Op: &kvdv1.Command_Token{Token: &kvdv1.TokenOp{}}},
		{Op: &kvdv1.Command_Node{Node: &kvdv1.NodeOp{}}},
	} {
		_, err := newFixture(t).tryApply(cmd)
		require.ErrorIs(t, err, engine.ErrFormat, "%v", cmd)
	}
}

func TestValidateRejectsGarbage(t *testing.T) {
	for _, kind := range []byte{auxNamespace, auxToken, auxNode, auxShard} {
		require.ErrorIs(t, State{}.Validate(engine.Item{Aux: kind, Value: []byte{0xff}}), engine.ErrCorrupt)
	}
}

func TestNamespaces(t *testing.T) {
	f := newFixture(t)
	create := func(name string) *kvdv1.Command {
		op := &kvdv1.NamespaceOp{Create: &kvdv1.NamespaceInfo{Name: name, Immutable: true}}
		return &kvdv1.Command{Op: &kvdv1.Command_Namespace{Namespace: op}}
	}
	got := f.apply(create("a"), create("b"), create("a"))
	for i, id := range []uint32{2, 3, 2} {
		require.Equal(t, id, got[i].(NamespaceResult).Info.GetId())
		require.Equal(t, i == 2, got[i].(NamespaceResult).Existed)
	}
	require.NotNil(t, f.arena.Namespace(3), "the namespace is opened in the arena")
	before := f.Namespaces.List()
	f.reopen()
	require.Equal(t, 3, f.Namespaces.Count())
	require.EqualExportedValues(t, before, f.Namespaces.List())
}

func TestShardMap(t *testing.T) {
	f := newFixture(t)
	require.Equal(t, []uint64{2}, f.Shards.Observed(2).GetVoters(), "the initial placement is round-robin")
	f.apply(&kvdv1.Command{Op: &kvdv1.Command_Shard{Shard: &kvdv1.ShardOp{
		Placements: []*kvdv1.DesiredPlacement{{Shard: 1, Nodes: []uint64{2}}, {Shard: 3, Nodes: []uint64{1}}},
		Reports: []*kvdv1.ShardReport{
			{Shard: 2, ConfigId: 9, Voters: []uint64{1}},
			{Shard: 2, ConfigId: 8, Voters: []uint64{2}},
			{Shard: 2, ConfigId: 10},
		},
	}}})
	for range 2 {
		require.Equal(t, []uint64{2}, f.Shards.Desired(1))
		require.Nil(t, f.Shards.Desired(3), "an unknown shard is ignored")
		require.EqualValues(t, 9, f.Shards.Observed(2).GetConfigId(), "stale and empty reports are ignored")
		f.reopen()
	}
}
