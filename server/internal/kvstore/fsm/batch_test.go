package fsm

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

func encodeWrites(value string, keys ...string) (writes []byte) {
	for _, key := range keys {
		writes = layout.AppendWrite(writes, layout.Write{Key: []byte(key), Value: []byte(value)})
	}
	return writes
}

func batchCommand(template *kvdv1.PutOp, keys ...string) *kvdv1.Command {
	op := &kvdv1.BatchOp{Writes: encodeWrites("batched", keys...), Template: &kvdv1.BatchOp_Put{Put: template}}
	return &kvdv1.Command{LeaderUnixMs: 1, Op: &kvdv1.Command_Batch{Batch: op}}
}

func pageCommand(template *kvdv1.DeleteOp, keys ...string) *kvdv1.Command {
	op := &kvdv1.DeletePageOp{Writes: encodeWrites("", keys...), Template: template, More: len(keys) > 0}
	return &kvdv1.Command{LeaderUnixMs: 1, Op: &kvdv1.Command_DeletePage{DeletePage: op}}
}

// firstWrite returns the stamp of a writer that is new to a shard which has applied an entry.
func firstWrite() *kvdv1.WriterStamp {
	return &kvdv1.WriterStamp{WriterId: 9, OpenedAt: 1, Sequence: 1}
}

// successors returns replicas that have r's state through a snapshot and through a restart.
func (r *fixture) successors() []*fixture {
	other := newFixture(r.t, r.limits, r.bytes)
	r.send(other)
	require.NoError(r.t, r.eng.Flush())
	r.crash()
	return []*fixture{other, r}
}

func TestRetriedBatchKeepsEachResult(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	taken := r.applyOne(putCommand(1, put(1, "b", "old"))).(WriteResult).Version
	template := &kvdv1.PutOp{NamespaceId: 1, Writer: firstWrite(), Precondition: &kvdv1.Precondition{IfAbsent: true}}
	first := r.applyOne(batchCommand(template, "a", "b", "c")).(WriteResult)
	outcomes := []kvdv1.WriteOutcome{applied, kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT, applied}
	require.Equal(t, outcomes, first.Batch.GetOutcomes())
	require.Equal(t, []uint64{first.Version, taken, first.Version}, first.Batch.GetVersions())
	r.applyOne(deleteCommand(1, &kvdv1.DeleteOp{NamespaceId: 1, Key: []byte("b")}))

	for _, r := range r.successors() {
		retry := r.applyOne(batchCommand(template, "a", "b", "c")).(WriteResult)
		require.Equal(t, outcomes, retry.Batch.GetOutcomes())
		require.Equal(t, first.Batch.GetVersions(), retry.Batch.GetVersions())
		require.EqualValues(t, 2, r.shard.Usage(1).Keys)
	}
}

func TestRetriedPageKeepsItsCount(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	r.applyOne(batchCommand(&kvdv1.PutOp{NamespaceId: 1}, "a", "b", "d"))
	template := &kvdv1.DeleteOp{NamespaceId: 1, Writer: firstWrite()}
	r.applyOne(pageCommand(template, "a", "b", "c"))

	for _, r := range r.successors() {
		for _, listed := range [][]string{{"d"}, nil} { // what another leader finds
			page := r.applyOne(pageCommand(template, listed...)).(WriteResult).Page
			require.EqualValues(t, 2, page.GetKeys())
			require.EqualValues(t, 2*len("batched"), page.GetBytes())
			require.Equal(t, "c", string(page.GetResumeAfter()))
		}
		require.EqualValues(t, 1, r.shard.Usage(1).Keys)
	}
}

func TestBatchesAndPagesObeyTheLockFence(t *testing.T) {
	const fence = 7
	r := newFixture(t, smallLimits, 16<<20)
	r.applyOne(putCommand(1, put(1, "a", "old")))
	b := r.shard.Store.NewBatch()
	require.NoError(t, putRecord(b, auxLockState, lockStateKey(1), &kvdv1.LockStateRecord{Fence: fence}))
	require.NoError(t, b.Commit())
	for _, cmd := range []*kvdv1.Command{
		batchCommand(&kvdv1.PutOp{NamespaceId: 1, LockedAt: fence - 1}, "b", "c"),
		pageCommand(&kvdv1.DeleteOp{NamespaceId: 1, LockedAt: fence - 1}, "a"),
	} {
		require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_FENCED, r.applyOne(cmd).(WriteResult).Outcome)
		require.EqualValues(t, 1, r.shard.Usage(1).Keys)
	}
}

