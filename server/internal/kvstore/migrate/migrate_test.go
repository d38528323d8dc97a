package migrate

import (
	"encoding/binary"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/memfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	shard = 1 // the only one
	// firstIndex is the index of the first entry after a group's initial state.
	firstIndex = 2
	// minPayloadBytes puts the entries with long metadata in the value log.
	minPayloadBytes = 512

	plainNamespace     = 1
	evictableNamespace = 2
)

var discard = slog.New(slog.DiscardHandler)

func TestEachFormatHasAStep(t *testing.T) {
	require.Len(t, steps, int(compat.DataDir.Max-compat.DataDir.Min))
	for i, s := range steps {
		require.Equal(t, compat.DataDir.Min+uint32(i)+1, s.format)
	}
}

func openEngine(t *testing.T, fs vfs.FS) *engine.Engine {
	e, err := engine.Open(engine.Config{
		Dir:               "data",
		FS:                fs,
		DiskSlowAfter:     -1,
		DisableWALPrefill: true,
		KeepIncoming:      true,
		MemTableBytes:     1 << 20,
		MinPayloadBytes:   minPayloadBytes,
	})
	require.NoError(t, err)
	return e
}

func newArena(t *testing.T) *arena.Arena {
	a, err := arena.New(arena.Config{BootID: 1, Shards: 1, Slots: 8, LimitBytes: 8 << 20})
	require.NoError(t, err)
	return a
}

// A history holds the commands of the meta group and of the shard.
type history [2][]*kvdv1.Command

// randomHistory returns commands of all kinds that a format has changed.
func randomHistory(r *rand.Rand, length int) (h history) {
	for i := range length {
		name := fmt.Sprint("runs-", i)
		op := &kvdv1.NamespaceOp{Create: &kvdv1.NamespaceInfo{Name: name, Origin: "s3://b/" + name + "/", Writable: true}}
		if i%4 == 3 {
			op = &kvdv1.NamespaceOp{Drop: 1 + r.Uint32N(uint32(i))}
		}
		h[0] = append(h[0], &kvdv1.Command{Op: &kvdv1.Command_Namespace{Namespace: op}})
		h[shard] = append(h[shard], &kvdv1.Command{LeaderUnixMs: int64(i), Op: &kvdv1.Command_Put{Put: randomPut(r)}})
	}
	return h
}

func randomPut(r *rand.Rand) *kvdv1.PutOp {
	put := &kvdv1.PutOp{NamespaceId: plainNamespace, Key: fmt.Append(nil, r.IntN(8))}
	note := strings.Repeat("x", r.IntN(2*minPayloadBytes))
	switch r.IntN(3) {
	case 0:
		put.Increment = &kvdv1.Increment{Delta: 1}
		put.Attributes = layout.Attributes{Metadata: map[string]string{"note": note}}.Encode()
	case 1:
		put.NamespaceId = evictableNamespace
		put.Evictable = true
		put.Value = []byte(note)
	case 2:
		m := layout.Manifest{Size: 3 * layout.ChunkSize, ChunkSize: layout.ChunkSize}
		for range 3 {
			m.Receipts = append(m.Receipts, layout.Receipt{Owner: 1 + r.Uint64N(3), Nonce: 1})
		}
		put.NamespaceId = evictableNamespace
		put.Evictable = true
		put.Manifest = true
		put.Value = m.Encode()
	}
	return put
}

// inFormat returns a command that does today what cmd did in an older format.
func inFormat(cmd *kvdv1.Command, format uint32) *kvdv1.Command {
	cmd = proto.CloneOf(cmd)
	switch put := cmd.GetPut(); {
	case put.GetIncrement() != nil && format < 14:
		put.IncrementMetadata = kvdv1.IncrementMetadata_INCREMENT_METADATA_KEEP
	case put.GetIncrement() != nil && format == 14:
		put.IncrementMetadata = kvdv1.IncrementMetadata_INCREMENT_METADATA_DROP
	case cmd.GetNamespace() != nil && format < 14:
		cmd.GetNamespace().Unrecorded = true
	}
	return cmd
}

func marshal(t *testing.T, m proto.Message) []byte {
	data, err := proto.Marshal(m)
	require.NoError(t, err)
	return data
}

