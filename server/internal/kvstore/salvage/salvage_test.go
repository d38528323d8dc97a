package salvage

import (
	"errors"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/faultfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// replicaLog describes a replica in a group whose voters are nodes 1 to 3. It has applied index 1.
type replicaLog struct {
	terms      []uint64 // terms of the log entries from index 2
	commit     uint64
	confChange bool // the entry at index 2 changes the configuration
	damaged    bool
}

func (s replicaLog) write(t *testing.T, e *engine.Engine, group uint64) {
	b := e.Group(group).NewBatch()
	require.NoError(t, b.Put(1, []byte("k"), engine.Value{Data: []byte("v"), Version: 1}))
	require.NoError(t,
		b.SetMeta(engine.Meta{Applied: 1, AppliedTerm: 1, Conf: &raftpb.ConfState{Voters: []uint64{1, 2, 3}}}))
	require.NoError(t, b.Commit())
	log := e.NewLogBatch()
	require.NoError(t, log.Reset(group, 1, 1))
	var entries []*raftpb.Entry
	for i, term := range s.terms {
		entries = append(entries, &raftpb.Entry{Index: new(uint64(i + 2)), Term: &term, Data: []byte("data")})
	}
	if s.confChange {
		entries[0].Type = raftpb.EntryConfChangeV2.Enum()
	}
	require.NoError(t, log.Append(group, entries))
	require.NoError(t, log.SetHardState(group, &raftpb.HardState{Term: new(uint64(9)), Commit: new(max(s.commit, 1))}))
	require.NoError(t, log.Commit(true))
}

func openEngine(t *testing.T, fs vfs.FS, dir string) *engine.Engine {
	cfg := engineConfig(dir)
	cfg.FS, cfg.CacheBytes = fs, 1<<20
	e, err := engine.Open(cfg)
	require.NoError(t, err)
	return e
}

func TestChoose(t *testing.T) {
	short, long := replicaLog{terms: []uint64{1}}, replicaLog{terms: []uint64{1, 1, 1}}
	complete, uncertain := Report{Complete: []uint32{1}}, Report{Uncertain: []uint32{1}}
	for name, tc := range map[string]struct {
		nodes  []uint64
		logs   []replicaLog
		chosen uint64
		want   Report
	}{
		"no replicaLog": {want: Report{Lost: []uint32{1}}},
		"longer log":    {nodes: []uint64{1, 2}, logs: []replicaLog{short, long}, chosen: 2, want: complete},
		"later term": {
			nodes:  []uint64{1, 2},
			logs:   []replicaLog{long, {terms: []uint64{2}}},
			chosen: 2,
			want:   complete,
		},
		"minority":        {nodes: []uint64{1}, logs: []replicaLog{long}, chosen: 1, want: uncertain},
		"non-voter":       {nodes: []uint64{1, 4}, logs: []replicaLog{short, long}, chosen: 4, want: uncertain},
		"same node twice": {nodes: []uint64{1, 1}, logs: []replicaLog{short, long}, chosen: 1, want: uncertain},
		"damaged voter": {
			nodes:  []uint64{1, 2},
			logs:   []replicaLog{long, {terms: short.terms, damaged: true}},
			chosen: 1,
			want:   uncertain,
		},
		"lost end of log": {
			nodes:  []uint64{1, 2},
			logs:   []replicaLog{long, {terms: short.terms, commit: 9}},
			chosen: 1,
			want:   uncertain,
		},
		"voters are changing": {
			nodes:  []uint64{1, 2},
			logs:   []replicaLog{short, {terms: long.terms, confChange: true}},
			chosen: 2,
			want:   uncertain,
		},
	} {
		t.Run(name, func(t *testing.T) {
			var from survivors
			defer from.close()
			for i, s := range tc.logs {
				e := openEngine(t, vfs.NewMem(), "data")
				from.cleanup = append(from.cleanup, e.Close)
				s.write(t, e, 1)
				from.all = append(from.all, &survivor{id: &datadir.Identity{NodeID: tc.nodes[i]}, engine: e, damaged: s.damaged})
			}
			var got Report
			replicas, err := from.replicas(1, &Report{})
			require.NoError(t, err)
			r, err := choose(1, replicas, &got)
			require.NoError(t, err)
			if tc.chosen != 0 {
				require.Equal(t, tc.chosen, r.id.NodeID)
			}
			require.Equal(t, tc.want, got)
		})
	}
}

func TestShortageGivesUpNoData(t *testing.T) {
	fs := vfs.NewMem()
	e := openEngine(t, fs, "data")
	replicaLog{terms: []uint64{1, 1}}.write(t, e, 1)
	b := e.Group(1).NewBatch()
	require.NoError(t, b.Put(1, []byte("large"), engine.Value{Data: make([]byte, 64<<10), Version: 1}))
	require.NoError(t, b.SetMeta(engine.Meta{Applied: 1, AppliedTerm: 1, Conf: &raftpb.ConfState{Voters: []uint64{1}}}))
	require.NoError(t, errors.Join(b.Commit(), e.Close()))
	for shortage := range faultfs.Shortages(testutil.Seed(t)) {
		toggle := &errorfs.Toggle{Injector: shortage}
		e := openEngine(t, errorfs.Wrap(fs, toggle), "data")
		from := survivors{all: []*survivor{{id: &datadir.Identity{NodeID: 1}, engine: e}}}
		toggle.On()
		var report Report
		replicas, err := from.replicas(1, &report)
		if err == nil {
			_, err = choose(1, replicas, &report)
		}
		toggle.Off()
		if err == nil {
			require.Equal(t, Report{Complete: []uint32{1}}, report, "%v", shortage)
		}
		require.NoError(t, e.Close())
	}
}

func TestRun(t *testing.T) {
	from, into := t.TempDir(), t.TempDir()
	dir, err := datadir.Open(from)
	require.NoError(t, err)
	e := openEngine(t, vfs.Default, from)
	for group := range uint64(2) { // shard 2 has no replicaLog
		replicaLog{terms: []uint64{1, 2}, confChange: true}.write(t, e, group)
	}
	old := recoveredSpec(&kvdv1.ClusterSpec{Shards: 2, Replication: 1, HashSeed: 7})
	require.NoError(t, errors.Join(e.Close(), dir.SaveIdentity(&datadir.Identity{Spec: old, NodeID: 1, Opened: true})))

	_, err = Run(t.Context(), []string{from}, into)
	require.ErrorIs(t, err, datadir.ErrLocked, "the node is still running")
	require.NoError(t, dir.Close())
	_, err = Run(t.Context(), []string{from}, from)
	require.ErrorIs(t, err, datadir.ErrInvalid, "the destination is not empty")
	report, err := Run(t.Context(), []string{from}, into)
	require.NoError(t, err)
	require.Equal(t, []uint32{2}, report.Lost)

	id, err := datadir.ReadIdentity(into)
	require.NoError(t, err)
	require.NotEqual(t, old.GetClusterId(), id.Spec.GetClusterId())
	require.EqualValues(t, 7, id.Spec.GetHashSeed(), "keys must stay in their shards")
	e = openEngine(t, vfs.Default, into)
	defer func() { require.NoError(t, e.Close()) }()
	for group, commit := range []uint64{4, 3, 1} { // the meta group also records the loss
		state, err := e.Group(uint64(group)).Meta()
		require.NoError(t, err)
		require.Equal(t, []uint64{id.NodeID}, state.Conf.GetVoters())
		log, err := e.OpenLog(uint64(group))
		require.NoError(t, err)
		require.Equal(t, commit, log.Hard.GetCommit(), "the whole log must be committed")
	}
	v, _, err := e.Group(1).Get(1, []byte("k"))
	require.NoError(t, err)
	require.Equal(t, "v", string(v.Data))
	entries, err := e.LogEntries(1, 2, 4, batchBytes)
	require.NoError(t, err)
	require.Equal(t, raftpb.EntryNormal, entries[0].GetType(), "replay must not restore the old voters")
	require.Empty(t, entries[0].GetData())
	require.Equal(t, "data", string(entries[1].GetData()))
}
