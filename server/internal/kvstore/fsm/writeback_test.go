package fsm

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

func written(name string) []byte { return layout.WriteBackKey(1, []byte(name)) }

func (r *fixture) putWriteBack(name, value string, edits ...func(*kvdv1.PutOp)) WriteResult {
	op := &kvdv1.PutOp{NamespaceId: 1, Key: written(name), Value: []byte(value)}
	for _, edit := range edits {
		edit(op)
	}
	return r.applyOne(putCommand(0, op)).(WriteResult)
}

// putLarge commits blob n under a write-back key.
func (r *fixture) putLarge(n byte, name, contents string, edits ...func(*kvdv1.PutOp)) uint64 {
	begin := &kvdv1.BlobOp{Action: blobBegin, Id: blobID(n), NamespaceId: 1, Key: written(name), DeadlineUnixMs: 100}
	r.applyOne(&kvdv1.Command{Op: &kvdv1.Command_Blob{Blob: begin}})
	return r.commit(n, contents, append(edits, func(op *kvdv1.PutOp) { op.Key = written(name) })...).Version
}

func (r *fixture) deleteWriteBack(name string, unwritten uint64) WriteResult {
	op := &kvdv1.DeleteOp{
		NamespaceId: 1, Key: written(name), Precondition: &kvdv1.Precondition{UnwrittenVersion: unwritten},
	}
	return r.applyOne(deleteCommand(0, op)).(WriteResult)
}

const settled = 777

func (r *fixture) steps(term uint64, steps ...*kvdv1.WriteBackOp_Step) WriteResult {
	op := &kvdv1.WriteBackOp{NamespaceId: 1, Term: term, SettledUnixMs: settled, Steps: steps}
	return r.applyOne(&kvdv1.Command{Op: &kvdv1.Command_WriteBack{WriteBack: op}}).(WriteResult)
}

func (r *fixture) step(action kvdv1.WriteBackOp_Action, index uint64, originVersion string) {
	r.steps(1, &kvdv1.WriteBackOp_Step{
		Action: action, Index: index, Origin: &kvdv1.OriginState{Version: []byte(originVersion), Size: 3},
	})
}

// queued returns the queued changes, and checks that the queue index agrees with them.
func (r *fixture) queued() (changes []*kvdv1.Change) {
	var size int64
	requireSize := func(through uint64) {
		var count, bytes int64
		for _, d := range r.shard.Queue(1).Directories("", through) {
			count += d.Changes
			bytes += d.Bytes
		}
		require.EqualValues(r.t, len(changes), count)
		require.Equal(r.t, size, bytes)
	}
	require.NoError(r.t, r.shard.Queue(1).Scan(0, func(c *kvdv1.Change) bool {
		changes = append(changes, c)
		size += c.Size
		requireSize(c.Index)
		return true
	}))
	requireSize(r.shard.AppliedIndex())
	return changes
}

func (r *fixture) originState(name string) *kvdv1.OriginState {
	state, err := r.shard.Queue(1).OriginState(written(name))
	require.NoError(r.t, err)
	return state
}

func (r *fixture) watermark() uint64 {
	watermark, err := r.shard.Queue(1).Watermark()
	require.NoError(r.t, err)
	return watermark
}

// manifestAt returns the manifest that a client finds under a write-back key.
func (r *fixture) manifestAt(name string) (layout.Object, layout.Manifest) {
	o, kind := r.lookup(1, written(name))
	require.Equal(r.t, layout.AnswerFound, kind)
	m, err := layout.DecodeManifest(o.Value)
	require.NoError(r.t, err)
	return o, m
}

func TestQueueKeepsReplacedValues(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	r.step(kvdv1.WriteBackOp_ACTION_FREEZE, r.putWriteBack("k", "one").Version, "")
	large := r.putLarge(1, "k", "second")
	r.deleteWriteBack("k", 0)
	require.True(t, r.survivesSweep(1, 1000) && r.survivesSweep(1, 2000), "queued")

	restored := newFixture(t, defaultWriterLimits, 8<<20)
	r.send(restored)
	require.Equal(t, r.shard.Usage(1), restored.shard.Usage(1))
	require.EqualValues(t, 9, restored.shard.Usage(1).DirtyBytes)
	changes := restored.queued()
	require.Len(t, changes, 3)
	data, err := restored.shard.Queue(1).Data(changes[0])
	require.NoError(t, err)
	require.Equal(t, "one", string(data))
	require.Equal(t, changes[1].Index, changes[0].Next)
	require.True(t, changes[2].Delete)

	r.step(kvdv1.WriteBackOp_ACTION_FINISH, changes[0].Index, "v1")
	require.Equal(t, "v1", string(r.originState("k").Version), "although the value has been replaced")
	require.Equal(t, large-1, r.watermark())
	require.Zero(t, r.shard.Usage(1).CleanBytes)
	r.step(kvdv1.WriteBackOp_ACTION_FINISH, large, "v2")
	require.True(t, r.survivesSweep(1, 3000), "in the grace period")
	require.False(t, r.survivesSweep(1, 4000))
}