func TestInvalidBatchHasNoEffect(t *testing.T) {
	for name, keys := range map[string][]string{
		"one key twice": {"a", "b", "b"},
		"reserved key":  {"a", layout.ChunkPrefix + "x"},
	} {
		r := newFixture(t, smallLimits, 16<<20)
		entry := command(t, 2, batchCommand(&kvdv1.PutOp{NamespaceId: 1}, keys...))
		_, err := r.shard.Apply([]raft.Entry{entry}, entry.Index, entry.Term)
		require.ErrorIs(t, err, engine.ErrCorrupt, name)
		_, found := r.lookup(1, []byte("a"))
		require.Equal(t, layout.AnswerAbsent, found, name)
	}
}

func TestKeysOfABatchLeaveOneByOne(t *testing.T) {
	const expiry = 100
	r := newFixture(t, smallLimits, 16<<20)
	r.applyOne(batchCommand(&kvdv1.PutOp{NamespaceId: 1, Evictable: true, ExpiresUnixMs: expiry}, "a", "b", "c"))
	r.applyOne(deleteCommand(1, &kvdv1.DeleteOp{NamespaceId: 1, Key: []byte("b")}))

	var listed []string
	require.NoError(t, r.shard.ScanEvictable(1, 0, func(record *kvdv1.EvictableRecord) bool {
		listed = append(listed, string(record.GetKey()))
		return true
	}))
	require.Equal(t, []string{"a", "c"}, listed)
	expired, err := r.shard.Expired(expiry, 0, 10)
	require.NoError(t, err)
	require.Len(t, expired.GetKeys(), 2)
}

func TestResultsOfBatchesAreBounded(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 16<<20)
	stamp := firstWrite()
	b := r.shard.Store.NewBatch()
	defer b.Discard()
	require.NoError(t, r.shard.writers.register(b, 2, 1, stamp, ""))
	result := WriteResult{Batch: &kvdv1.BatchResult{Outcomes: make([]kvdv1.WriteOutcome, layout.MaxBatchWrites)}}
	const kept = 256
	for ; stamp.Sequence <= kept+1; stamp.Sequence++ {
		require.NoError(t, r.shard.writers.record(b, stamp, 1, result))
	}
	for sequence, expired := range map[uint64]bool{1: true, 2: false} {
		stamp.Sequence = sequence
		got, _ := r.shard.writers.lookup(stamp, "")
		require.Equal(t, expired, got.Outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED, fmt.Sprint(sequence))
	}
}

func TestResultsOfAllWritersAreBounded(t *testing.T) {
	result := WriteResult{Batch: &kvdv1.BatchResult{Outcomes: make([]kvdv1.WriteOutcome, layout.MaxBatchWrites)}}
	limits := defaultWriterLimits
	limits.detailBytes = 2 * result.detailBytes()
	r := newFixture(t, limits, 16<<20)
	b := r.shard.Store.NewBatch()
	defer b.Discard()
	stampOf := func(id uint64) *kvdv1.WriterStamp { return &kvdv1.WriterStamp{WriterId: id, OpenedAt: 1, Sequence: 1} }
	// The oldest writer has made only a single write, so removing it would free nothing.
	for i, result := range []WriteResult{{}, result, result, result} {
		stamp := stampOf(uint64(i + 1))
		require.NoError(t, r.shard.writers.register(b, 2, int64(i), stamp, ""))
		require.NoError(t, r.shard.writers.record(b, stamp, int64(i), result))
	}
	for id, expired := range map[uint64]bool{1: false, 2: true, 3: false, 4: false} {
		got, _ := r.shard.writers.lookup(stampOf(id), "")
		require.Equal(t, expired, got.Outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED, fmt.Sprint(id))
	}
}
