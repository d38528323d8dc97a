package engine

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/storage/vlog"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

func payloadConfig(fs vfs.FS) Config {
	cfg := keepingConfig(fs)
	cfg.MinPayloadBytes, cfg.SegmentBytes, cfg.DisableWALPrefill = 100, 4000, true
	return cfg
}

// replica drives group 1 as Raft would. An entry is "key=value", and an empty value deletes the
// key.
type replica struct {
	*Engine
	t *testing.T
}

func openReplica(t *testing.T, fs vfs.FS) replica {
	return replica{openChecked(t, payloadConfig(fs)), t}
}

func (r replica) logState() LogState {
	st, err := r.OpenLog(1)
	require.NoError(r.t, err)
	return st
}

func (r replica) applied() uint64 {
	m, err := r.Group(1).Meta()
	require.NoError(r.t, err)
	return m.Applied
}

func (r replica) append(index uint64, command string) {
	commitLog(r.t, r.Engine, func(b *LogBatch) error { return b.Append(1, []*raftpb.Entry{entry(index, 1, command)}) })
}

// apply applies the log up to the given index in one batch. If the share flag is set, values point
// to their entries' bytes in the value log; otherwise they are written again.
func (r replica) apply(index uint64, share bool) {
	entries, err := r.LogEntries(1, r.applied()+1, index+1, 1<<30)
	require.NoError(r.t, err)
	b := r.Group(1).NewBatch()
	defer b.Discard()
	for _, e := range entries {
		if share {
			b.SetEntry(e.GetIndex(), e.GetTerm(), e.GetData()[1:])
		}
		if key, value, _ := bytes.Cut(e.GetData(), []byte("=")); len(value) == 0 {
			require.NoError(r.t, b.Delete(1, key))
		} else {
			require.NoError(r.t, b.Put(1, key, Value{Data: value}))
		}
	}
	require.NoError(r.t, errors.Join(b.SetMeta(Meta{Applied: index}), b.Commit()))
}

func (r replica) set(key, value string) {
	index := r.logState().Last + 1
	r.append(index, key+"="+value)
	r.apply(index, true)
}

func (r replica) collectOnce(lowDisk bool) error {
	return r.Collect(r.t.Context(), CollectOptions{LowDisk: lowDisk, TruncateLog: func(group, index uint64) {
		b := r.NewLogBatch()
		require.NoError(r.t, errors.Join(b.Truncate(group, index, 1), b.Commit(false)))
	}})
}

// collect calls Collect twice: first to truncate the log and then to relocate values.
func (r replica) collect() {
	require.NoError(r.t, errors.Join(r.collectOnce(false), r.collectOnce(false)))
}

func (r replica) contents() map[string]string {
	all := map[string]string{}
	require.NoError(r.t, r.Group(1).Scan(func(_ uint32, key []byte, v Value) error {
		all[string(key)] = string(v.Data)
		return nil
	}))
	return all
}

// receive copies the source replica's key-value pairs into st, skipping those that st already has. It
// takes a savepoint after the second pair.
func (r replica) receive(from replica, st *Incoming) {
	snap, err := from.Group(1).OpenSnapshot()
	require.NoError(r.t, err)
	n := 0
	err = snap.ItemsAfter(st.Last(), func(key, value []byte) error {
		if n++; n == 2 {
			return errors.Join(st.Add(key, value), st.Save(nil))
		}
		return st.Add(key, value)
	})
	require.NoError(r.t, errors.Join(err, snap.Close(), st.Finish()))
}

// requireExactRefs checks the reference counts against the stored pointers.
func (r replica) requireExactRefs() {
	require.NoError(r.t, r.finishCensus(r.t.Context()))
	want, got := vlog.Refs{}, vlog.Refs{}
	maps.Copy(want, r.groupRefs(1))
	require.NoError(r.t, r.iterateAll(r.log, func(key, b []byte) error {
		want.Add(recordPointer(key, b, entryHeaderLen))
		return nil
	}))
	for _, s := range r.values.Segments() {
		if s.Refs != 0 {
			got[s.Number] = s.Refs
		}
	}
	require.Equal(r.t, want, got)
}

func payload(s string) string { return strings.Repeat(s, 1000) }

