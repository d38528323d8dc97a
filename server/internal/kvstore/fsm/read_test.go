package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

const tinyArena = 256 << 10 // bytes

func bigValue(i int) string { return strings.Repeat(string(rune('a'+i%26)), 4000) + fmt.Sprint(i) }

// overfilled returns a shard with several times more data than its arena can hold.
func overfilled(t testing.TB, keys int, expiry int64) *fixture {
	r := newFixture(t, smallLimits, tinyArena)
	for i := range keys {
		op := put(1, fmt.Sprint("key", i), bigValue(i))
		op.ExpiresUnixMs = expiry
		res := r.applyOne(putCommand(1, op)).(WriteResult)
		require.Equal(t, applied, res.Outcome, "a full arena must not fail a write")
	}
	return r
}

func TestOnlyLeaderKeepsBulkValues(t *testing.T) {
	r := newFixture(t, smallLimits, tinyArena)
	key, bulk := []byte("key"), strings.Repeat("v", layout.BulkSize)
	want := func(want layout.AnswerKind) {
		t.Helper()
		_, _, err := r.read(key)
		require.NoError(t, err)
		_, found := r.lookup(1, key)
		require.Equal(t, want, found)
	}
	r.applyOne(putCommand(1, put(1, "key", bulk)))
	want(layout.AnswerIncomplete)
	r.shard.SetServing(1)
	want(layout.AnswerFound)
	require.True(t, r.applyOne(putCommand(1, put(1, "key", bulk+"2"))).(WriteResult).Resident)
	r.shard.SetServing(0)
	r.applyOne(putCommand(1, put(1, "key", bulk+"3")))
	want(layout.AnswerIncomplete)

	size := int64(len(key) + len(bulk) + 1)
	usage := Usage{Keys: 1, Bytes: size, LogicalBytes: size}
	require.Equal(t, usage, r.shard.Usage(1))
	require.NoError(t, r.eng.Flush())
	r.crash()
	require.Equal(t, usage, r.shard.Usage(1))
}

// Startup does not read values of layout.BulkSize or more into memory. Their keys must not appear
// absent to one-sided readers.
func TestLoadSkipsBulkValues(t *testing.T) {
	const keys = 100
	r := newFixture(t, smallLimits, tinyArena)
	for i := range keys {
		r.applyOne(putCommand(1, put(1, fmt.Sprintf("key%02d", i), strings.Repeat("v", 9000))))
	}
	require.NoError(t, r.eng.Flush())
	// Damage the last value, so that reading it would fail the restart.
	f, err := r.fs.OpenReadWrite("data/values/00000001.vlog", "")
	require.NoError(t, err)
	_, err = f.WriteAt([]byte("!"), keys*9000-1)
	require.NoError(t, errors.Join(err, f.Sync(), f.Close()))
	r.crash()
	for i := range keys {
		_, found := r.lookup(1, fmt.Appendf(nil, "key%02d", i))
		require.NotEqual(t, layout.AnswerAbsent, found)
	}
}

// For an evicted key, an arena lookup reports that the index is incomplete rather than that the key
// is absent. Readmit restores the key.
func TestNonResidentKeys(t *testing.T) {
	const keys = 200
	r := overfilled(t, keys, 0)
	missing := 0
	check := func() {
		missing = 0
		for i := range keys {
			key := []byte(fmt.Sprint("key", i))
			o, found := r.lookup(1, key)
			if found == layout.AnswerFound {
				require.Equal(t, bigValue(i), string(o.Value))
				continue
			}
			require.Equal(t, layout.AnswerIncomplete, found)
			missing++
		}
	}
	check()
	require.Greater(t, missing, keys/2)
	for i := range keys {
		key := []byte(fmt.Sprint("key", i))
		loc, resident, err := r.read(key)
		for try := 0; try < 20 && !resident; try++ { // a full arena admits keys that are read repeatedly
			loc, resident, err = r.read(key)
		}
		require.NoError(t, err)
		require.True(t, resident)
		o, found := r.lookup(1, key)
		require.Equal(t, layout.AnswerFound, found)
		require.Equal(t, bigValue(i), string(o.Value))
		require.Equal(t, loc.Version, o.Version)
		again, resident, err := r.read(key)
		require.NoError(t, err)
		require.True(t, resident)
		require.Equal(t, loc, again)
	}
	check()
	_, resident, err := r.read([]byte("never"))
	require.NoError(t, err)
	require.False(t, resident)
	// If a restart loads more data than fits in the arena, the keys that are left out must not
	// appear absent either.
	require.NoError(t, r.eng.Flush())
	r.crash()
	check()
	require.Greater(t, missing, keys/2)
}

