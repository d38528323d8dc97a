package check

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// random generates a history that is linearizable by construction. Some responses are lost, and
// those writes may take effect immediately, later or never.
func random(rng *rand.Rand, n int) *script {
	s := newScript()
	type cell struct{ value, version uint64 }
	now, value, version := int64(0), uint64(0), uint64(10)
	store := map[string]cell{}
	var late []func()
	for range n {
		now += 10
		key := fmt.Sprintf("k%d", rng.IntN(2))
		op := history.Op{Key: key}
		begin, end := now-int64(rng.IntN(25)), now+int64(rng.IntN(25))
		cur := store[key]
		apply := func() {}
		fresh := func() {
			value++
			op.Value = value
		}
		set := func(v uint64) func() {
			return func() {
				version++
				store[key] = cell{v, version}
			}
		}
		switch kind := []history.Kind{
			history.Get, history.Get, history.Put, history.Add, history.Swap, history.Del, history.Drop,
		}[rng.IntN(7)]; kind {
		case history.Get:
			op.Kind, op.Got, op.Version = kind, cur.value, cur.version
			if cur.value == 0 {
				op.Outcome, op.Version = history.Absent, 0
			}
		case history.Put:
			op.Kind = kind
			fresh()
			apply = set(op.Value)
		case history.Add:
			op.Kind = kind
			fresh()
			if cur.value != 0 {
				op.Outcome, op.Version = history.Conflict, cur.version
			} else {
				apply = set(op.Value)
			}
		case history.Swap, history.Drop:
			if cur.value == 0 {
				continue
			}
			op.Kind, op.Expect = kind, cur.version
			if kind == history.Swap {
				fresh()
			}
			apply = set(op.Value)
		case history.Del:
			op.Kind = kind
			if cur.value == 0 {
				op.Outcome = history.Absent
			} else {
				apply = set(0)
			}
		}
		lost := op.Kind.Writes() && op.Outcome == "" && rng.IntN(12) == 0
		switch {
		case !lost:
			before := version
			apply()
			if version != before {
				op.Version = version
			}
		case rng.IntN(3) == 0:
			op.Outcome = history.Unknown
			apply()
		case rng.IntN(2) == 0 && op.Kind == history.Put:
			op.Outcome = history.Unknown
			late = append(late, apply)
		default:
			op.Outcome = history.Unknown
		}
		if len(late) > 0 && rng.IntN(6) == 0 {
			now += 60 // after all earlier operations have returned
			late[0]()
			late = late[1:]
		}
		s.op(len(s.h.Ops), begin, end, op)
	}
	return s
}

// mutations each introduce one violation into a valid history, or return false if not applicable.
var mutations = []struct {
	name   string
	kind   string
	mutate func(rng *rand.Rand, s *script) bool
}{
	{name: "overwritten value", kind: KindLinearizable, mutate: func(rng *rand.Rand, s *script) bool {
		return eachGet(rng, s, func(get *history.Op) bool {
			old, _ := replaced(s, get)
			if old != nil {
				get.Got, get.Version = old.Value, old.Version
			}
			return old != nil
		})
	}},
	{name: "an acknowledged write is lost", kind: KindLinearizable, mutate: func(rng *rand.Rand, s *script) bool {
		return eachGet(rng, s, func(get *history.Op) bool {
			for _, store := range s.h.Ops {
				if store.Kind.Stores() && store.Outcome == history.OK && store.Key == get.Key &&
					store.Return < get.Call && !removed(s, store, get) {
					get.Outcome, get.Got, get.Version = history.Absent, 0, 0
					return true
				}
			}
			return false
		})
	}},
	{name: "value never written", kind: KindPhantom, mutate: func(rng *rand.Rand, s *script) bool {
		return eachGet(rng, s, func(get *history.Op) bool {
			get.Got = 1 << 40
			return true
		})
	}},
	{name: "another key's value", kind: KindPhantom, mutate: func(rng *rand.Rand, s *script) bool {
		return eachGet(rng, s, func(get *history.Op) bool {
			for _, store := range s.h.Ops {
				if store.Kind.Stores() && store.Outcome == history.OK && store.Key != get.Key && store.Return < get.Call {
					get.Got, get.Version = store.Value, store.Version
					return true
				}
			}
			return false
		})
	}},
	{name: "a value before it was written", kind: KindFuture, mutate: func(rng *rand.Rand, s *script) bool {
		return eachGet(rng, s, func(get *history.Op) bool {
			for _, store := range s.h.Ops {
				if store.Kind.Stores() && store.Outcome == history.OK && store.Key == get.Key && store.Call > get.Return {
					get.Got, get.Version = store.Value, store.Version
					return true
				}
			}
			return false
		})
	}},
	{name: "a torn value", kind: KindTorn, mutate: func(rng *rand.Rand, s *script) bool {
		return eachGet(rng, s, func(get *history.Op) bool {
			get.Corruption = "word 3 is another value's"
			return true
		})
	}},
	{name: "rejected write", kind: KindAborted, mutate: func(rng *rand.Rand, s *script) bool {
		return eachGet(rng, s, func(get *history.Op) bool {
			for _, store := range s.h.Ops {
				if store.Kind.Stores() && store.Value == get.Got {
					store.Outcome, store.Version = history.Fail, 0
					return true
				}
			}
			return false
		})
	}},
	{name: "one write, two versions", kind: KindDuplicate, mutate: func(rng *rand.Rand, s *script) bool {
		return eachGet(rng, s, func(get *history.Op) bool {
			for _, store := range s.h.Ops {
				if store.Outcome == history.OK && store.Kind.Stores() && store.Value == get.Got {
					get.Version = 1 << 40
					return true
				}
			}
			return false
		})
	}},
}