// sparseReplica returns a replica whose first segment holds the current values of the keys "a" and
// "b" along with overwritten ones. The next Collect relocates the current values.
func sparseReplica(t *testing.T, fs vfs.FS) replica {
	r := openReplica(t, fs)
	for _, key := range []string{"a", "b", "a", "b"} {
		r.set(key, payload(key))
	}
	require.NoError(t, r.collectOnce(false))
	return r
}

// crashImage is the disk at one instant, with the last log index acknowledged by then.
type crashImage struct {
	fs    *memfs.FS
	acked uint64
}

// crashModel runs random operations and verifies crash images against the committed commands.
type crashModel struct {
	t        *testing.T
	rng      *rand.Rand
	commands []string // commands[i] has index i+1
	leader   replica  // applies every command and never crashes
	acked    atomic.Uint64
}

func (m *crashModel) propose() (index uint64, command string) {
	// Choose some keys rarely, so that their values stay live in segments that are otherwise
	// garbage.
	key := fmt.Sprint(m.rng.Intn(1 + m.rng.Intn(10)))
	value := make([]byte, []int{0, 20, 99, 100, 700, 1500}[m.rng.Intn(6)])
	m.rng.Read(value)
	m.leader.set(key, string(value))
	m.commands = append(m.commands, key+"="+string(value))
	return uint64(len(m.commands)), m.commands[len(m.commands)-1]
}

func (m *crashModel) stateAt(index uint64) map[string]string {
	state := map[string]string{}
	for _, c := range m.commands[:index] {
		key, value, _ := strings.Cut(c, "=")
		if state[key] = value; value == "" {
			delete(state, key)
		}
	}
	return state
}

func (m *crashModel) step(r replica) {
	switch last, n := uint64(len(m.commands)), m.rng.Intn(24); {
	case n < 11:
		r.append(m.propose())
		m.acked.Add(1)
	case n < 12: // entries that are never committed
		r.append(last+1, "stale="+payload("1"))
		r.append(last+2, "stale="+payload("2"))
	case n < 16:
		r.apply(last, m.rng.Intn(4) > 0)
	case n < 17:
		require.NoError(m.t, r.Flush())
	case n < 23:
		require.NoError(m.t, r.collectOnce(m.rng.Intn(4) == 0))
	default:
		m.receiveSnapshot(r)
	}
}

func (m *crashModel) receiveSnapshot(r replica) {
	index, command := m.propose()
	st, err := r.NewIncoming(1)
	require.NoError(m.t, err)
	r.receive(m.leader, st)
	r.collect()
	if m.rng.Intn(3) == 0 {
		require.NoError(m.t, st.Abort())
		r.append(index, command)
	} else {
		_, err = st.Install()
		require.NoError(m.t, err)
		commitLog(m.t, r.Engine, func(b *LogBatch) error { return b.Reset(1, index, 1) })
	}
	m.acked.Add(1)
}

// recover opens the disk contents left by a simulated crash, replays its log and compares it with
// the model.
func (m *crashModel) recover(fs vfs.FS, acked uint64) replica {
	r := replica{open(m.t, payloadConfig(fs)), m.t}
	require.NoError(m.t, r.Check())
	require.Equal(m.t, m.stateAt(r.applied()), r.contents())
	if r.applied() > acked {
		commitLog(m.t, r.Engine, func(b *LogBatch) error { return b.Reset(1, r.applied(), 1) })
	} else {
		r.apply(acked, true)
	}
	require.Equal(m.t, m.stateAt(r.applied()), r.contents())
	for _, st := range r.RecoveredIncoming() {
		require.NoError(m.t, st.Abort())
	}
	r.requireExactRefs()
	return r
}

