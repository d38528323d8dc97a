package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestCoverage(t *testing.T) {
	ok := func(kind history.Kind, level string) *history.Op {
		op := &history.Op{Kind: kind, Consistency: level, Key: "k/a", Call: 1, Return: 2, Outcome: history.OK}
		if kind == history.List || kind == history.Many {
			op.Key, op.Items = "k/", []history.Item{{Key: "k/a", Got: 1}}
			op.Call, op.Return = 3, 4
		}
		return op
	}
	put, get := ok(history.Put, ""), ok(history.Get, "")
	failed := func(op *history.Op) *history.Op {
		bad := *op
		bad.Outcome, bad.Items = history.Fail, nil
		return &bad
	}
	empty := ok(history.Many, "")
	empty.Items = []history.Item{{Key: "k/a", Failed: true}}
	early := ok(history.List, "")
	early.Call, early.Return = 1, 2
	var most []*history.Op
	for range 100 {
		most = append(most, failed(get))
	}
	for name, c := range map[string]struct {
		workload string
		ops      []*history.Op
		message  string // expected problem, if any
	}{
		"write and read": {workload: "register", ops: []*history.Op{put, get}, message: ""},
		"batch read":     {workload: "register", ops: []*history.Op{put, ok(history.Many, "")}, message: ""},
		"only empty reads": {
			workload: "register", ops: []*history.Op{put, empty}, message: "1 writes and 0 reads succeeded",
		},
		"only deletes": {
			workload: "register", ops: []*history.Op{get, ok(history.Del, "")}, message: "0 writes and 1 reads succeeded",
		},
		"most fail": {workload: "register", ops: append(most, put, get), message: "2 of 102 operations"},
		"set listed": {
			workload: "set", ops: []*history.Op{ok(history.Add, ""), ok(history.List, "")}, message: "",
		},
		"set never listed": {
			workload: "set",
			ops:      []*history.Op{ok(history.Add, ""), get, failed(ok(history.List, ""))},
			message:  "no list succeeded",
		},
		"set listed too early": {
			workload: "set",
			ops:      []*history.Op{ok(history.Add, ""), early, failed(ok(history.List, ""))},
			message:  "1 acknowledged elements",
		},
		"stale read failed": {
			workload: "stale",
			ops:      []*history.Op{put, get, failed(ok(history.Get, "stale"))},
			message:  "no stale get succeeded",
		},
		"stale read":    {workload: "stale", ops: []*history.Op{put, ok(history.Get, "stale")}, message: ""},
		"no stale read": {workload: "stale", ops: []*history.Op{put, get}, message: "no stale get succeeded"},
		"lock released": {
			workload: "lock", ops: []*history.Op{ok(history.Add, ""), ok(history.Drop, ""), get}, message: "",
		},
		"lock never released": {
			workload: "lock", ops: []*history.Op{ok(history.Add, ""), get}, message: "no drop succeeded",
		},
		"swap":       {workload: "once", ops: []*history.Op{ok(history.Swap, ""), get}, message: ""},
		"no swap":    {workload: "once", ops: []*history.Op{put, get}, message: "no swap succeeded"},
		"listing":    {workload: "list", ops: []*history.Op{put, ok(history.List, "")}, message: ""},
		"no listing": {workload: "list", ops: []*history.Op{put, get}, message: "no list succeeded"},
	} {
		t.Run(name, func(t *testing.T) {
			h := &history.History{Header: history.Header{Workload: c.workload, Nemesis: "none"}, Ops: c.ops, End: &history.End{}}
			got := strings.Join(coverage(h)(nil), "\n")
			if c.message == "" {
				require.Empty(t, got)
				return
			}
			require.Contains(t, got, c.message)
		})
	}
}
