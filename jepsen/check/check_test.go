package check

import (
	"bytes"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// script builds a history by hand.
type script struct{ h history.History }

func newScript() *script {
	return &script{history.History{Header: history.Header{Workload: "hand"}, End: &history.End{}}}
}

// op appends an operation. Each process is its own client; the default key is "k" in shard 1.
func (s *script) op(process int, call, ret int64, op history.Op) *history.Op {
	op.ID = uint64(len(s.h.Ops) + 1)
	op.Process, op.Client, op.Call, op.Return = process, fmt.Sprintf("c%d", process), call, ret
	if op.Key == "" {
		op.Key = "k"
	}
	if op.Shard == 0 {
		op.Shard = 1
	}
	if op.Outcome == "" {
		op.Outcome = history.OK
	}
	s.h.Ops = append(s.h.Ops, &op)
	return &op
}

func put(value, version uint64) history.Op {
	return history.Op{Kind: history.Put, Value: value, Version: version}
}

func got(value, version uint64) history.Op {
	return history.Op{Kind: history.Get, Got: value, Version: version}
}

func none() history.Op { return history.Op{Kind: history.Get, Outcome: history.Absent} }

func del(version uint64) history.Op { return history.Op{Kind: history.Del, Version: version} }

func unknown(op history.Op) history.Op {
	op.Outcome, op.Version = history.Unknown, 0
	return op
}

func at(level string, op history.Op) history.Op {
	op.Consistency = level
	return op
}

func on(key string, op history.Op) history.Op {
	op.Key = key
	return op
}

func list(items ...history.Item) history.Op {
	return history.Op{Kind: history.List, Key: "d/", Items: items}
}

func item(key string, got, version uint64) history.Item {
	return history.Item{Key: key, Got: got, Version: version, Shard: 1}
}

// TestVerdicts checks the findings for hand-written histories. A history with no expected findings
// must pass.
func TestVerdicts(t *testing.T) {
	for _, c := range []struct {
		name  string
		build func(s *script)
		want  []string
	}{
		{
			name: "register: reads follow writes",
			build: func(s *script) {
				s.op(1, 1, 2, none())
				s.op(1, 3, 4, put(1, 10))
				s.op(2, 5, 6, got(1, 10))
				s.op(2, 7, 8, del(11))
				s.op(1, 9, 10, none())
				s.op(1, 11, 12, history.Op{Kind: history.Del, Outcome: history.Absent})
			},
			want: nil,
		},
		{
			name: "register: stale read",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, put(2, 11))
				s.op(2, 5, 6, got(1, 10))
			},
			want: []string{KindLinearizable},
		},
		{
			name: "register: concurrent reads may differ",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 9, put(2, 11))
				s.op(2, 4, 8, got(1, 10))
				s.op(3, 4, 8, got(2, 11))
			},
			want: nil,
		},
		{
			name: "register: new, then old",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 9, put(2, 11))
				s.op(2, 4, 5, got(2, 11))
				s.op(3, 6, 7, got(1, 10))
			},
			want: []string{KindLinearizable},
		},
		{
			name: "register: lost write",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(2, 3, 4, none())
			},
			want: []string{KindLinearizable},
		},
		{
			name: "register: indeterminate write may be lost",
			build: func(s *script) {
				s.op(1, 1, 2, unknown(put(1, 0)))
				s.op(2, 3, 4, none())
			},
			want: nil,
		},
		{
			name: "register: indeterminate write may apply late",
			build: func(s *script) {
				s.op(1, 1, 2, unknown(put(1, 0)))
				s.op(2, 3, 4, none())
				s.op(2, 5, 6, got(1, 10))
			},
			want: nil,
		},
		{
			name: "register: observed indeterminate write cannot vanish",
			build: func(s *script) {
				s.op(1, 1, 2, unknown(put(1, 0)))
				s.op(2, 3, 4, got(1, 10))
				s.op(2, 5, 6, none())
			},
			want: []string{KindLinearizable},
		},
		{
			name: "register: indeterminate delete may apply late",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, unknown(del(0)))
				s.op(2, 5, 6, got(1, 10))
				s.op(2, 7, 8, none())
			},
			want: nil,
		},
		{
			name: "register: failed read is ignored",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(2, 3, 4, history.Op{Kind: history.Get, Outcome: history.Fail})
			},
			want: nil,
		},
		{
			name: "register: rejected write is visible",
			build: func(s *script) {
				s.op(1, 1, 2, history.Op{Kind: history.Put, Value: 1, Outcome: history.Fail})
				s.op(2, 3, 4, got(1, 10))
			},
			want: []string{KindAborted, KindLinearizable},
		},
		{
			name: "register: swap",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, history.Op{Kind: history.Swap, Value: 2, Expect: 10, Version: 12})
				s.op(2, 5, 6, history.Op{Kind: history.Swap, Value: 3, Expect: 10, Version: 12, Outcome: history.Conflict})
				s.op(2, 7, 8, history.Op{Kind: history.Drop, Expect: 12, Version: 13})
				s.op(2, 9, 10, history.Op{Kind: history.Swap, Value: 4, Expect: 12, Outcome: history.Conflict})
				s.op(2, 11, 12, history.Op{Kind: history.Add, Value: 5, Version: 14})
				s.op(2, 13, 14, history.Op{Kind: history.Add, Value: 6, Version: 14, Outcome: history.Conflict})
			},
			want: nil,
		},
		{
			name: "register: two swaps of one version",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, history.Op{Kind: history.Swap, Value: 2, Expect: 10, Version: 12})
				s.op(2, 3, 4, history.Op{Kind: history.Swap, Value: 3, Expect: 10, Version: 13})
			},
			want: []string{KindLinearizable},
		},
		{
			name: "register: conflict reports an overwritten version",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, put(2, 11))
				s.op(2, 5, 6, history.Op{Kind: history.Swap, Value: 3, Expect: 9, Outcome: history.Conflict, Version: 10})
			},
			want: []string{KindLinearizable},
		},
		{
			name: "register: spurious conflict",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, history.Op{Kind: history.Swap, Value: 2, Expect: 10, Version: 10, Outcome: history.Conflict})
			},
			want: []string{KindLinearizable},
		},
		{
			name: "register: indeterminate swap is visible",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, unknown(history.Op{Kind: history.Swap, Value: 2, Expect: 10}))
				s.op(2, 5, 6, got(2, 12))
			},
			want: nil,
		},
		{
			name: "register: indeterminate swap on an overwritten version",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, put(2, 11))
				s.op(1, 5, 6, unknown(history.Op{Kind: history.Swap, Value: 3, Expect: 10}))
				s.op(2, 7, 8, got(3, 12))
			},
			want: []string{KindLinearizable},
		},
		{
			name: "register: indeterminate put between two versions",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 4))
				s.op(1, 3, 4, del(5))
				s.op(1, 5, 6, unknown(put(2, 0)))
				s.op(2, 7, 8, del(7))
			},
			want: nil,
		},
		{
			name: "register: no free index for an indeterminate put",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 4))
				s.op(1, 3, 4, del(5))
				s.op(1, 5, 6, unknown(put(2, 0)))
				s.op(2, 7, 8, del(6))
			},
			want: []string{KindLinearizable},
		},
		{
			name: "register: versions decrease",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, put(2, 9))
			},
			want: []string{KindLinearizable},
		},
		{
			name: "register: torn",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				op := got(1, 10)
				op.Corruption = "value 1 of 64 bytes differs at byte 40"
				s.op(2, 3, 4, op)
			},
			want: []string{KindTorn},
		},
		{
			name: "register: value never written",
			build: func(s *script) {
				s.op(2, 3, 4, got(7, 10))
			},
			want: []string{KindPhantom, KindLinearizable},
		},
		{
			name: "register: another key's value",
			build: func(s *script) {
				s.op(1, 1, 2, on("other", put(1, 10)))
				s.op(2, 3, 4, got(1, 10))
			},
			want: []string{KindPhantom, KindLinearizable},
		},
		{
			name: "register: read before it was written",
			build: func(s *script) {
				s.op(2, 1, 2, got(1, 10))
				s.op(1, 3, 4, put(1, 10))
			},
			want: []string{KindFuture, KindLinearizable},
		},
		{
			name: "register: stale read in GetMany",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, put(2, 11))
				s.op(2, 5, 6,
					history.Op{Kind: history.Many, Keys: []string{"k", "l"}, Items: []history.Item{item("k", 1, 10), item("l", 0, 0)}})
			},
			want: []string{KindLinearizable},
		},

		{
			name: "once: applied twice, under two versions",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(2, 3, 4, put(2, 11))
				s.op(2, 5, 6, at("stale", got(1, 12)))
			},
			want: []string{KindDuplicate},
		},
		{
			name: "once: duplicate overwrites a later write",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(2, 3, 4, put(2, 11))
				s.op(2, 5, 6, got(1, 12))
			},
			want: []string{KindDuplicate, KindLinearizable},
		},
		{
			name: "once: a retried swap conflicts with itself",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(1, 3, 4, history.Op{Kind: history.Swap, Value: 2, Expect: 10, Version: 11, Outcome: history.Conflict})
				s.op(2, 5, 6, got(2, 11))
			},
			want: []string{KindAborted, KindLinearizable},
		},
		{
			name: "once: two values share a version",
			build: func(s *script) {
				s.op(1, 1, 2, put(1, 10))
				s.op(2, 3, 4, put(2, 10))
			},
			want: []string{KindSanity, KindLinearizable},
		},

		{
			name: "stale: an old value",
			build: func(s *script) {
				s.op(2, 1, 2, put(1, 10))
				s.op(2, 3, 4, put(2, 11))
				s.op(2, 5, 6, at("stale", got(1, 10)))
				s.op(1, 5, 6, at("stale", none()))
			},
			want: nil,
		},
		{
			name: "stale: not committed",
			build: func(s *script) {
				s.op(2, 1, 2, history.Op{Kind: history.Put, Value: 1, Outcome: history.Fail})
				s.op(1, 3, 4, at("stale", got(1, 10)))
			},
			want: []string{KindAborted},
		},
		{
			name: "stale: not committed, and another key has its index",
			build: func(s *script) {
				s.op(2, 1, 2, unknown(put(1, 0)))
				s.op(1, 3, 4, at("stale", got(1, 10)))
				s.op(2, 5, 6, on("l", put(2, 10)))
			},
			want: []string{KindSanity},
		},
		{
			name: "stale: not committed, and another key's delete has its index",
			build: func(s *script) {
				s.op(2, 1, 2, on("l", put(2, 9)))
				s.op(2, 3, 4, unknown(put(1, 0)))
				s.op(1, 5, 6, at("stale", got(1, 10)))
				s.op(2, 7, 8, on("l", del(10)))
			},
			want: []string{KindSanity},
		},
		{
			name: "stale: the same index of another shard",
			build: func(s *script) {
				s.op(2, 1, 2, put(1, 10))
				other := on("l", put(2, 10))
				other.Shard = 2
				s.op(2, 1, 2, other)
			},
			want: nil,
		},
		{
			name: "stale: uncommitted value skipped by the log",
			build: func(s *script) {
				s.op(2, 1, 2, put(1, 5))
				s.op(2, 3, 4, unknown(put(2, 0)))
				s.op(1, 3, 4, at("stale", got(2, 10)))
				s.op(2, 5, 6, on("l", put(3, 11)))
				s.op(2, 7, 8, got(1, 5))
			},
			want: []string{KindLinearizable},
		},
		{
			name: "stale: committed but not yet published by the leader",
			build: func(s *script) {
				s.op(2, 1, 2, put(1, 5))
				s.op(2, 3, 4, unknown(put(2, 0)))
				s.op(1, 3, 4, at("stale", got(2, 10)))
				s.op(1, 5, 6, on("l", at("stale", got(3, 11)))) // also served by a follower
				s.op(3, 5, 10, on("l", put(3, 11)))
				s.op(2, 7, 8, got(1, 5))
				s.op(2, 11, 12, got(2, 10))
			},
			want: nil,
		},

		{
			name: "lock: sequential holders",
			build: func(s *script) {
				s.op(1, 1, 2, on("lock/a", history.Op{Kind: history.Add, Value: 1, Version: 10}))
				s.op(2, 2, 3, on("lock/a", history.Op{Kind: history.Add, Value: 2, Version: 10, Outcome: history.Conflict}))
				s.op(1, 5, 7, on("lock/a", history.Op{Kind: history.Drop, Expect: 10, Version: 11}))
				s.op(2, 6, 8, on("lock/a", history.Op{Kind: history.Add, Value: 3, Version: 12}))
			},
			want: nil,
		},
		{
			name: "lock: two holders",
			build: func(s *script) {
				s.op(1, 1, 2, on("lock/a", history.Op{Kind: history.Add, Value: 1, Version: 10}))
				s.op(2, 3, 4, on("lock/a", history.Op{Kind: history.Add, Value: 2, Version: 11}))
				s.op(1, 5, 6, on("lock/a", history.Op{Kind: history.Drop, Expect: 10, Version: 11, Outcome: history.Conflict}))
			},
			want: []string{KindLock, KindLinearizable},
		},
		{
			name: "lock: acquired by an indeterminate write",
			build: func(s *script) {
				s.op(1, 1, 2, on("lock/a", unknown(history.Op{Kind: history.Add, Value: 1})))
				s.op(2, 3, 4, on("lock/a", history.Op{Kind: history.Add, Value: 2, Version: 10, Outcome: history.Conflict}))
				s.op(1, 5, 6, on("lock/a", got(1, 10)))
				s.op(1, 7, 8, on("lock/a", history.Op{Kind: history.Drop, Expect: 10, Version: 11}))
				s.op(2, 9, 10, on("lock/a", history.Op{Kind: history.Add, Value: 3, Version: 12}))
			},
			want: nil,
		},

		{
			name: "set: complete",
			build: func(s *script) {
				s.op(1, 1, 2, on("d/a", history.Op{Kind: history.Add, Value: 1, Version: 10}))
				s.op(1, 1, 2, on("d/b", history.Op{Kind: history.Add, Value: 2, Version: 11}))
				s.op(2, 3, 4, list(item("d/a", 1, 10), item("d/b", 2, 11)))
			},
			want: nil,
		},
		{
			name: "set: an acknowledged element is lost",
			build: func(s *script) {
				s.op(1, 1, 2, on("d/a", history.Op{Kind: history.Add, Value: 1, Version: 10}))
				s.op(1, 1, 2, on("d/b", history.Op{Kind: history.Add, Value: 2, Version: 11}))
				s.op(2, 3, 4, list(item("d/b", 2, 11)))
			},
			want: []string{KindLinearizable},
		},

		{
			name: "list: phantom",
			build: func(s *script) {
				s.op(1, 1, 2, on("d/a", put(1, 10)))
				s.op(1, 3, 4, on("d/a", del(11)))
				s.op(2, 5, 6, list(item("d/a", 1, 10)))
			},
			want: []string{KindLinearizable},
		},
		{
			name: "list: key never written",
			build: func(s *script) {
				s.op(2, 5, 6, list(item("d/x", 9, 10)))
			},
			want: []string{KindPhantom, KindLinearizable},
		},
		{
			name: "list: duplicate key",
			build: func(s *script) {
				s.op(1, 1, 2, on("d/a", put(1, 10)))
				s.op(2, 5, 6, list(item("d/a", 1, 10), item("d/a", 1, 10)))
			},
			want: []string{KindList},
		},
		{
			name: "list: key outside the prefix",
			build: func(s *script) {
				s.op(1, 1, 2, on("e/a", put(1, 10)))
				s.op(2, 5, 6, list(item("e/a", 1, 10)))
			},
			want: []string{KindList},
		},
		{
			name: "list: subrange",
			build: func(s *script) {
				for i, name := range []string{"d/a", "d/b", "d/c", "d/d"} {
					s.op(1, 1, 2, on(name, put(uint64(i+1), uint64(i+10))))
				}
				op := list(item("d/b", 2, 11), item("d/c", 3, 12))
				op.After, op.Limit = "d/a", 2
				s.op(2, 3, 4, op)
			},
			want: nil,
		},
		{
			name: "list: gap in a subrange",
			build: func(s *script) {
				for i, name := range []string{"d/a", "d/b", "d/c", "d/d"} {
					s.op(1, 1, 2, on(name, put(uint64(i+1), uint64(i+10))))
				}
				op := list(item("d/b", 2, 11), item("d/d", 4, 13))
				op.After, op.Limit = "d/a", 2
				s.op(2, 3, 4, op)
			},
			want: []string{KindLinearizable},
		},
		{
			name: "list: keys changed while it ran",
			build: func(s *script) {
				s.op(1, 1, 9, on("d/a", put(1, 10)))
				s.op(3, 1, 9, on("d/b", put(2, 11)))
				s.op(2, 3, 4, list(item("d/b", 2, 11)))
			},
			want: nil,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newScript()
			c.build(s)
			r := Analyze(&s.h, Options{})
			var kinds []string
			for _, f := range r.Findings {
				kinds = append(kinds, f.Kind)
			}
			require.ElementsMatch(t, c.want, kinds, "%v", r.Findings)
			want := Pass
			if len(c.want) > 0 {
				want = Violation
			}
			require.Equal(t, want, r.Verdict)
			require.Contains(t, r.Line(&s.h), string(want))
			var page bytes.Buffer
			require.NoError(t, r.Visualize(&page))
			require.True(t, strings.Contains(page.String(), "</html>"), "incomplete HTML page of %d bytes", page.Len())
		})
	}
}