func TestSnapshotKeepsTheLatestRollback(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	lost := r.putWriteBack("k", "lost").Version
	r.steps(1, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_ROLLBACK, Index: lost, Lost: []uint64{lost}})

	restored := newFixture(t, defaultWriterLimits, 8<<20)
	r.send(restored)
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_ROLLED_BACK, restored.putWriteBack("marker", "").Outcome)
}

func TestChangeWaitsForWhatPrecededItsArrival(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	first := r.putWriteBack("a", "").Version
	r.putWriteBack("b", "")
	for term, name := range []string{"stale", "concurrent"} {
		r.putWriteBack(name, "", func(op *kvdv1.PutOp) { op.Arrival = &kvdv1.Arrival{Term: uint64(term), Commit: first} })
	}
	changes := r.queued()
	require.Equal(t, changes[1].Index, changes[2].After, "another leader may have acknowledged b")
	require.Equal(t, first, changes[3].After)

	r.step(kvdv1.WriteBackOp_ACTION_FINISH, changes[3].Index, "v")
	require.Less(t, r.watermark(), first)
}

func TestConditionsSeeTheOrigin(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	when := func(p *kvdv1.Precondition) func(*kvdv1.PutOp) { return func(op *kvdv1.PutOp) { op.Precondition = p } }
	require.Equal(t, WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT, Version: 99},
		r.putWriteBack("k", "x", when(&kvdv1.Precondition{IfAbsent: true, UnwrittenVersion: 99})))
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND, r.deleteWriteBack("k", 0).Outcome)
	require.Empty(t, r.queued())

	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, r.deleteWriteBack("k", 99).Outcome)
	_, m := r.manifestAt("k")
	require.True(t, m.IsTombstone())
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND, r.deleteWriteBack("k", 99).Outcome, "the record is newer")
	require.NotZero(t, r.putWriteBack("k", "x", when(&kvdv1.Precondition{IfAbsent: true, UnwrittenVersion: 99})).Version)
	require.EqualValues(t, 99, r.originState("k").Seen)

	r.putWriteBack("new", "x", when(&kvdv1.Precondition{IfAbsent: true}))
	r.step(kvdv1.WriteBackOp_ACTION_LEARN, r.shard.AppliedIndex(), "theirs")
	require.Empty(t, r.originState("new").Version, "the writer meant to replace nothing")
}

func TestOutstandingRequestsAreRemembered(t *testing.T) {
	const attempt, answered = kvdv1.WriteBackOp_ACTION_ATTEMPT, kvdv1.WriteBackOp_ACTION_ANSWERED
	r := newFixture(t, defaultWriterLimits, 8<<20)
	for name, test := range map[string]struct {
		actions []kvdv1.WriteBackOp_Action
		want    int64
	}{
		"once":     {actions: []kvdv1.WriteBackOp_Action{attempt}, want: 0},
		"answered": {actions: []kvdv1.WriteBackOp_Action{attempt, answered, attempt}, want: 0},
		"unknown":  {actions: []kvdv1.WriteBackOp_Action{attempt, attempt}, want: settled},
	} {
		index := r.putWriteBack(name, "x").Version
		for _, action := range append(test.actions, kvdv1.WriteBackOp_ACTION_FINISH) {
			r.step(action, index, "v")
		}
		require.Equal(t, test.want, r.originState(name).UnsettledUntilUnixMs, name)
	}
}

func TestStepsOfAnEarlierTermAreIgnored(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	finish := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FINISH, Index: r.putWriteBack("k", "x").Version}
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT, r.steps(0, finish).Outcome)
	require.Len(t, r.queued(), 1)
}

