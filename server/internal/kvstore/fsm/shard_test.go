package fsm

import (
	"bytes"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	applied       = kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED
	conflict      = kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT
	notFound      = kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND
	writerExpired = kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED
)

// model is a simple reference implementation of Shard.
type model struct {
	values  map[string]modelValue // by namespace/key
	writers map[uint64]*modelWriter
	limits  writerLimits
	removed uint64 // the highest ID of a removed writer; the generator uses OpenedAt as the ID
}

type modelValue struct {
	data      string
	version   uint64
	expiry    int64
	immutable bool
}

type modelWriter struct {
	lastUse int64
	acked   uint64
	results map[uint64]modelResult
}

type modelResult struct {
	outcome kvdv1.WriteOutcome
	version uint64
}

func newModel(l writerLimits) *model {
	return &model{values: map[string]modelValue{}, writers: map[uint64]*modelWriter{}, limits: l}
}

func modelKey(namespace uint32, key []byte) string { return fmt.Sprintf("%d/%s", namespace, key) }

func (t *model) apply(index uint64, c *kvdv1.Command) any {
	now := c.GetLeaderUnixMs()
	switch {
	case c.GetPut() != nil:
		op := c.GetPut()
		return t.stamped(index, now, op.GetWriter(), func() modelResult { return t.put(index, now, op) })
	case c.GetDelete() != nil:
		op := c.GetDelete()
		return t.stamped(index, now, op.GetWriter(), func() modelResult { return t.delete(index, now, op) })
	default:
		op := c.GetExpire()
		for _, k := range op.GetKeys() {
			n := modelKey(k.GetNamespaceId(), k.GetKey())
			if v, ok := t.values[n]; ok && v.version == k.GetVersion() && v.expiry != 0 {
				delete(t.values, n)
			}
		}
		for _, id := range op.GetWriters() {
			if w := t.writers[id]; w != nil && w.lastUse <= op.GetWritersIdleSinceUnixMs() {
				t.remove(id)
			}
		}
		return nil
	}
}

func (t *model) remove(id uint64) {
	delete(t.writers, id)
	t.removed = max(t.removed, id)
}

func (t *model) register(id uint64, now int64) {
	if len(t.writers) >= t.limits.writers {
		t.remove(slices.MinFunc(slices.Sorted(maps.Keys(t.writers)), func(a, b uint64) int {
			return int(t.writers[a].lastUse - t.writers[b].lastUse)
		}))
	}
	t.writers[id] = &modelWriter{lastUse: now, results: map[uint64]modelResult{}}
}

func (t *model) stamped(index uint64, now int64, s *kvdv1.WriterStamp, write func() modelResult) modelResult {
	if s.GetWriterId() == 0 {
		return write()
	}
	if id := s.GetWriterId(); t.writers[id] == nil && id > t.removed && id < index {
		t.register(id, now)
	}
	w := t.writers[s.GetWriterId()]
	if w == nil || s.GetSequence() < w.acked {
		return modelResult{outcome: writerExpired}
	}
	if r, ok := w.results[s.GetSequence()]; ok {
		return r
	}
	r := write()
	w.results[s.GetSequence()] = r
	w.acked = max(w.acked, min(s.GetAckedBelow(), s.GetSequence()))
	w.lastUse = max(w.lastUse, now)
	for {
		seqs := make([]uint64, 0, len(w.results))
		for q := range w.results {
			if q < w.acked {
				delete(w.results, q)
				continue
			}
			seqs = append(seqs, q)
		}
		if len(seqs) <= t.limits.results {
			return r
		}
		w.acked = slices.Min(seqs) + 1
	}
}

func (t *model) live(n string, now int64) (modelValue, bool) {
	v, ok := t.values[n]
	return v, ok && (v.expiry == 0 || v.expiry > now)
}

func (t *model) put(index uint64, now int64, op *kvdv1.PutOp) modelResult {
	n := modelKey(op.GetNamespaceId(), op.GetKey())
	v, live := t.live(n, now)
	p := op.GetPrecondition()
	switch {
	case p.GetIfAbsent() && live, p.GetIfVersion() != 0 && live && v.version != p.GetIfVersion(),
		op.GetImmutable() && live && v.data != string(op.GetValue()):
		return modelResult{conflict, v.version}
	case p.GetIfVersion() != 0 && !live:
		return modelResult{conflict, 0}
	case op.GetImmutable() && live:
		return modelResult{applied, v.version}
	}
	t.values[n] = modelValue{string(op.GetValue()), index, op.GetExpiresUnixMs(), op.GetImmutable()}
	return modelResult{applied, index}
}

