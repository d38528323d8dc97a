package check

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestCoordination(t *testing.T) {
	const increment, count = history.Increment, history.Count
	saw := func(kind history.Kind, call, sum int64) *history.Op {
		return &history.Op{Kind: kind, Key: "n", Call: call, Return: call + 5, Sum: sum, Outcome: history.OK}
	}
	ended := func(outcome history.Outcome) *history.Op {
		return &history.Op{Kind: increment, Key: "n", Outcome: outcome}
	}
	held := func(from int64, token uint64) *history.Op {
		return &history.Op{Kind: history.Lock, HeldFrom: from, HeldUntil: from + 5, Token: token, Outcome: history.OK}
	}
	woke := func(before, version, after uint64) *history.Op {
		return &history.Op{Kind: history.Wait, Expect: before, Version: version, Reread: after, Outcome: history.OK}
	}
	for name, c := range map[string]struct {
		ops  []*history.Op
		want string
	}{
		"concurrent":            {[]*history.Op{saw(increment, 0, 2), saw(increment, 1, 1), saw(count, 2, 0)}, ""},
		"applied late":          {[]*history.Op{ended(history.Unknown), saw(count, 10, 0), saw(increment, 20, 2)}, ""},
		"applied twice":         {[]*history.Op{saw(increment, 0, 2)}, KindCounter},
		"failed, though":        {[]*history.Op{ended(history.Fail), saw(count, 10, 1)}, KindCounter},
		"same sum":              {[]*history.Op{saw(increment, 0, 1), saw(increment, 1, 1)}, KindCounter},
		"lost":                  {[]*history.Op{saw(increment, 0, 1), saw(count, 10, 0)}, KindCounter},
		"woken":                 {[]*history.Op{woke(3, 5, 5)}, ""},
		"woken early":           {[]*history.Op{woke(3, 3, 5)}, KindWait},
		"woken by a lost write": {[]*history.Op{woke(3, 5, 3)}, KindWait},
		"in turn":               {[]*history.Op{held(10, 9), held(0, 3)}, ""},
		"overlap":               {[]*history.Op{held(0, 3), held(4, 9)}, KindLock},
		"same token":            {[]*history.Op{held(0, 3), held(10, 3)}, KindToken},
	} {
		got := ""
		for _, f := range Analyze(&history.History{Ops: c.ops}, Options{}).Findings {
			got += f.Kind
		}
		require.Equal(t, c.want, got, name)
	}
}
