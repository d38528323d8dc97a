package fsm

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestRefusedPutMakesOnlyUncommittedChunksObsolete(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	r.record.SetServedTerm(1) // Only a leader collects obsolete values.
	putIfAbsent := func(id layout.ValueID) kvdv1.WriteOutcome {
		m := layout.Manifest{Size: 1, ChunkSize: layout.ChunkSize, ID: id}
		m.Receipts = []layout.Receipt{{Owner: 1, Nonce: 1}}
		op := put(1, "key", string(m.Encode()))
		op.Manifest = true
		op.Evictable = true
		op.Precondition = &kvdv1.Precondition{IfAbsent: true}
		return r.applyOne(putCommand(1, op)).(WriteResult).Outcome
	}
	committed, other := layout.ValueID{1}, layout.ValueID{2}
	require.Equal(t, applied, putIfAbsent(committed))

	require.NotEqual(t, applied, putIfAbsent(committed))
	require.Empty(t, r.shard.TakeObsolete(), "the record still names the chunks of the repeated put")

	require.NotEqual(t, applied, putIfAbsent(other))
	obsolete := r.shard.TakeObsolete()
	require.Len(t, obsolete, 1)
	require.Equal(t, other, obsolete[0].Manifest.ID)
}