func TestTimeoutIsUndecided(t *testing.T) {
	s := newScript()
	// The history has many concurrent writes with unknown outcomes, followed by a write that cannot
	// be linearized. This forces the checker to try every order.
	for i := range 40 {
		s.op(i, 1, 100, unknown(put(uint64(i+1), 0)))
		s.op(100+i, 2, 100,
			history.Op{Kind: history.Swap, Value: uint64(100 + i), Expect: uint64(1000 + i), Outcome: history.Unknown})
	}
	s.op(200, 101, 102, history.Op{Kind: history.Swap, Value: 900, Expect: 5, Version: 4, Outcome: history.OK})
	r := Analyze(&s.h, Options{Timeout: 20 * time.Millisecond})
	require.Equal(t, Undecided, r.Verdict)
	require.Equal(t, []string{"k"}, r.Undecided)
	require.Contains(t, r.Line(&s.h), "timed out")
}

// TestBroken checks that a run is invalid if it was truncated, made no progress or had a crash.
func TestBroken(t *testing.T) {
	good := func() *script {
		s := newScript()
		s.op(1, 1, 2, put(1, 10))
		s.op(2, 3, 4, got(1, 10))
		return s
	}
	for name, mutate := range map[string]func(h *history.History){
		"truncated":   func(h *history.History) { h.End = nil },
		"no progress": func(h *history.History) { h.End.Progress = "client c1 worked on 3 of 4 shards" },
		"crash":       func(h *history.History) { h.End.Crashes = []string{"node 1 exited unexpectedly"} },
		"interrupted": func(h *history.History) { h.End.Stopped = true },
	} {
		s := good()
		mutate(&s.h)
		r := Analyze(&s.h, Options{})
		require.Equal(t, Broken, r.Verdict, name)
		require.Len(t, r.Problems, 1, name)
	}
	s := good()
	require.Equal(t, Pass, Analyze(&s.h, Options{}).Verdict)
	require.Equal(t, Broken,
		Analyze(&s.h, Options{Coverage: func(*Report) []string { return []string{"nothing was tested"} }}).Verdict)
	misreported := good()
	misreported.h.Faults = []history.Fault{{Kind: "drive-hang", WrongHealth: "the drive is not shown"}}
	require.Equal(t, Violation, Analyze(&misreported.h, Options{}).Verdict)
	// A violation takes precedence over an invalid run.
	s.op(2, 5, 6, none())
	s.h.End = nil
	require.Equal(t, Violation, Analyze(&s.h, Options{}).Verdict)
}

