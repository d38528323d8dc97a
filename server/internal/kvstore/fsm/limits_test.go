package fsm

import (
	"encoding/binary"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A shard whose hash index is several times as large as a region has every key in memory, both
// after applying the puts and after a restart.
func TestLimitsKeysInShard(t *testing.T) {
	const namespace, batch = 1, 10_000
	keys, regionBytes := 30_000, uint64(64<<10)
	if testutil.FullSize() {
		keys, regionBytes = 30_000_000, 64<<20
	}
	r := &fixture{
		t:           t,
		dir:         t.TempDir(),
		limits:      defaultWriterLimits,
		bytes:       64 * regionBytes,
		regionBytes: regionBytes,
		shards:      1,
	}
	r.open()
	defer r.close()

	// Ascending keys spare the engine most compactions. The arena hashes them.
	key := func(i int) []byte { return binary.BigEndian.AppendUint32(nil, uint32(i)) }
	requireAll := func() {
		t.Logf("%+v", r.arena.Stats())
		table, _, _ := r.shard.Space(namespace).Table()
		require.Greater(t, table.Size(), 4*regionBytes)
		memory := r.memory(namespace)
		var query, response []byte
		for i := range keys {
			query = layout.AppendQuery(query[:0], table, hashSeed, key(i))
			response = layout.AnswerQuery(memory, query, response[:0])
			answer := layout.DecodeAnswer(response)
			o, _ := layout.DecodeObject(answer.Object, hashSeed, answer.Place)
			if string(o.Value) != string(key(^i)) {
				t.Fatalf("key %d: answer of kind %d with value %x", i, answer.Kind, o.Value)
			}
		}
	}

	entries := make([]raft.Entry, batch)
	for first := 0; first < keys; first += batch {
		next := r.shard.AppliedIndex() + 1
		for i := range entries {
			op := put(namespace, string(key(first+i)), string(key(^(first + i))))
			entries[i] = command(t, next+uint64(i), putCommand(1, op))
		}
		r.apply(entries...)
		r.arena.Tick()
	}
	requireAll()
	require.NoError(t, r.eng.Flush())
	r.close()
	r.open()
	requireAll()
}
