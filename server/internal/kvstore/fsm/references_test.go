package fsm

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

func (r *fixture) blobOp(op *kvdv1.BlobOp) any {
	return r.applyOne(&kvdv1.Command{Op: &kvdv1.Command_Blob{Blob: op}})
}

func TestReferenceKeepsBlob(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	share := func(namespace uint32, ids ...[]byte) any {
		return r.blobOp(&kvdv1.BlobOp{
			Action:      kvdv1.BlobOp_ACTION_SHARE,
			NamespaceId: namespace,
			Id:          blobID(9),
			Shared:      ids,
		})
	}
	r.blob(blobBegin, 1, 100)
	require.Equal(t, blobNotFound, share(1, blobID(1)), "not committed")
	r.commit(1, "x")
	require.Equal(t, blobNotFound, share(2, blobID(1)), "in another namespace")
	require.Equal(t, blobNotFound, share(1, blobID(1), blobID(2)), "one is unknown")
	require.Equal(t, blobApplied, share(1, blobID(1)))
	require.Equal(t, blobApplied, share(1, blobID(1)), "a retry adds no second reference")

	r.applyOne(putCommand(0, put(1, "key", "")))
	restored := newFixture(t, defaultWriterLimits, 8<<20)
	r.send(restored)
	require.Equal(t, r.shard.Usage(1), restored.shard.Usage(1))
	for _, now := range []int64{1, 1 << 50, 0, 1 << 60} {
		require.True(t, r.survivesSweep(1, now), "no clock can end a reference")
	}
	require.Equal(t, blobClosed, r.blob(kvdv1.BlobOp_ACTION_HOLD_VALUE, 1, 1<<61), "retirement is final")

	refs, _, err := r.shard.References(nil, 10)
	require.NoError(t, err)
	r.applyOne(&kvdv1.Command{Op: &kvdv1.Command_Sweep{Sweep: &kvdv1.SweepOp{Ended: refs}}})
	require.False(t, r.survivesSweep(1, 0))
	require.Equal(t, blobNotFound, share(1, blobID(1)), "gone")
}

func TestUnknownDigestsDiffer(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	for n, want := range []kvdv1.WriteOutcome{applied, kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT} {
		r.blob(blobBegin, byte(n), 100)
		got := r.commit(byte(n), "", func(op *kvdv1.PutOp) {
			op.Immutable = true
			op.Value = layout.Manifest{ID: layout.ValueID(blobID(byte(n))), Size: 3, ChunkSize: 1}.Encode()
		})
		require.Equal(t, want, got.Outcome)
	}
}

// A part can be replaced between the listing that a manifest is built from and its commit.
func TestCompleteRejectsReplacedPart(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	id := func(n byte) layout.ValueID { return layout.ValueID{3: byte(r.shard.Number), 15: n} }
	begin := func(id layout.ValueID, multipart *kvdv1.Multipart) {
		r.blobOp(&kvdv1.BlobOp{Action: blobBegin, Id: id[:], NamespaceId: 1, Key: []byte("key"), Multipart: multipart})
	}
	parent := id(9)
	begin(parent, &kvdv1.Multipart{})
	var parts []layout.Manifest
	for n := range byte(2) {
		part := layout.Manifest{ID: id(n), Size: 3, ChunkSize: 1}
		parts = append(parts, part)
		begin(part.ID, nil)
		for range 2 { // the second is a retry
			require.Equal(t, blobApplied, r.blobOp(&kvdv1.BlobOp{
				Action:      kvdv1.BlobOp_ACTION_COMMIT_PART,
				NamespaceId: 1,
				Key:         []byte("key"),
				PartOf:      parent[:],
				Part:        &kvdv1.Part{Number: 1, Manifest: part.Encode()},
			}))
		}
	}
	for i, want := range []kvdv1.WriteOutcome{kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_SHARED, applied} {
		got := r.commit(0, "", func(op *kvdv1.PutOp) { op.Value = layout.Compose(parent, parts[i].Slice(0, 3)).Encode() })
		require.Equal(t, want, got.Outcome)
	}
}

// countingScanner counts the records that scans visit.
type countingScanner struct {
	auxScanner
	visited int
}

func (c *countingScanner) ScanAux(kind byte, prefix, start []byte, f func(key, value []byte) (bool, error)) error {
	return c.auxScanner.ScanAux(kind, prefix, start, func(key, value []byte) (bool, error) {
		c.visited++
		return f(key, value)
	})
}

func TestChunkBlobsSeeks(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	var want [][]byte
	for n, chunks := range []int64{100, 1, stepsPerSeek + 1, 100} {
		want = append(want, blobID(byte(n)))
		for i := range chunks {
			r.applyOne(putCommand(0, put(1, string(layout.ChunkKey(layout.ValueID(want[n]), i)), "x")))
		}
	}
	scanner := &countingScanner{auxScanner: r.shard.Store}
	first, next, err := chunkBlobs(scanner, nil, 3)
	require.NoError(t, err)
	second, _, err := chunkBlobs(scanner, next, 3)
	require.NoError(t, err)
	require.Equal(t, want, slices.Concat(first, second))
	require.Less(t, scanner.visited, 4*(stepsPerSeek+1))
}