func TestOnlyCleanValuesAreEvictedOrForgotten(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	version := r.putWriteBack("k", "abc").Version
	forget := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FORGET, Key: written("k"), Index: version}
	r.step(kvdv1.WriteBackOp_ACTION_EVICT, version, "")
	r.steps(1, forget)
	o, _ := r.lookup(1, written("k"))
	require.Equal(t, "abc", string(o.Value))

	r.step(kvdv1.WriteBackOp_ACTION_FINISH, version, "v1")
	require.EqualValues(t, 3, r.shard.Usage(1).CleanBytes)
	r.step(kvdv1.WriteBackOp_ACTION_EVICT, version, "")
	require.Zero(t, r.shard.Usage(1).CleanBytes)
	o, m := r.manifestAt("k")
	require.Equal(t, layout.CacheScope{Seed: hashSeed, Namespace: 1}.Manifest([]byte("k"), "v1", 3), m)
	require.Equal(t, version, o.Version)
	require.Equal(t, layout.Attributes{ETag: layout.ETag(layout.Digest([]byte("abc")))}.Encode(), o.Attributes)

	r.steps(1, forget)
	_, kind := r.lookup(1, written("k"))
	require.Equal(t, layout.AnswerAbsent, kind)
	require.Nil(t, r.originState("k"))
}

// Each replica chooses by itself which entries to apply in one batch.
func TestEvictionDoesNotDependOnBatches(t *testing.T) {
	apart := newFixture(t, defaultWriterLimits, 8<<20)
	together := newFixture(t, defaultWriterLimits, 8<<20)
	var version uint64
	for _, r := range []*fixture{apart, together} {
		version = r.putWriteBack("k", "abc", func(op *kvdv1.PutOp) { op.ModifiedUnixMs = 5 }).Version
		r.step(kvdv1.WriteBackOp_ACTION_FINISH, version, "v1")
	}
	create := &kvdv1.PutOp{NamespaceId: 1, Key: written("k"), Precondition: &kvdv1.Precondition{IfAbsent: true}}
	step := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_EVICT, Index: version}
	op := &kvdv1.WriteBackOp{NamespaceId: 1, Term: 1, Steps: []*kvdv1.WriteBackOp_Step{step}}
	conflict := command(t, version+2, putCommand(0, create))
	evict := command(t, version+3, &kvdv1.Command{Op: &kvdv1.Command_WriteBack{WriteBack: op}})

	apart.apply(conflict)
	apart.apply(evict)
	together.apply(conflict, evict)
	require.Equal(t, apart.items(), together.items())
}

func TestCopyNamesItsSourceOnlyIfEqual(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	from := func(op *kvdv1.PutOp) { op.SourceKey = written("tmp") }
	source := r.putLarge(1, "tmp", "same")
	r.putLarge(2, "copy", "same", from)
	r.putLarge(3, "other", "different", from)
	require.Equal(t, source, r.queued()[1].SourceIndex)
	require.Zero(t, r.queued()[2].SourceIndex)
}

func TestUnindexedChangesCanBeDiscarded(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	r.putWriteBack("k", "x")
	r.deleteWriteBack("k", 0)
	b := r.shard.Store.NewBatch()
	require.NoError(t, b.DeleteAux(auxKeyChanges, written("k")))
	require.NoError(t, b.Commit())

	changes, err := r.shard.Queue(1).ChangesOf(written("k"))
	require.NoError(t, err)
	for _, c := range changes {
		r.step(kvdv1.WriteBackOp_ACTION_DISCARD, c.Index, "theirs")
	}
	require.Empty(t, r.queued())
}

func TestPurgeEmptiesTheQueue(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	r.step(kvdv1.WriteBackOp_ACTION_FINISH, r.putWriteBack("clean", "x").Version, "v")
	r.step(kvdv1.WriteBackOp_ACTION_FREEZE, r.putLarge(1, "dirty", "first"), "")
	r.putWriteBack("dirty", "second")
	r.applyOne(putCommand(0, put(2, "other", "value")))

	snap, err := r.shard.Store.OpenSnapshot()
	require.NoError(t, err)
	exported, _, err := ExportMeta(snap)
	require.NoError(t, err)
	require.NoError(t, snap.Close())
	require.EqualValues(t, 1, exported.Keys, "a backup has no write-back keys")

	for _, name := range []string{"", "clean", "dirty"} {
		o, _ := r.lookup(1, written(name))
		r.applyOne(expireCommand(0, &kvdv1.ExpireOp{
			Evict: true, Keys: []*kvdv1.ExpireOp_Key{{NamespaceId: 1, Key: written(name), Version: o.Version}},
		}))
	}
	require.Equal(t, Usage{ReplacedBytes: int64(len("first"))}, r.shard.Usage(1))
	require.False(t, r.survivesSweep(1, 1000) && r.survivesSweep(1, 2000))
	require.Zero(t, r.shard.Usage(1))
	for _, kind := range []byte{auxChange, auxSuperseded, auxClean, auxOrigin, auxKeyChanges} {
		require.NoError(t, r.shard.Store.ScanAux(kind, nil, nil, func(key, _ []byte) (bool, error) {
			t.Errorf("record %c %q remains", kind, key)
			return true, nil
		}))
	}
}