func (t *model) delete(index uint64, now int64, op *kvdv1.DeleteOp) modelResult {
	n := modelKey(op.GetNamespaceId(), op.GetKey())
	v, live := t.live(n, now)
	want := op.GetPrecondition().GetIfVersion()
	switch {
	case want != 0 && !live:
		return modelResult{conflict, 0}
	case want != 0 && v.version != want:
		return modelResult{conflict, v.version}
	case !live:
		return modelResult{outcome: notFound}
	case op.GetImmutable():
		return modelResult{conflict, v.version}
	}
	delete(t.values, n)
	return modelResult{applied, index}
}

// replicatedPart strips the node-local fields from a result.
func replicatedPart(r any) any {
	if w, ok := r.(WriteResult); ok {
		return modelResult{w.Outcome, w.Version}
	}
	return r
}

// generator produces a random sequence of Raft log commands.
type generator struct {
	*rand.Rand
	now     int64
	index   uint64
	keys    [][]byte
	model   *model
	writers []uint64
	stamped []*kvdv1.Command
}

const keyCount = 12

func newGenerator(seed uint64, l writerLimits) *generator {
	s := &generator{Rand: rand.New(rand.NewPCG(seed, 1)), now: 1_000_000, index: 1, model: newModel(l)}
	for i := range keyCount {
		s.keys = append(s.keys, []byte(strings.Repeat("k", 1+i*7)+fmt.Sprint(i)))
	}
	return s
}

// pickKey returns a random namespace and key. Namespace 2 is immutable.
func (s *generator) pickKey() (namespace uint32, key []byte) {
	return uint32(1 + s.IntN(2)), s.keys[s.IntN(keyCount)]
}

func (s *generator) version(namespace uint32, key []byte) uint64 {
	if v, ok := s.model.values[modelKey(namespace, key)]; ok && s.IntN(3) > 0 {
		return v.version
	}
	return 1 + s.Uint64N(s.index)
}

func (s *generator) stamp() *kvdv1.WriterStamp {
	if len(s.writers) == 0 || s.IntN(2) == 0 {
		return nil
	}
	id := s.writers[s.IntN(len(s.writers))]
	seq := 1 + s.Uint64N(12)
	if w := s.model.writers[id]; w != nil && s.IntN(4) > 0 {
		for q := range w.results {
			seq = max(seq, q+1)
		}
	}
	return &kvdv1.WriterStamp{WriterId: id, OpenedAt: id, Sequence: seq, AckedBelow: s.Uint64N(seq + 2)}
}

// next returns a random command and the result of applying it to the model.
func (s *generator) next() (*kvdv1.Command, any) {
	s.index++
	s.now += s.Int64N(120) - 20 // leader clocks sometimes go backward
	c := s.command()
	return c, s.model.apply(s.index, c)
}

func (s *generator) command() *kvdv1.Command {
	namespace, key := s.pickKey()
	switch x := s.IntN(100); {
	case x < 50:
		op := &kvdv1.PutOp{NamespaceId: namespace, Key: key, Immutable: namespace == 2, Writer: s.stamp()}
		op.Value = []byte(strings.Repeat(string('a'+rune(s.IntN(3))), s.IntN(4)*s.IntN(300)))
		if v, ok := s.model.values[modelKey(namespace, key)]; ok && s.IntN(2) == 0 {
			op.Value = []byte(v.data)
		}
		switch s.IntN(6) {
		case 0:
			op.Precondition = &kvdv1.Precondition{IfAbsent: true}
		case 1, 2:
			op.Precondition = &kvdv1.Precondition{IfVersion: s.version(namespace, key)}
		}
		if s.IntN(3) == 0 {
			op.ExpiresUnixMs = s.now + s.Int64N(1000)
		}
		c := putCommand(s.now, op)
		if op.Writer != nil {
			s.stamped = append(s.stamped, c)
		}
		return c
	case x < 68:
		op := &kvdv1.DeleteOp{NamespaceId: namespace, Key: key, Immutable: namespace == 2, Writer: s.stamp()}
		if s.IntN(3) == 0 {
			op.Precondition = &kvdv1.Precondition{IfVersion: s.version(namespace, key)}
		}
		c := deleteCommand(s.now, op)
		if op.Writer != nil {
			s.stamped = append(s.stamped, c)
		}
		return c
	case x < 80 && len(s.stamped) > 0:
		return s.stamped[max(0, len(s.stamped)-1-s.IntN(8))] // an exact retry
	case x < 88:
		s.writers = append(s.writers, s.index-1)
		if s.IntN(5) == 0 {
			s.writers = append(s.writers, s.index+1000) // a writer ID that was never opened
		}
		return s.command()
	}
	op := &kvdv1.ExpireOp{WritersIdleSinceUnixMs: s.now - 300}
	for range s.IntN(6) {
		namespace, key := s.pickKey()
		op.Keys = append(op.Keys, &kvdv1.ExpireOp_Key{
			NamespaceId: namespace, Key: key, Version: s.version(namespace, key),
		})
	}
	for _, id := range s.writers {
		if s.IntN(6) == 0 {
			op.Writers = append(op.Writers, id)
		}
	}
	return expireCommand(s.now, op)
}

