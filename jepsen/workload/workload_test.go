package workload

import (
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var settings = Settings{Keys: 8, Nodes: 3, MinSize: 16, MaxSize: 4096, OpsPerKey: 200, UnknownsPerKey: 5}

func process(id int, seed uint64) *Process {
	return &Process{ID: id, Rng: rand.New(rand.NewPCG(seed, uint64(id)))}
}

// perKey increments the count of each key that op accesses.
func perKey(count map[string]int, op *history.Op) {
	if op.Kind == history.Many {
		for _, k := range op.Keys {
			count[k]++
		}
		return
	}
	count[op.Key]++
}

func TestKeysAreRetiredAfterTheirOperations(t *testing.T) {
	for _, name := range []string{"register", "stale", "once"} {
		w, err := New(name, settings)
		require.NoError(t, err)
		p, count := process(1, 1), map[string]int{}
		for range 10000 {
			op := w.Next(p)
			perKey(count, op)
			op.Outcome = history.Fail
			w.Done(p, op)
		}
		for key, n := range count {
			require.LessOrEqual(t, n, settings.OpsPerKey, "%s: %s", name, key)
		}
		all, active := w.pool.Names()
		require.Greater(t, len(all), 10000/settings.OpsPerKey, name)
		require.Len(t, active, settings.Keys)
	}
}

func TestKeysAreRetiredAfterUnknowns(t *testing.T) {
	for _, name := range []string{"register", "lock", "once"} {
		w, err := New(name, settings)
		require.NoError(t, err)
		p, unknown := process(1, 1), map[string]int{}
		for range 3000 {
			op := w.Next(p)
			op.Outcome = history.Fail
			if op.Kind.Writes() {
				op.Outcome = history.Unknown
				unknown[op.Key]++
			}
			w.Done(p, op)
			if p.checkHolder { // the lock workload would otherwise retry its read forever
				p.checkHolder = false
			}
		}
		for key, n := range unknown {
			require.LessOrEqual(t, n, settings.UnknownsPerKey, "%s: %s", name, key)
		}
		require.Greater(t, len(unknown), 3000/100, name)
	}
}

func TestSetsAreReplacedWhenFull(t *testing.T) {
	w, err := New("set", settings)
	require.NoError(t, err)
	p, elements := process(1, 1), map[string]map[string]bool{}
	for range 3000 {
		op := w.Next(p)
		if op.Kind == history.Add {
			set, element, ok := strings.Cut(strings.TrimPrefix(op.Key, "set/"), "/")
			require.True(t, ok)
			if elements[set] == nil {
				elements[set] = map[string]bool{}
			}
			require.False(t, elements[set][element], "an element is added once")
			elements[set][element] = true
		}
		op.Outcome = history.OK
		w.Done(p, op)
	}
	for set, e := range elements {
		require.LessOrEqual(t, len(e), setSize, set)
	}
	require.Greater(t, len(elements), 10)
}

func TestSeedsGiveTheSameOperations(t *testing.T) {
	for _, name := range Names() {
		play := func(seed uint64) []history.Op {
			w, err := New(name, settings)
			require.NoError(t, err)
			p := process(3, seed)
			var ops []history.Op
			for i := range 300 {
				op := w.Next(p)
				ops = append(ops, *op)
				op.Outcome, op.Version = history.OK, uint64(i+1)
				w.Done(p, op)
			}
			return ops
		}
		require.Equal(t, play(5), play(5), name)
		require.NotEqual(t, play(5), play(6), name)
	}
}

// TestOperationsAreSound checks that values are unique, sizes are in range and preconditions have a
// version.
func TestOperationsAreSound(t *testing.T) {
	for _, name := range Names() {
		w, err := New(name, settings)
		require.NoError(t, err)
		p, seen, kinds := process(1, 9), map[uint64]bool{}, map[history.Kind]int{}
		for i := range 2000 {
			op := w.Next(p)
			kinds[op.Kind]++
			if op.Kind.Stores() {
				require.False(t, seen[op.Value])
				seen[op.Value] = true
				require.GreaterOrEqual(t, op.Size, settings.MinSize)
				require.LessOrEqual(t, op.Size, settings.MaxSize)
			}
			if op.Kind == history.Swap || op.Kind == history.Drop {
				require.NotZero(t, op.Expect)
			}
			op.Outcome, op.Version = history.OK, uint64(i+1)
			w.Done(p, op)
		}
		require.GreaterOrEqual(t, len(kinds), 3, "%s: %v", name, kinds)
		for _, ops := range w.Final(4) {
			require.NotEmpty(t, ops)
		}
	}
	_, err := New("bank", settings)
	require.ErrorContains(t, err, "bank")
}

func TestReadOnlyProcesses(t *testing.T) {
	for _, name := range Names() {
		for processes, want := range map[int]int{1: 0, 3: 0, 12: 3, 24: 5} {
			many := settings
			many.Processes = processes
			w, err := New(name, many)
			require.NoError(t, err)
			readers := 0
			for id := range processes {
				p, wrote := process(id+7*processes, 1), false
				for i := range 50 {
					op := w.Next(p)
					wrote = wrote || op.Kind.Writes() || op.Kind == history.Rewrite
					op.Outcome, op.Version = history.OK, uint64(i+1)
					w.Done(p, op)
				}
				if !wrote {
					readers++
				}
			}
			require.Equal(t, want, readers, "%s, %d processes", name, processes)
		}
	}
}

// TestLockHolder checks that a process that does not know whether it acquired a lock reads the lock
// to find out, and then releases the version that it read.
func TestLockHolder(t *testing.T) {
	w, err := New("lock", settings)
	require.NoError(t, err)
	p := process(1, 1)
	add := w.Next(p)
	require.Equal(t, history.Add, add.Kind)
	add.Outcome = history.Unknown
	w.Done(p, add)
	get := w.Next(p)
	require.Equal(t, history.Get, get.Kind)
	require.Equal(t, add.Key, get.Key)
	get.Outcome = history.Fail
	w.Done(p, get)
	get = w.Next(p)
	require.Equal(t, history.Get, get.Kind, "a failed read must be retried")
	get.Outcome, get.Got, get.Version = history.OK, add.Value, 42
	w.Done(p, get)
	for {
		op := w.Next(p)
		if op.Kind == history.Get {
			op.Outcome, op.Got, op.Version = history.OK, add.Value, 42
			w.Done(p, op)
			continue
		}
		require.Equal(t, history.Drop, op.Kind)
		require.Equal(t, uint64(42), op.Expect)
		op.Outcome = history.OK
		w.Done(p, op)
		break
	}
	require.Equal(t, history.Add, w.Next(p).Kind)
}

// TestLockContenderReads checks that a process reads even if it never gets a lock. Short runs rely
// on this to cover every transport.
func TestLockContenderReads(t *testing.T) {
	w, err := New("lock", settings)
	require.NoError(t, err)
	p, gets := process(1, 1), 0
	for range 300 {
		op := w.Next(p)
		op.Outcome, op.Version = history.Conflict, 7
		if op.Kind == history.Get {
			gets++
			op.Outcome, op.Got = history.OK, 1<<40 // held by another process
		}
		w.Done(p, op)
	}
	require.Greater(t, gets, 60)
	require.Less(t, gets, 150)
}

func TestLocksForManyProcesses(t *testing.T) {
	many := settings
	many.Keys, many.Processes = 8, 24
	w, err := New("lock", many)
	require.NoError(t, err)
	require.Len(t, w.pool.mu.active, 8)
	many.Processes = 3
	w, err = New("lock", many)
	require.NoError(t, err)
	require.Len(t, w.pool.mu.active, 2)
}

func TestEpochsUseTheSnapshotsOfEveryProcess(t *testing.T) {
	set := settings
	set.Processes = 2 * readerEvery
	for id := range set.Processes {
		w, err := New("cache", set)
		require.NoError(t, err)
		p := process(id, 1)
		w.Done(p, &history.Op{Kind: history.Snapshot, Outcome: history.OK, Opened: "first"})

		revisions := map[string]bool{}
		for range 100 {
			revisions[w.Next(p).Revision] = true
		}
		require.Contains(t, revisions, "first", "process %d", id)
	}
}