// A crash at any disk operation loses no acknowledged entry and leaves no dangling pointer.
func TestValueLogCrashes(t *testing.T) {
	m := &crashModel{t: t, rng: newRand(t), leader: openReplica(t, vfs.NewMem())}
	next := crashImage{fs: memfs.New()}
	var relocated, reclaimed uint64
	for range iterations(12) {
		var (
			mu     sync.Mutex
			images []crashImage
			rng    = newRandV2(m.rng)
			mem    = next.fs
		)
		capture := func(oneIn int) {
			mu.Lock()
			defer mu.Unlock()
			if acked := m.acked.Load(); rng.IntN(oneIn) == 0 {
				fs := mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 50 * rng.IntN(3), RNG: rng})
				// A simulated crash restores files whose removal was not synced, but a real file
				// system may not. Remove those segments from the image to test the worse case.
				names, _ := fs.List("data/values")
				for _, name := range names {
					if _, err := mem.Stat("data/values/" + name); err != nil {
						_ = fs.Remove("data/values/" + name)
					}
				}
				images = append(images, crashImage{fs, acked})
			}
		}
		var running atomic.Bool
		r := m.recover(inject(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
			if running.Load() && op.Kind.ReadOrWrite() == errorfs.OpIsWrite {
				capture(25)
			}
			return nil
		})), next.acked)
		running.Store(true)
		for range 60 {
			before := r.Metrics().ReclaimedBytes
			m.step(r)
			r.requireExactRefs()
			if r.Metrics().ReclaimedBytes > before {
				capture(1)
			}
		}
		running.Store(false)
		next = crashImage{mem.CrashClone(vfs.CrashCloneCfg{}), m.acked.Load()}
		relocated += r.Metrics().RelocatedBytes
		reclaimed += r.Metrics().ReclaimedBytes
		require.NoError(t, r.Close())
		for _, image := range images {
			require.NoError(t, m.recover(image.fs, image.acked).closeStores())
		}
	}
	require.NotZero(t, relocated)
	require.NotZero(t, reclaimed)
}

func TestUnsharedValueIsSynced(t *testing.T) {
	mem := memfs.New()
	r := openReplica(t, mem)
	r.append(1, "a="+payload("a"))
	r.apply(1, false)
	require.NoError(t, r.Flush())
	require.Equal(t, r.contents(), openReplica(t, mem.CrashClone(vfs.CrashCloneCfg{})).contents())
}

func TestPayloadIsWrittenOnce(t *testing.T) {
	r := openReplica(t, vfs.NewMem())
	for key := 'a'; key < 'a'+20; key++ {
		r.set(string(key), payload(string(key)))
	}
	r.collect()
	require.EqualValues(t, 20*1002, r.Metrics().ValueBytes)
	require.Zero(t, r.Metrics().ReclaimedBytes)
	require.Zero(t, r.logState().Truncated, "a log without garbage is retained")

	// Data in the value log counts toward the flush threshold, the state size and read limits.
	durable, err := r.Group(1).DurableApplied()
	require.NoError(t, err)
	require.EqualValues(t, 20, durable)
	m, err := r.Group(1).Meta()
	require.NoError(t, err)
	require.EqualValues(t, 20*1001, m.Bytes)
	entries, err := r.readEntries(1, 1, 21, 2500)
	require.NoError(t, err)
	require.Len(t, entries, 2)

	for key := range r.contents() {
		r.set(key, "")
	}
	r.collect()
	require.Zero(t, r.Metrics().ValueBytes)
}

func TestCompactionScansStateOnce(t *testing.T) {
	r := openReplica(t, memfs.New())
	const keys = 20 * passSegments
	for i := range keys {
		r.set(fmt.Sprint(i), payload("v"))
		r.set("churn", payload("1"))
		r.set("churn", payload("2"))
	}
	want := r.contents()
	for range 10 {
		require.NoError(t, r.collectOnce(false))
	}
	require.Greater(t, r.Metrics().RelocatedBytes, uint64(3*passSegments*r.cfg.SegmentBytes), "it takes several passes")
	require.LessOrEqual(t, r.gc.scans, 2, "the segment that was still open may need a scan of its own")
	require.Equal(t, want, r.contents())
	r.requireExactRefs()
}

func TestRelocationYieldsToConcurrentWrites(t *testing.T) {
	var onCopy func()
	r := sparseReplica(t, inject(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if kindOf(".vlog", errorfs.OpCreate)(op) && onCopy != nil {
			f := onCopy
			onCopy = nil
			f()
		}
		return nil
	})))
	onCopy = func() {
		r.set("a", payload("A"))
		r.set("b", "")
	}
	r.collect()
	require.Equal(t, map[string]string{"a": payload("A")}, r.contents())
	r.requireExactRefs()
}