// requireModel checks that the engine and the arena match the model.
func (r *fixture) requireModel(s *generator) {
	r.t.Helper()
	require.Equal(r.t, s.index, r.shard.AppliedIndex())
	require.Equal(r.t, s.index, r.record.Load().Applied)
	expiries := 0
	for namespace := uint32(1); namespace <= 2; namespace++ {
		for _, key := range s.keys {
			want, ok := s.model.values[modelKey(namespace, key)]
			v, stored, err := r.shard.Store.Get(namespace, key)
			require.NoError(r.t, err)
			require.Equal(r.t, ok, stored)
			o, found := r.lookup(namespace, key)
			if !ok {
				require.Equal(r.t, layout.AnswerAbsent, found)
				continue
			}
			require.Equal(r.t, layout.AnswerFound, found)
			flags := uint8(0)
			if want.immutable {
				flags = layout.FlagImmutable
			}
			if want.expiry != 0 {
				expiries++
			}
			require.Equal(r.t, engine.Value{
				Data:    v.Data,
				Version: want.version,
				Expiry:  want.expiry,
				Flags:   flags,
				ModTime: o.ModTime,
				Digest:  layout.Digest(v.Data),
			}, v)
			require.NotZero(r.t, v.ModTime)
			require.Equal(r.t, want.data, string(v.Data))
			require.Equal(r.t, layout.Object{
				State:   layout.StateLive,
				Flags:   flags,
				Version: want.version,
				Expiry:  want.expiry,
				Key:     o.Key,
				Value:   o.Value,
				ModTime: v.ModTime,
			}, o)
			require.Equal(r.t, want.data, string(o.Value))
		}
	}
	r.requireModelAux(s, expiries)
}

// requireModelAux checks the expiry index and the write deduplication state, in memory and on disk,
// against the model.
func (r *fixture) requireModelAux(s *generator, expiries int) {
	r.t.Helper()
	require.NoError(r.t, r.shard.Store.ScanAux(auxExpiry, nil, nil, func(k, v []byte) (bool, error) {
		expiry, namespace, key, err := parseExpiryKey(k)
		require.NoError(r.t, err)
		require.Equal(r.t, expiry, s.model.values[modelKey(namespace, key)].expiry)
		expiries--
		return true, nil
	}))
	require.Zero(r.t, expiries)
	fresh := newWriters(r.limits)
	require.NoError(r.t, fresh.load(r.shard.Store))
	for _, ws := range []*writers{r.shard.writers, fresh} {
		require.Len(r.t, ws.mu.byID, len(s.model.writers))
		for id, want := range s.model.writers {
			w := ws.mu.byID[id]
			require.NotNil(r.t, w)
			require.Equal(r.t, want.lastUse, w.lastUse)
			require.Equal(r.t, want.acked, w.ackedBelow)
			require.Len(r.t, w.results, len(want.results))
			for q, res := range want.results {
				require.Equal(r.t, res, replicatedPart(w.results[q]))
			}
		}
	}
}

var smallLimits = writerLimits{writers: 4, results: 3, detailBytes: 1 << 20}

// TestShardMatchesModel applies a random log in random batches, with crashes and replays. Replicas
// that use different batches or install a snapshot must reach byte-identical state.
func TestShardMatchesModel(t *testing.T) {
	seeds, entries := 4, 500
	if testing.Short() {
		seeds, entries = 1, 200
	}
	first := testutil.Seed(t)
	for i := range uint64(seeds) {
		seed := first + i
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) { runModel(t, seed, entries) })
	}
}