func TestAnalyzeDoesNotModifyHistory(t *testing.T) {
	s := newScript()
	s.op(1, 1, 2, unknown(put(1, 0)))
	s.op(2, 3, 4, got(1, 10))
	before := *s.h.Ops[0]
	first := Analyze(&s.h, Options{})
	require.Equal(t, before, *s.h.Ops[0])
	require.Equal(t, first.Verdict, Analyze(&s.h, Options{}).Verdict)
	require.Equal(t, int64(math.MaxInt64), operations([]*history.Op{s.h.Ops[0]}, nil)[0].Return)
}

func TestPanicsReachTheCaller(t *testing.T) {
	x := &keyedHistory{keys: map[string]*key{}, names: []string{"a", "b", "c", "d", "e", "f", "g"}}
	require.Panics(t, func() { x.linearizable(nil, time.Second) })
}

// TestGetManyResultOrder checks that GetMany results in the wrong order are rejected. Each result
// is valid for its own key, so no other check would catch them.
func TestGetManyResultOrder(t *testing.T) {
	k, l := history.Item{Key: "k", Got: 1, Version: 10, Shard: 1}, history.Item{Key: "l", Shard: 1}
	for name, c := range map[string]struct {
		keys  []string
		items []history.Item
		want  bool
	}{
		"in order":        {keys: []string{"k", "l"}, items: []history.Item{k, l}, want: false},
		"swapped":         {keys: []string{"k", "l"}, items: []history.Item{l, k}, want: true},
		"duplicate":       {keys: []string{"k", "l"}, items: []history.Item{k, k}, want: true},
		"one too many":    {keys: []string{"k"}, items: []history.Item{k, l}, want: true},
		"one too few":     {keys: []string{"k", "l"}, items: []history.Item{k}, want: true},
		"empty":           {keys: []string{"k", "l"}, items: nil, want: true},
		"unrequested key": {keys: []string{"m"}, items: []history.Item{k}, want: true},
	} {
		s := newScript()
		s.op(1, 1, 2, put(1, 10))
		s.op(2, 3, 4, history.Op{Kind: history.Many, Keys: c.keys, Items: c.items})
		r := Analyze(&s.h, Options{})
		found := slices.ContainsFunc(r.Findings, func(f Finding) bool { return f.Kind == KindSanity })
		require.Equal(t, c.want, found, "%s: %v", name, r.Findings)
		if !c.want {
			require.Equal(t, Pass, r.Verdict, name)
			continue
		}
		require.Equal(t, Violation, r.Verdict, name)
	}
}