// Writes take a key's previous state from the arena if they can. A replica with little memory must
// still reach the same results and state as one that has every key in memory.
func TestWritesDoNotDependOnMemory(t *testing.T) {
	const keys, writes = 300, 3000
	small, large := newFixture(t, smallLimits, tinyArena), newFixture(t, smallLimits, 16<<20)
	rng := rand.New(rand.NewPCG(1, 2))
	stored := map[string]bool{}
	for i := range writes {
		key := fmt.Sprint("key", rng.IntN(keys))
		op := put(1, key, bigValue(i))
		cmd, want := putCommand(1, op), applied
		switch rng.IntN(4) {
		case 0:
			cmd = deleteCommand(1, &kvdv1.DeleteOp{NamespaceId: 1, Key: []byte(key)})
			if !stored[key] {
				want = kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND
			}
		case 1:
			op.Precondition = &kvdv1.Precondition{IfAbsent: true}
			if stored[key] {
				want = kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT
			}
		case 2:
			op.Value = make([]byte, layout.BulkSize) // which a follower keeps only on disk
		}
		stored[key] = cmd.GetPut() != nil
		for _, r := range []*fixture{small, large} {
			require.Equal(t, want, r.applyOne(cmd).(WriteResult).Outcome, "write %d of %s", i, key)
		}
		if i%1000 == 500 {
			require.NoError(t, small.eng.Flush())
			small.crash()
		}
	}
	require.Equal(t, large.items(), small.items())
	require.Equal(t, large.shard.Usage(1), small.shard.Usage(1))
}

// Expiry and deletion also remove keys that are not in the arena.
func TestRemoveNonResidentKeys(t *testing.T) {
	const keys = 120
	r := overfilled(t, keys, 50)
	op := &kvdv1.ExpireOp{}
	for i := range keys / 2 {
		op.Keys = append(op.Keys, &kvdv1.ExpireOp_Key{
			NamespaceId: 1, Key: []byte(fmt.Sprint("key", i)), Version: uint64(i + 2),
		})
	}
	r.applyOne(expireCommand(100, op))
	for i := keys / 2; i < keys; i++ {
		res := r.applyOne(deleteCommand(1, &kvdv1.DeleteOp{
			NamespaceId: 1, Key: []byte(fmt.Sprint("key", i)),
		})).(WriteResult)
		require.Equal(t, applied, res.Outcome)
	}
	for i := range keys {
		key := []byte(fmt.Sprint("key", i))
		_, found := r.lookup(1, key)
		require.NotEqual(t, layout.AnswerFound, found)
		_, resident, err := r.read(key)
		require.NoError(t, err)
		require.False(t, resident)
	}
	meta, err := r.shard.Store.Meta()
	require.NoError(t, err)
	require.Zero(t, meta.Keys)
	require.NoError(t, r.shard.Store.ScanAux(auxExpiry, nil, nil, func(k, _ []byte) (bool, error) {
		t.Errorf("expiry record %x was not deleted", k)
		return true, nil
	}))
}

