package fsm

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	blobBegin = kvdv1.BlobOp_ACTION_BEGIN
	blobRenew = kvdv1.BlobOp_ACTION_RENEW
	blobAbort = kvdv1.BlobOp_ACTION_ABORT
	blobHold  = kvdv1.BlobOp_ACTION_HOLD
)

func blobID(n byte) []byte { return []byte{15: n} }

func (r *fixture) blob(action kvdv1.BlobOp_Action, n byte, deadline int64) any {
	return r.applyOne(&kvdv1.Command{Op: &kvdv1.Command_Blob{Blob: &kvdv1.BlobOp{
		Action:         action,
		Id:             blobID(n),
		NamespaceId:    1,
		Key:            []byte("key"),
		DeadlineUnixMs: deadline,
	}}})
}

func (r *fixture) commit(n byte, contents string, edits ...func(*kvdv1.PutOp)) WriteResult {
	m := layout.Manifest{
		ID:        layout.ValueID(blobID(n)),
		Size:      int64(len(contents)),
		ChunkSize: 1,
		Digest:    layout.Digest([]byte(contents)),
	}
	op := &kvdv1.PutOp{NamespaceId: 1, Key: []byte("key"), Value: m.Encode(), Manifest: true}
	for _, edit := range edits {
		edit(op)
	}
	return r.applyOne(putCommand(0, op)).(WriteResult)
}

const sweepGraceMs = 10

// survivesSweep runs garbage collection on blob n, and reports whether the shard still tracks
// the blob afterward.
func (r *fixture) survivesSweep(n byte, now int64) bool {
	op := &kvdv1.SweepOp{Due: [][]byte{blobID(n)}, GraceMs: sweepGraceMs}
	r.applyOne(&kvdv1.Command{LeaderUnixMs: now, Op: &kvdv1.Command_Sweep{Sweep: op}})
	rec, err := r.shard.Blob(blobID(n))
	require.NoError(r.t, err)
	return rec != nil
}

func TestBlobCommitsOnceToItsTarget(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	r.blob(blobBegin, 1, 100)
	require.Equal(t, blobClosed, r.commit(1, "x", func(op *kvdv1.PutOp) { op.NamespaceId = 2 }))
	require.Equal(t, blobClosed, r.commit(1, "x", func(op *kvdv1.PutOp) { op.Key = []byte("other") }))
	require.Equal(t, blobClosed, r.commit(1, "x", func(op *kvdv1.PutOp) { op.Owner = "other" }))

	stamp := func(op *kvdv1.PutOp) { op.Writer = &kvdv1.WriterStamp{WriterId: 7, OpenedAt: 1, Sequence: 1} }
	version := r.commit(1, "x", stamp).Version
	require.NotZero(t, version)
	require.Equal(t, version, r.commit(1, "x", stamp).Version, "a retry returns the original result")
	require.Equal(t, blobClosed, r.commit(1, "x"))
	require.Equal(t, blobClosed, r.blob(blobAbort, 1, 0))
	require.Equal(t, blobClosed, r.blob(blobRenew, 1, 100))
	require.True(t, r.survivesSweep(1, 1000))

	r.blob(blobBegin, 2, 100)
	r.blob(blobAbort, 2, 0)
	require.Equal(t, blobClosed, r.blob(blobRenew, 2, 100))
	require.Equal(t, blobClosed, r.commit(2, "x"))
}

func TestBlobLifetime(t *testing.T) {
	const abandoned, committed = 1, 2 // blobs
	// The times of the events, in Unix milliseconds.
	const (
		firstDeadline = 100 * (iota + 1)
		renewedDeadline
		commitDeadline
		afterDeadline
		overwritten
		holdEnds
	)
	r := newFixture(t, defaultWriterLimits, 8<<20)
	r.blob(blobBegin, abandoned, firstDeadline)
	r.blob(blobRenew, abandoned, renewedDeadline)
	require.True(t, r.survivesSweep(abandoned, renewedDeadline-1), "renewed")
	require.False(t, r.survivesSweep(abandoned, renewedDeadline))
	require.Equal(t, blobClosed, r.commit(abandoned, "x"))

	r.blob(blobBegin, committed, commitDeadline)
	r.commit(committed, "x")
	require.True(t, r.survivesSweep(committed, afterDeadline), "live")
	require.True(t, r.survivesSweep(committed, overwritten), "still live")
	r.applyOne(putCommand(overwritten, put(1, "key", "inline")))
	require.True(t, r.survivesSweep(committed, overwritten), "the grace period starts")
	require.True(t, r.survivesSweep(committed, overwritten+sweepGraceMs-1), "in the grace period")
	r.blob(blobHold, 0, holdEnds)
	restored := newFixture(t, defaultWriterLimits, 8<<20)
	r.send(restored)
	require.True(t, restored.survivesSweep(committed, holdEnds-1), "held")
	require.False(t, restored.survivesSweep(committed, holdEnds))
}

func TestImmutableBlobComparesDigests(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	immutable := func(op *kvdv1.PutOp) { op.Immutable = true }
	for n := range byte(3) {
		r.blob(blobBegin, n, 100)
	}
	same := WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: r.commit(0, "abc", immutable).Version}
	require.Equal(t, same, r.commit(1, "abc", immutable))
	require.Equal(t, same, r.commit(1, "", immutable, func(op *kvdv1.PutOp) {
		op.Value = []byte("abc")
		op.Manifest = false
	}))
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT, r.commit(2, "abd", immutable).Outcome)
	for n := range byte(3) {
		require.Equal(t, n == 0, r.survivesSweep(n, 0), "only the stored blob keeps its chunks")
	}
}

func TestBlobScansArePaged(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	for n := range byte(3) {
		r.blob(blobBegin, n, 100)
		for i := range int64(2) {
			r.applyOne(putCommand(0, put(1, string(layout.ChunkKey(layout.ValueID(blobID(n)), i)), "x")))
		}
	}
	due := func(start []byte, limit int) ([][]byte, []byte, error) { return r.shard.DueBlobs(100, start, limit) }
	for _, scan := range []func([]byte, int) ([][]byte, []byte, error){due, r.shard.ChunkBlobs} {
		ids, next, err := scan(nil, 2)
		require.NoError(t, err)
		require.Equal(t, [][]byte{blobID(0), blobID(1)}, ids)
		ids, next, err = scan(next, 2)
		require.NoError(t, err)
		require.Equal(t, [][]byte{blobID(2)}, ids)
		require.Nil(t, next)
	}
}
