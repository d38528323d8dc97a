package fsm

import (
	"fmt"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

const hashSeed = 0x5eed

// fixture is a Shard with a real engine and arena. The test plays the role of Raft.
type fixture struct {
	t      testing.TB
	fs     *memfs.FS
	limits writerLimits
	bytes  uint64 // arena size
	shards uint32

	dir         string // if set, a real directory that replaces fs
	regionBytes uint64 // size of the arena's regions, or 0 for the default

	eng    *engine.Engine
	arena  *arena.Arena
	record *arena.Record
	shard  *Shard
}

func newFixture(t testing.TB, limits writerLimits, arenaBytes uint64) *fixture {
	r := &fixture{t: t, fs: memfs.New(), limits: limits, bytes: arenaBytes, shards: 1}
	r.open()
	t.Cleanup(r.close)
	return r
}

func (r *fixture) open() {
	var err error
	cfg := engine.Config{Dir: "data", FS: r.fs, CacheBytes: 1 << 20, DisableWALPrefill: true}
	if r.dir != "" {
		cfg = engine.Config{Dir: r.dir, DisableWALPrefill: true}
	}
	r.eng, err = engine.Open(cfg)
	require.NoError(r.t, err)
	r.arena, err = arena.New(arena.Config{
		HashSeed:       hashSeed,
		BootID:         7,
		Shards:         r.shards,
		Slots:          8,
		LimitBytes:     r.bytes,
		MinRegionBytes: r.regionBytes,
		MaxRegionBytes: r.regionBytes,
		ReuseDelay:     time.Nanosecond,
	})
	require.NoError(r.t, err)
	r.record, err = r.arena.NewRecord(1, 1, 1)
	require.NoError(r.t, err)
	g := r.eng.Group(1)
	meta, err := g.Meta()
	require.NoError(r.t, err)
	if meta.Conf == nil {
		b := g.NewBatch()
		require.NoError(r.t, b.SetMeta(engine.Meta{
			Applied:     1,
			AppliedTerm: 1,
			ConfigID:    1,
			Conf:        &raftpb.ConfState{Voters: []uint64{1}},
		}))
		require.NoError(r.t, b.Commit())
		require.NoError(r.t, r.eng.Flush())
	}
	r.shard = NewShard(ShardConfig{
		Number:    1,
		HashSeed:  hashSeed,
		NumShards: r.shards,
		Store:     g,
		Arena:     r.arena,
		Record:    r.record,
	})
	r.shard.writers.limits = r.limits
	st, err := r.shard.Open()
	require.NoError(r.t, err)
	require.Equal(r.t, st.Index, r.shard.AppliedIndex())
}

func (r *fixture) close() {
	require.NoError(r.t, r.shard.Close())
	require.NoError(r.t, r.eng.Close())
	require.NoError(r.t, r.arena.Close())
}

// crash discards unsynced data and reopens the shard.
func (r *fixture) crash() {
	left := r.fs.CrashClone(vfs.CrashCloneCfg{})
	r.close()
	r.fs = left
	r.open()
}

// command encodes cmd as a Raft log entry with the given index.
func command(t testing.TB, index uint64, cmd *kvdv1.Command) raft.Entry {
	data, err := proto.Marshal(cmd)
	require.NoError(t, err)
	return raft.Entry{Index: index, Term: 1, Data: data}
}

func (r *fixture) apply(entries ...raft.Entry) []any {
	results, err := r.shard.Apply(entries, entries[len(entries)-1].Index, 1)
	require.NoError(r.t, err)
	require.Len(r.t, results, len(entries))
	return results
}

// applyOne applies a single command at the next index.
func (r *fixture) applyOne(cmd *kvdv1.Command) any {
	return r.apply(command(r.t, r.shard.AppliedIndex()+1, cmd))[0]
}

func (r *fixture) memory(namespace uint32) layout.Memory {
	regions := map[rdma.RegionID]*rdma.Memory{}
	if n := r.arena.Namespace(namespace); n != nil {
		regions = n.Regions()
	}
	return func(region uint32, offset, length uint64) []byte {
		m := regions[rdma.RegionID(region)]
		if m == nil || offset+length > m.Size() {
			return nil
		}
		return m.Bytes()[offset:][:length]
	}
}

// lookup finds a key as a client does, using only registered memory.
func (r *fixture) lookup(namespace uint32, key []byte) (layout.Object, layout.AnswerKind) {
	sp := r.shard.Space(namespace)
	if sp == nil {
		return layout.Object{}, layout.AnswerAbsent
	}
	table, _, ok := sp.Table()
	if !ok {
		return layout.Object{}, layout.AnswerAbsent
	}
	answer := layout.DecodeAnswer(layout.AnswerQuery(r.memory(namespace),
		layout.AppendQuery(nil, table, hashSeed, key), nil))
	if answer.Kind != layout.AnswerFound {
		return layout.Object{}, answer.Kind
	}
	o, verdict := layout.DecodeObject(answer.Object, hashSeed, answer.Place)
	require.Equal(r.t, layout.Valid, verdict)
	require.Equal(r.t, layout.StateLive, o.State)
	require.Equal(r.t, string(key), string(o.Key))
	return o, answer.Kind
}

// items returns the contents of a snapshot of the shard.
func (r *fixture) items() []string {
	s, err := r.eng.Group(1).OpenSnapshot()
	require.NoError(r.t, err)
	defer func() { require.NoError(r.t, s.Close()) }()
	var all []string
	require.NoError(r.t, s.Items(func(k, v []byte) error {
		all = append(all, fmt.Sprintf("%x=%x", k, v))
		return nil
	}))
	return all
}

// send takes a snapshot of r and installs it on the destination fixture.
func (r *fixture) send(to *fixture) {
	md, name := r.deliver(to)
	st, err := to.shard.InstallSnapshot(md, name)
	require.NoError(r.t, err)
	require.Equal(r.t, md.GetIndex(), st.Index)
}

// deliver copies a snapshot of r to the destination fixture without installing it.
func (r *fixture) deliver(to *fixture) (md *raftpb.SnapshotMetadata, name []byte) {
	s, err := r.eng.Group(1).OpenSnapshot()
	require.NoError(r.t, err)
	incoming, err := to.eng.NewIncoming(1)
	require.NoError(r.t, err)
	require.NoError(r.t, s.Items(func(k, v []byte) error {
		require.NoError(r.t, to.shard.ValidateItem(k, v))
		return incoming.Add(k, v)
	}))
	require.NoError(r.t, incoming.Finish())
	meta := s.Meta()
	require.NoError(r.t, s.Close())
	md = &raftpb.SnapshotMetadata{Index: &meta.Applied, Term: &meta.AppliedTerm, ConfState: meta.Conf}
	require.Equal(r.t, meta.Applied, incoming.Meta().Applied)
	name, ok := to.shard.AddPending(incoming, meta.Applied)
	require.True(r.t, ok)
	return md, name
}

func put(namespace uint32, key, value string) *kvdv1.PutOp {
	return &kvdv1.PutOp{NamespaceId: namespace, Key: []byte(key), Value: []byte(value)}
}

func putCommand(now int64, op *kvdv1.PutOp) *kvdv1.Command {
	return &kvdv1.Command{LeaderUnixMs: now, Op: &kvdv1.Command_Put{Put: op}}
}

func deleteCommand(now int64, op *kvdv1.DeleteOp) *kvdv1.Command {
	return &kvdv1.Command{LeaderUnixMs: now, Op: &kvdv1.Command_Delete{Delete: op}}
}

func expireCommand(now int64, op *kvdv1.ExpireOp) *kvdv1.Command {
	return &kvdv1.Command{LeaderUnixMs: now, Op: &kvdv1.Command_Expire{Expire: op}}
}