func TestReadersHoldSegments(t *testing.T) {
	for name, read := range map[string]func(r replica) error{
		"get":  func(r replica) error { _, _, err := r.Group(1).Get(1, []byte("a")); return err },
		"list": func(r replica) error { _, _, err := r.Group(1).List(1, ListOptions{}); return err },
		"scan": func(r replica) error { return r.Group(1).Scan(func(uint32, []byte, Value) error { return nil }) },
		"log":  func(r replica) error { _, err := r.readEntries(1, 1, 2, 0); return err },
		"snapshot": func(r replica) error {
			snap, err := r.Group(1).OpenSnapshot()
			require.NoError(r.t, err)
			return errors.Join(snap.Items(func(_, _ []byte) error { return nil }), snap.Close())
		},
	} {
		t.Run(name, func(t *testing.T) {
			var r replica
			r = openReplica(t, inject(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
				if kindOf(".vlog", errorfs.OpOpen)(op) { // the reader has the pointer and is about to open its segment
					r.set("a", "")
					r.collect()
				}
				return nil
			})))
			r.set("a", payload("a"))
			require.NoError(t, read(r))
			require.NotZero(t, r.Metrics().ValueBytes)
			r.collect()
			require.Zero(t, r.Metrics().ValueBytes)
		})
	}
}

func TestUncommittedBatchesHoldSegments(t *testing.T) {
	r := openReplica(t, vfs.NewMem())
	log, state := r.NewLogBatch(), r.Group(1).NewBatch()
	require.NoError(t, log.Append(1, []*raftpb.Entry{entry(1, 1, payload("entry"))}))
	require.NoError(t, state.Put(1, []byte("a"), Value{Data: []byte(payload("value"))}))
	r.collect()
	require.EqualValues(t, 10000, r.Metrics().ValueBytes)
	log.Discard()
	state.Discard()
	r.collect()
	require.Zero(t, r.Metrics().ValueBytes)
}

func TestRecoveredIncomingHoldsSegments(t *testing.T) {
	leader, mem := sparseReplica(t, vfs.NewMem()), memfs.New()
	r := openReplica(t, mem)
	st, err := r.NewIncoming(1)
	require.NoError(t, err)
	r.receive(leader, st)

	r = openReplica(t, mem.CrashClone(vfs.CrashCloneCfg{}))
	r.collect()
	require.EqualValues(t, 1000, r.Metrics().ValueBytes, "only the savepointed value is kept")
	st = r.RecoveredIncoming()[0]
	r.receive(leader, st)
	_, err = st.Install()
	require.NoError(t, err)
	require.Equal(t, leader.contents(), r.contents())

	require.NoError(t, r.Group(1).Destroy())
	r.collect()
	require.Zero(t, r.Metrics().ValueBytes)
}

// The references are counted as of Open, whatever happens to the state before the first Collect.
func TestWritesBeforeCensus(t *testing.T) {
	for name, change := range map[string]func(replica){
		"overwrite": func(r replica) { r.set("a", payload("n")) },
		"destroy":   func(r replica) { require.NoError(t, r.Group(1).Destroy()) },
	} {
		t.Run(name, func(t *testing.T) {
			mem := memfs.New()
			require.NoError(t, sparseReplica(t, mem).Flush())
			r := openReplica(t, mem.CrashClone(vfs.CrashCloneCfg{}))
			change(r)
			require.NoError(t, r.Flush())
			r.requireExactRefs()
		})
	}
}

func TestIncomingRejectsPointers(t *testing.T) {
	st, err := openReplica(t, vfs.NewMem()).NewIncoming(1)
	require.NoError(t, err)
	raw := appendKVKey(nil, 1, 1, []byte("a"))
	require.ErrorIs(t, st.Add(raw[groupLen:], valueRecord(raw, Value{}, vlog.Pointer{Segment: 1, Length: 1})), ErrCorrupt)
}

