package check

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestWriteBack(t *testing.T) {
	type ops = []history.Op
	job := history.JobDir(0)
	step := history.StepDir(job, 1)
	a, b, marker := job+"a", job+"b", step+history.Marker
	save := func(key string, value uint64) history.Op {
		return history.Op{Kind: history.Save, Key: key, Value: value}
	}
	erase := func(key string) history.Op { return history.Op{Kind: history.Erase, Key: key} }
	arrive := func(key string, value uint64) history.Op {
		return history.Op{Kind: history.Arrive, Key: key, Got: value}
	}
	load := func(key string, value uint64) history.Op { return history.Op{Kind: history.Load, Key: key, Got: value} }
	survey := func(keys ...string) history.Op { return history.Op{Kind: history.Survey, Key: job, Keys: keys} }
	flush := func(prefix string) history.Op { return history.Op{Kind: history.Flush, Key: prefix} }
	unknown := func(op history.Op) history.Op {
		op.Outcome = history.Unknown
		return op
	}
	move := history.Op{Kind: history.Move, Source: a, Key: b, Value: 1}
	write := func(kind history.Kind, key string, value uint64) history.Op {
		return history.Op{Kind: kind, Key: key, Value: value, Version: value}
	}
	var complete ops
	var keys []string
	for shard := range history.Shards {
		keys = append(keys, history.ShardKey(step, shard))
	}
	for _, key := range append(keys, marker, job+history.Latest) {
		complete = append(complete, save(key, 1), arrive(key, 1))
	}
	after := func(more ...history.Op) ops { return slices.Concat(complete, more) }

	for name, c := range map[string]struct {
		ops  ops    // each follows the previous one
		want string // part of the first finding
	}{
		"in order": {
			ops: ops{save(a, 1), save(b, 2), load(a, 1), arrive(a, 1), arrive(b, 2), flush(""), survey(a, b)},
		},
		"skipped value":      {ops: ops{save(a, 1), save(a, 2), arrive(a, 2), flush(job)}},
		"skipped source":     {ops: ops{save(a, 1), move, arrive(b, 1), flush(job), load(a, 0)}},
		"late unknown write": {ops: ops{unknown(save(a, 1)), erase(a), flush(job), arrive(a, 1)}},
		"another job":        {ops: ops{save(a, 1), flush(history.JobDir(1))}},
		"complete step":      {ops: complete},
		"deferred log":       {ops: ops{write(history.Append, a, 1), write(history.Put, b, 2), arrive(b, 2)}},

		"put out of order":   {ops{write(history.Put, a, 1), write(history.Put, b, 2), arrive(b, 2)}, "has value 0"},
		"out of order":       {ops{save(a, 1), save(b, 2), arrive(b, 2)}, "has value 0"},
		"early flush":        {ops{save(a, 1), flush(job)}, "after flush"},
		"lost deletion":      {ops{save(a, 1), arrive(a, 1), erase(a), flush("")}, "has value 1"},
		"source remains":     {ops{save(a, 1), arrive(a, 1), move, arrive(b, 1), flush("")}, "has value 1"},
		"resurrection":       {ops{save(a, 1), arrive(a, 1), erase(a), arrive(a, 0), arrive(a, 1)}, "has value 1"},
		"never written":      {ops{arrive(a, 1)}, "has value 1"},
		"stale read":         {ops{save(a, 1), save(a, 2), load(a, 1)}, "read value 1"},
		"deleted but listed": {ops{save(a, 1), erase(a), survey(a)}, "listed: true"},
		"not listed":         {ops{save(a, 1), survey()}, "listed: false"},
		"missing shard": {after(erase(history.ShardKey(step, 1)), arrive(history.ShardKey(step, 1), 0)),
			"without this shard"},
		"shard erased before its marker": {
			after(history.Op{Kind: history.EraseStep, Key: step}, arrive(history.ShardKey(step, 1), 0)),
			"without this shard",
		},
		"missing step":   {after(erase(marker), arrive(marker, 0)), "lacks the latest step"},
		"corrupt object": {ops{{Kind: history.Arrive, Key: a, Corruption: "differs"}}, "corrupted"},
	} {
		t.Run(name, func(t *testing.T) {
			h := &history.History{End: &history.End{}}
			for i, op := range c.ops {
				op.ID = uint64(i + 1)
				op.Call = int64(10 * i)
				op.Return = op.Call + 5
				if op.Outcome == "" {
					op.Outcome = history.OK
				}
				h.Ops = append(h.Ops, &op)
			}
			r := Analyze(h, Options{})
			if c.want == "" {
				require.Equal(t, Pass, r.Verdict, "%v", r.Findings)
				return
			}
			require.Equal(t, Violation, r.Verdict)
			require.Contains(t, r.Findings[0].Text, c.want)
		})
	}
}