// TestRandomHistories checks that valid histories pass and that each mutation produces the expected
// kind of finding.
func TestRandomHistories(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 1))
	for _, c := range mutations {
		t.Run(c.name, func(t *testing.T) {
			mutated := 0
			for range 40 {
				s := random(rng, 60)
				r := Analyze(&s.h, Options{})
				require.Equal(t, Pass, r.Verdict, "%v", r.Findings)
				if !c.mutate(rng, s) {
					continue
				}
				mutated++
				r = Analyze(&s.h, Options{})
				require.Equal(t, Violation, r.Verdict)
				var kinds []string
				for _, f := range r.Findings {
					kinds = append(kinds, f.Kind)
				}
				require.Contains(t, kinds, c.kind)
			}
			require.Greater(t, mutated, 20)
		})
	}
}

// TestRelaxedHistoriesPass checks that a valid history stays valid when intervals are widened and
// responses are lost.
func TestRelaxedHistoriesPass(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 2))
	for range 100 {
		s := random(rng, 60)
		for _, op := range s.h.Ops {
			op.Call -= int64(rng.IntN(40))
			if op.Outcome != history.Unknown {
				op.Return += int64(rng.IntN(40))
			}
			switch {
			case rng.IntN(8) != 0:
			case op.Kind == history.Get:
				op.Outcome, op.Got, op.Version = history.Fail, 0, 0
			case op.Kind == history.Put && op.Outcome == history.OK:
				op.Outcome, op.Version = history.Unknown, 0
			}
		}
		r := Analyze(&s.h, Options{})
		require.Equal(t, Pass, r.Verdict, "%v", r.Findings)
	}
}

// eachGet calls f on the successful gets in random order until f returns true.
func eachGet(rng *rand.Rand, s *script, f func(get *history.Op) bool) bool {
	for _, i := range rng.Perm(len(s.h.Ops)) {
		if get := s.h.Ops[i]; get.Kind == history.Get && get.Outcome == history.OK && f(get) {
			return true
		}
	}
	return false
}

// replaced returns two writes to the key that the given get reads: an acknowledged write, and one
// that superseded it before the get began. Both are nil if there is no such pair.
func replaced(s *script, get *history.Op) (old, newer *history.Op) {
	for _, old := range s.h.Ops {
		if !old.Kind.Stores() || old.Outcome != history.OK || old.Key != get.Key {
			continue
		}
		for _, newer := range s.h.Ops {
			if newer.Kind.Writes() && newer.Outcome == history.OK && newer.Key == get.Key &&
				newer.Version > old.Version && newer.Return < get.Call {
				return old, newer
			}
		}
	}
	return nil, nil
}

// removed reports whether the key may have been deleted between the two given operations.
func removed(s *script, store, get *history.Op) bool {
	for _, op := range s.h.Ops {
		if (op.Kind == history.Del || op.Kind == history.Drop) && op.Key == get.Key && op.Call <= get.Return &&
			(op.Outcome == history.Unknown || op.Return >= store.Call) {
			return true
		}
	}
	return false
}