func TestDamagedPayload(t *testing.T) {
	const path = "data/values/00000001.vlog"
	mem := memfs.New()
	r := sparseReplica(t, mem)
	for _, truncated := range []bool{false, true} {
		image := mem.CrashClone(vfs.CrashCloneCfg{})
		require.NoError(t, image.Remove(path))
		if truncated {
			require.NoError(t, fsutil.WriteFile(image, path, make([]byte, 4000)))
		}
		var reported error
		cfg := payloadConfig(image)
		cfg.OnCorruption = func(err error) { reported = err }
		damaged := replica{open(t, cfg), t}
		damaged.collect()
		require.ErrorIs(t, reported, ErrCorrupt)
		// The engine still takes writes, but no longer knows which segments are unused.
		damaged.set("a", payload("n"))
		damaged.set("b", "")
		damaged.collect()
		require.Zero(t, damaged.Metrics().ReclaimedBytes)
		v, _, err := damaged.Group(1).Get(1, []byte("a"))
		require.NoError(t, err)
		require.Equal(t, payload("n"), string(v.Data))
		require.NoError(t, damaged.Close())
	}

	f, err := mem.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
	require.NoError(t, err)
	_, err = f.WriteAt([]byte("!"), 2500)
	require.NoError(t, errors.Join(err, f.Close()))
	r.collect()
	require.EqualValues(t, 1000, r.Metrics().RelocatedBytes, "only the intact value is copied")
	_, _, err = r.Group(1).Get(1, []byte("a"))
	require.ErrorIs(t, err, ErrCorrupt)
	require.ErrorContains(t, err, path)

	// Stat, listing and deleting do not read the value's data from the value log.
	_, size, _, err := r.Group(1).Stat(1, []byte("a"))
	require.NoError(t, err)
	require.Equal(t, 1000, size)
	items, _, err := r.Group(1).List(1, ListOptions{KeysOnly: true})
	require.NoError(t, err)
	require.Equal(t, 1000, items[0].Size)
	r.set("a", "")
	r.collect()
	require.EqualValues(t, 1000, r.Metrics().ValueBytes)
}

// A value log write that fails during garbage collection is retried. One that fails during a Raft
// log append stops the engine.
func TestValueLogWriteFails(t *testing.T) {
	for _, kind := range []errorfs.OpKind{errorfs.OpCreate, errorfs.OpFileWrite} {
		var full atomic.Bool
		r := sparseReplica(t, inject(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
			if full.Load() && kindOf(".vlog", kind)(op) {
				return syscall.ENOSPC
			}
			return nil
		})))
		full.Store(true)
		require.ErrorIs(t, r.collectOnce(true), syscall.ENOSPC)
		full.Store(false)
		r.collect()
		require.EqualValues(t, 2000, r.Metrics().ValueBytes)

		full.Store(true)
		b := r.NewLogBatch()
		err := b.Append(1, []*raftpb.Entry{entry(5, 1, payload("c"))})
		if err == nil {
			err = b.Commit(true)
		}
		require.ErrorIs(t, err, ErrFailed)
		require.ErrorIs(t, r.NewLogBatch().Commit(true), ErrFailed)
	}
}

func TestLowDiskReclaimsInlineValues(t *testing.T) {
	r, rng := replica{openChecked(t, testConfig(vfs.NewMem())), t}, newRand(t)
	value := make([]byte, 4000)
	for i := range 100 {
		rng.Read(value)
		r.set(fmt.Sprint(i), string(value))
	}
	require.NoError(t, errors.Join(r.Flush(), r.flushStore(r.log, logDir)))
	for i := range 100 {
		r.set(fmt.Sprint(i), "")
	}
	require.NoError(t, errors.Join(r.collectOnce(true), r.collectOnce(true)))
	require.Less(t, asDB(r.state).Metrics().Total().TablesSize+asDB(r.log).Metrics().Total().TablesSize, int64(10000))
}

func TestCollectDuringWrites(t *testing.T) {
	r, rng := openReplica(t, vfs.NewMem()), newRand(t)
	var done atomic.Bool
	var w errgroup.Group
	w.Go(func() (err error) {
		for err == nil && !done.Load() {
			err = r.collectOnce(true)
		}
		return err
	})
	want := map[string]string{}
	for i := range iterations(3000) {
		key := fmt.Sprint(rng.Intn(1 + rng.Intn(20)))
		want[key] = fmt.Sprintf("%500d", i)
		b := r.Group(1).NewBatch()
		require.NoError(t, b.Put(1, []byte(key), Value{Data: []byte(want[key])}))
		runtime.Gosched()
		require.NoError(t, b.Commit())
		require.True(t, maps.Equal(want, r.contents()))
	}
	done.Store(true)
	require.NoError(t, w.Wait())
	r.requireExactRefs()
}