// Copying evicted values back into the arena concurrently with writes never publishes a stale
// version.
func TestReadmitConcurrentWithWrites(t *testing.T) {
	const keys = 100
	r := overfilled(t, keys, 0)
	var done atomic.Bool
	var took atomic.Int64
	var g errgroup.Group
	for w := range 3 {
		g.Go(func() error {
			for i := w; !done.Load(); i++ {
				key := []byte(fmt.Sprint("key", i%keys))
				v, _, err := r.shard.Store.Get(1, key)
				if err != nil {
					return err
				}
				loc, resident, err := r.read(key)
				if err != nil {
					return err
				}
				if resident {
					took.Add(1)
				}
				if resident && loc.Version < v.Version {
					return fmt.Errorf("%s: read version %d, but the arena has %d", key, v.Version, loc.Version)
				}
			}
			return nil
		})
	}
	for round := 0; round < 300 || took.Load() < 100; round++ {
		from := r.shard.AppliedIndex()
		var entries []raft.Entry
		for i := range uint64(4) {
			key := fmt.Sprint("key", (round*7+int(i)*13)%keys)
			entries = append(entries, command(t, from+1+i, putCommand(1, put(1, key, bigValue(round)))))
		}
		r.apply(entries...)
	}
	done.Store(true)
	require.NoError(t, g.Wait())
	for i := range keys {
		key := []byte(fmt.Sprint("key", i))
		v, _, err := r.shard.Store.Get(1, key)
		require.NoError(t, err)
		if o, found := r.lookup(1, key); found == layout.AnswerFound {
			require.Equal(t, v.Version, o.Version)
			require.True(t, bytes.Equal(v.Data, o.Value))
		}
	}
}

// read gets a key from the engine and copies it back into the arena, as a gRPC get does.
func (r *fixture) read(key []byte) (loc arena.Location, resident bool, err error) {
	v, ok, err := r.shard.Get(1, key)
	if ok {
		loc, resident = r.shard.Readmit(1, key, v)
	}
	return loc, resident, err
}

func TestReadmitAfterChange(t *testing.T) {
	key := []byte("key")
	del := deleteCommand(1, &kvdv1.DeleteOp{NamespaceId: 1, Key: key})
	expire := expireCommand(9, &kvdv1.ExpireOp{Keys: []*kvdv1.ExpireOp_Key{{NamespaceId: 1, Key: key, Version: 2}}})
	for name, tc := range map[string]struct {
		change func(r *fixture)
		want   bool
	}{
		// Readmit holds the apply lock, so it must not access the engine.
		"engine unavailable": {change: func(r *fixture) { r.shard.Store = nil }, want: true},
		"other key written":  {change: func(r *fixture) { r.applyOne(putCommand(1, put(1, "other", "v"))) }, want: true},
		"overwritten":        {change: func(r *fixture) { r.applyOne(putCommand(1, put(1, "key", "new"))) }, want: false},
		"deleted":            {change: func(r *fixture) { r.applyOne(del) }, want: false},
		"expired":            {change: func(r *fixture) { r.applyOne(expire) }, want: false},
		"retired":            {change: func(r *fixture) { r.shard.Retire() }, want: false},
		"snapshot installed": {change: func(r *fixture) { overfilled(r.t, 3, 0).send(r) }, want: false},
	} {
		t.Run(name, func(t *testing.T) {
			r := newFixture(t, smallLimits, 16<<20)
			r.applyOne(putCommand(1, &kvdv1.PutOp{NamespaceId: 1, Key: key, ExpiresUnixMs: 5}))
			v, ok, err := r.shard.Get(1, key)
			require.NoError(t, err)
			require.True(t, ok)
			tc.change(r)
			r.shard.Space(1).Delete(key, layout.StateDeleted) // simulate eviction

			_, ok = r.shard.Readmit(1, key, v)
			require.Equal(t, tc.want, ok)
			_, ok = r.shard.Space(1).Lookup(key)
			require.Equal(t, tc.want, ok)
		})
	}
}