func runModel(t *testing.T, seed uint64, entries int) {
	s := newGenerator(seed, smallLimits)
	r, other := newFixture(t, smallLimits, 64<<20), newFixture(t, smallLimits, 64<<20)
	var log []raft.Entry
	var results []any
	replay := func(r *fixture, from int) {
		got := r.apply(log[from:]...)
		for i := range got {
			if log[from+i].Index > 1 && got[i] != nil {
				require.Equal(t, results[from+i], replicatedPart(got[i]), "entry %d", log[from+i].Index)
			}
		}
	}
	for len(log) < entries {
		from := len(log)
		for range 1 + s.IntN(5) {
			c, want := s.next()
			log, results = append(log, command(t, s.index, c)), append(results, want)
		}
		got := r.apply(log[from:]...)
		for i := range got {
			require.Equal(t, results[from+i], replicatedPart(got[i]), "entry %d", log[from+i].Index)
		}
		r.requireModel(s)
		switch s.IntN(25) {
		case 0:
			require.NoError(t, r.eng.Flush())
		case 1:
			r.crash()
			// Replay the log, starting no later than the applied index that survived the crash.
			replay(r, s.IntN(int(r.shard.AppliedIndex())))
			r.requireModel(s)
		}
	}
	for from := 0; from < len(log); {
		to := min(len(log), from+1+s.IntN(40))
		got := other.apply(log[from:to]...)
		for i := range got {
			require.Equal(t, results[from+i], replicatedPart(got[i]), "entry %d", log[from+i].Index)
		}
		from = to
	}
	other.requireModel(s)
	require.Equal(t, r.items(), other.items())

	third := newFixture(t, smallLimits, 64<<20)
	third.applyOne(putCommand(1, put(1, "only here", "old")))
	third.applyOne(putCommand(1, put(3, "only here", "old")))
	third.applyOne(putCommand(1, put(1, string(s.keys[0]), "old")))
	gen := third.record.Load().LayoutGen
	r.send(third)
	require.Greater(t, third.record.Load().LayoutGen, gen)
	require.Equal(t, r.items(), third.items())
	third.requireModel(s)
	for namespace := range uint32(4) {
		_, found := third.lookup(namespace, []byte("only here"))
		require.NotEqual(t, layout.AnswerFound, found, "the snapshot must replace existing keys")
	}
	c, want := s.next()
	require.Equal(t, want, replicatedPart(third.applyOne(c)), "the snapshot must include writers")
	third.requireModel(s)
}

func TestAppliedEntriesAreSkipped(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	r.apply(command(t, 2, putCommand(1, put(1, "a", "first"))), command(t, 3, putCommand(1, put(1, "b", "x"))))
	got := r.apply(command(t, 2, putCommand(1, put(1, "a", "second"))), command(t, 3, putCommand(1, put(1, "b", "y"))),
		command(t, 4, putCommand(1, put(1, "c", "z"))))
	require.Equal(t, []any{nil, nil, modelResult{applied, 4}}, []any{got[0], got[1], replicatedPart(got[2])})
	for key, want := range map[string]string{"a": "first", "b": "x", "c": "z"} {
		o, found := r.lookup(1, []byte(key))
		require.Equal(t, layout.AnswerFound, found)
		require.Equal(t, want, string(o.Value))
	}
	got = r.apply(command(t, 3, putCommand(1, put(1, "b", "y"))))
	require.Equal(t, []any{nil}, got)
	require.EqualValues(t, 4, r.shard.AppliedIndex())
}