// apply applies the commands of a group that follow its applied index.
func apply(t *testing.T, e *engine.Engine, group uint64, commands [][]byte) {
	memory := newArena(t)
	defer memory.Close()
	var machine *fsm.StateMachine
	if group == 0 {
		machine = fsm.New(0, e.Group(0), meta.State{
			Namespaces: meta.NewNamespaces(memory),
			Tokens:     meta.NewTokens(nil),
			Registry:   meta.NewRegistry(func(uint64, []*kvdv1.NodeRecord) {}),
			Shards:     meta.NewShardMap(&kvdv1.ClusterSpec{}, func() {}),
			StateLease: &meta.StateLease{},
			Store:      e.Group(0),
		})
	} else {
		record, err := memory.NewRecord(group, 1, 1)
		require.NoError(t, err)
		cfg := fsm.ShardConfig{Number: shard, NumShards: 1, Store: e.Group(group), Arena: memory, Record: record}
		machine = fsm.NewShard(cfg).StateMachine
	}
	_, err := machine.Open()
	require.NoError(t, err)
	for i, data := range commands {
		index := uint64(firstIndex + i)
		_, err := machine.Apply([]raft.Entry{{Index: index, Term: 1, Data: data}}, index, 1)
		require.NoError(t, err)
	}
	require.NoError(t, machine.Close())
}

// writeReplica writes a directory of the given format, whose logs have all of h, and whose states have
// its first commands.
func writeReplica(t *testing.T, fs vfs.FS, format uint32, h history, applied int) {
	e := openEngine(t, fs)
	for group, commands := range h {
		group := uint64(group)
		b := e.Group(group).NewBatch()
		conf := &raftpb.ConfState{Voters: []uint64{1}}
		require.NoError(t, b.SetMeta(engine.Meta{Applied: firstIndex - 1, AppliedTerm: 1, Conf: conf}))
		require.NoError(t, b.Commit())
		var entries []*raftpb.Entry
		var effects [][]byte
		for i, cmd := range commands {
			entries = append(entries, raft.ProposalEntry(uint64(firstIndex+i), 1, marshal(t, cmd)))
			effects = append(effects, marshal(t, inFormat(cmd, format)))
		}
		log := e.NewLogBatch()
		require.NoError(t, log.Reset(group, firstIndex-1, 1))
		require.NoError(t, log.Append(group, entries))
		require.NoError(t, log.Commit(true))
		apply(t, e, group, effects[:applied])
	}
	if format == 12 {
		listAsInFormat12(t, e.Group(shard))
	}
	require.NoError(t, e.SetFormat(format))
	require.NoError(t, e.Close())
}

func listAsInFormat12(t *testing.T, g *engine.Group) {
	const ownedKind = 'O'
	b := g.NewBatch()
	require.NoError(t, g.ScanAux(ownedKind, nil, nil, func(key, _ []byte) (bool, error) {
		return true, b.DeleteAux(ownedKind, key)
	}))
	require.NoError(t, g.ScanAux(oldEvictableKind, nil, nil, func(key, value []byte) (bool, error) {
		record := &kvdv1.EvictableRecord{}
		require.NoError(t, proto.Unmarshal(value, record))
		record.Key = key[oldEvictableKeySize:]
		record.Shares = nil
		require.NoError(t, b.DeleteAux(oldEvictableKind, key))
		return true, b.PutAux(oldEvictableKind, key[:oldEvictableKeySize], marshal(t, record))
	}))
	require.NoError(t, b.Commit())
}

// finish migrates a directory, applies its logs to their ends, and returns the hash of each group's state.
func finish(t *testing.T, fs vfs.FS) (hashes [2]uint64) {
	e := openEngine(t, fs)
	require.NoError(t, Run(e, 1, discard))
	require.Equal(t, compat.DataDir.Max, e.Format())
	for group := range uint64(len(hashes)) {
		log, err := e.OpenLog(group)
		require.NoError(t, err)
		entries, err := e.LogEntries(group, firstIndex, log.Last+1, 1<<30)
		require.NoError(t, err)
		var commands [][]byte
		for _, entry := range entries {
			commands = append(commands, raft.ProposalData(entry))
		}
		apply(t, e, group, commands)
		snapshot, err := e.Group(group).OpenSnapshot()
		require.NoError(t, err)
		hashes[group], err = snapshot.Hash(t.Context())
		require.NoError(t, err)
		require.NoError(t, snapshot.Close())
	}
	require.NoError(t, e.Check())
	require.NoError(t, e.Close())
	return hashes
}

// expectedHashes returns the result of finish for a replica that has applied all of h as a build of the
// given format did, but has always had the newest format.
func expectedHashes(t *testing.T, h history, format uint32) [2]uint64 {
	var today history
	for group, commands := range h {
		for _, cmd := range commands {
			today[group] = append(today[group], inFormat(cmd, format))
		}
	}
	fs := vfs.NewMem()
	writeReplica(t, fs, compat.DataDir.Max, today, 0)
	return finish(t, fs)
}

