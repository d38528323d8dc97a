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

func TestRecordsAreIndexedByOwner(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	store := func(key string, owners ...uint64) {
		m := layout.Manifest{Size: int64(len(owners)) * layout.ChunkSize, ChunkSize: layout.ChunkSize}
		for _, owner := range owners {
			m.Receipts = append(m.Receipts, layout.Receipt{Owner: owner, Nonce: 1})
		}
		op := put(1, key, string(m.Encode()))
		op.Manifest = true
		op.Evictable = true
		require.Equal(t, applied, r.applyOne(putCommand(1, op)).(WriteResult).Outcome)
	}
	keysOf := func(owner uint64, after string) (keys []string) {
		require.NoError(t, r.shard.ScanOwned(1, owner, []byte(after), func(key []byte) bool {
			keys = append(keys, string(key))
			return true
		}))
		return keys
	}
	store("a", 7, 8, 7)
	store("b", 8)
	store("c", 9)
	store("c", 8)

	require.Equal(t, []string{"a"}, keysOf(7, ""))
	require.Equal(t, []string{"a", "b", "c"}, keysOf(8, ""))
	require.Equal(t, []string{"b", "c"}, keysOf(8, "a"))
	require.Empty(t, keysOf(9, ""))
	want := map[uint64]int64{7: 2 * layout.ChunkSize, 8: 3 * layout.ChunkSize}
	require.Equal(t, want, r.shard.OwnedBytes(1))
	require.Empty(t, r.shard.OwnedBytes(2))

	var rebuilt usageTable
	require.NoError(t, rebuilt.addEvictables(r.shard.Store))
	require.Equal(t, r.shard.usage.owned, rebuilt.owned)
}