// Invalid entries and snapshot items return an error and leave the state unchanged.
func TestInvalidEntriesAndItems(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	r.shards = 4 // this is shard 1 of 4
	r.close()
	r.open()
	var mine, foreign []byte
	for i := 0; mine == nil || foreign == nil; i++ {
		key := fmt.Appendf(nil, "key-%d", i)
		if layout.HashKey(hashSeed, key).Shard(4) == 1 {
			mine = key
		} else {
			foreign = key
		}
	}
	r.applyOne(putCommand(1, put(1, string(mine), "v")))
	before := r.items()
	for what, c := range map[string]*kvdv1.Command{
		"put to wrong shard":      putCommand(1, put(1, string(foreign), "v")),
		"delete from wrong shard": deleteCommand(1, &kvdv1.DeleteOp{NamespaceId: 1, Key: foreign}),
		"put without a key":       putCommand(1, put(1, "", "v")),
		"long key":                putCommand(1, put(1, strings.Repeat("k", layout.MaxKeySize+1), "v")),
	} {
		_, err := r.shard.Apply([]raft.Entry{command(t, 3, c)}, 3, 1)
		require.ErrorIs(t, err, engine.ErrCorrupt, what)
	}
	// A newer version may have written these, so they are no reason to give up the replica.
	for what, c := range map[string]*kvdv1.Command{
		"no operation": {LeaderUnixMs: 1},
		"namespace":    {Op: &kvdv1.Command_Namespace{Namespace: &kvdv1.NamespaceOp{}}},
	} {
		_, err := r.shard.Apply([]raft.Entry{command(t, 3, c)}, 3, 1)
		require.ErrorIs(t, err, engine.ErrFormat, what)
	}
	_, err := r.shard.Apply([]raft.Entry{{Index: 3, Term: 1, Data: []byte{0xff}}}, 3, 1)
	require.ErrorIs(t, err, engine.ErrCorrupt)
	// Expiring a key that belongs to another shard is a no-op.
	require.Nil(t, r.applyOne(expireCommand(1, &kvdv1.ExpireOp{
		Keys: []*kvdv1.ExpireOp_Key{{NamespaceId: 1, Key: foreign, Version: 1}, {}},
	})))
	require.Equal(t, before[1:], r.items()[1:])

	for what, it := range map[string]engine.Item{
		"key of another shard": {Namespace: 1, Key: foreign},
		"no key":               {Namespace: 1},
		"short writer":         {Aux: auxWriter, Key: make([]byte, 8), Value: make([]byte, 3)},
		"short result":         {Aux: auxResult, Key: make([]byte, 8), Value: make([]byte, 12)},
	} {
		require.ErrorIs(t, r.shard.Validate(it), engine.ErrCorrupt, what)
	}
	require.NoError(t, r.shard.Validate(engine.Item{Namespace: 1, Key: mine}))
	require.NoError(t, r.shard.Validate(engine.Item{Aux: auxWriter, Key: make([]byte, 8), Value: make([]byte, 24)}))
}

// Removing a writer deletes all its deduplication records, including those with the largest
// sequence numbers.
func TestExpireWriterDeletesRecords(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	const id = 7
	for _, seq := range []uint64{1, 2, ^uint64(0) - 1, ^uint64(0)} {
		op := put(1, "a", fmt.Sprint(seq))
		op.Writer = &kvdv1.WriterStamp{WriterId: id, OpenedAt: 1, Sequence: seq}
		require.Equal(t, applied, r.applyOne(putCommand(10, op)).(WriteResult).Outcome)
	}
	r.applyOne(expireCommand(20, &kvdv1.ExpireOp{Writers: []uint64{id, 999}, WritersIdleSinceUnixMs: 10}))
	for _, kind := range []byte{auxWriter, auxResult} {
		require.NoError(t, r.shard.Store.ScanAux(kind, nil, nil, func(k, _ []byte) (bool, error) {
			t.Errorf("%c record %x was not deleted", kind, k)
			return true, nil
		}))
	}
}

// Expiry keys round-trip and sort by time.
func FuzzExpiryKey(f *testing.F) {
	f.Add(int64(1), uint32(1), []byte("a"), int64(2), uint32(0), []byte(""))
	f.Add(int64(math.MaxInt64), uint32(math.MaxUint32), []byte{0xff}, int64(0), uint32(7), []byte("abc"))
	f.Fuzz(func(t *testing.T, at int64, namespace uint32, key []byte, at2 int64, namespace2 uint32, key2 []byte) {
		at, at2 = at&math.MaxInt64, at2&math.MaxInt64
		a, b := expiryKey(at, namespace, key), expiryKey(at2, namespace2, key2)
		if at != at2 {
			require.Equal(t, at < at2, bytes.Compare(a, b) < 0)
		}
		gotAt, gotNamespace, gotKey, err := parseExpiryKey(a)
		if len(key) == 0 {
			require.ErrorIs(t, err, errExpiryKey)
			return
		}
		require.NoError(t, err)
		require.Equal(t, at, gotAt)
		require.Equal(t, namespace, gotNamespace)
		require.Equal(t, key, gotKey)
		for cut := range 13 {
			_, _, _, err := parseExpiryKey(a[:cut])
			require.ErrorIs(t, err, errExpiryKey)
		}
	})
}