func TestReplicasAgreeWhereverTheyMigrate(t *testing.T) {
	r := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	const length = 60
	h := randomHistory(r, length)
	for format := compat.DataDir.Min; format <= compat.DataDir.Max; format++ {
		want := expectedHashes(t, h, format)
		for _, applied := range []int{0, r.IntN(length), length} {
			fs := vfs.NewMem()
			writeReplica(t, fs, format, h, applied)
			require.Equal(t, want, finish(t, fs), "format %d, with %d commands applied", format, applied)
		}
	}
	// The comparison means something only if the formats differ for this history.
	before, after := expectedHashes(t, h, 13), expectedHashes(t, h, compat.DataDir.Max)
	require.NotEqual(t, before[0], after[0])
	require.NotEqual(t, before[shard], after[shard])
}

func TestCrashAtAnyPoint(t *testing.T) {
	r := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	const length = 40
	h := randomHistory(r, length)
	fs := memfs.New()
	writeReplica(t, fs, compat.DataDir.Min, h, length/2)

	var mu sync.Mutex
	var crashes []vfs.FS
	crashBeforeWrite := errorfs.InjectorFunc(func(op errorfs.Op) error {
		mu.Lock()
		defer mu.Unlock()
		if op.Kind.ReadOrWrite() == errorfs.OpIsWrite && (!testutil.Brief() || r.IntN(8) == 0) {
			crashes = append(crashes, fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 50 * r.IntN(3), RNG: r}))
		}
		return nil
	})
	e := openEngine(t, errorfs.Wrap(fs, crashBeforeWrite))
	require.NoError(t, Run(e, 1, discard))
	require.NoError(t, e.Close())

	want := expectedHashes(t, h, compat.DataDir.Min)
	require.NotEmpty(t, crashes)
	for i, crashed := range crashes {
		require.Equal(t, want, finish(t, crashed), "crash %d", i)
	}
}

func TestManyEvictableValues(t *testing.T) {
	var h history
	for i := range 2*recordsPerBatch + 1 {
		key := binary.BigEndian.AppendUint16(nil, uint16(i))
		put := &kvdv1.PutOp{NamespaceId: evictableNamespace, Key: key, Evictable: true}
		h[0] = append(h[0], &kvdv1.Command{Op: &kvdv1.Command_Shard{Shard: &kvdv1.ShardOp{}}})
		h[shard] = append(h[shard], &kvdv1.Command{Op: &kvdv1.Command_Put{Put: put}})
	}
	fs := vfs.NewMem()
	writeReplica(t, fs, 12, h, len(h[shard]))
	require.Equal(t, expectedHashes(t, h, 12), finish(t, fs))
}

func TestPartialSnapshotIsDiscarded(t *testing.T) {
	fs := vfs.NewMem()
	e := openEngine(t, fs)
	snapshot, err := e.NewIncoming(shard)
	require.NoError(t, err)
	require.NoError(t, snapshot.Save(nil))
	require.NoError(t, snapshot.Suspend())
	require.NoError(t, e.SetFormat(compat.DataDir.Min))
	require.NoError(t, e.Close())

	for range 2 {
		e = openEngine(t, fs)
		require.NoError(t, Run(e, 1, discard))
		require.Empty(t, e.RecoveredIncoming())
		require.NoError(t, e.Close())
	}
}

func TestOlderSuccessorKeepsItsInitialIndex(t *testing.T) {
	for _, c := range []struct {
		name       string
		format     uint32
		generation uint64
		isOne      bool
	}{
		{name: "first cluster", format: 12, generation: 0, isOne: true},
		{name: "older successor", format: 12, generation: 1, isOne: true},
		{name: "newer successor", format: 13, generation: 1, isOne: false},
	} {
		dir, err := datadir.Open(t.TempDir())
		require.NoError(t, err)
		require.NoError(t, dir.WriteJSON(datadir.IdentityFile, map[string]uint32{"format": c.format}))
		id := &datadir.Identity{Spec: &kvdv1.ClusterSpec{Format: kvdv1.SpecFormat, Generation: c.generation}}
		require.NoError(t, Identity(dir.Path(), id))
		require.Equal(t, c.isOne, meta.InitialIndex(id.Spec, shard) == 1, c.name)
		require.NoError(t, dir.Close())
	}
}
