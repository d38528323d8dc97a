package check

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestBatchesAndPrefixDeletes(t *testing.T) {
	const a, b = "dir/a", "dir/b"
	batch := func(writes ...history.Op) history.Op {
		op := history.Op{Kind: history.Batch}
		for _, w := range writes {
			if w.Outcome == "" {
				w.Outcome = history.OK
			}
			w.Shard = 1
			op.Writes = append(op.Writes, &w)
		}
		return op
	}
	both := batch(on(a, put(1, 10)), on(b, put(2, 10)))
	prefix := func(count int64) history.Op { return history.Op{Kind: history.DeletePrefix, Key: "dir/", Sum: count} }
	lostDelete := on(a, unknown(history.Op{Kind: history.Del}))
	for name, c := range map[string]struct {
		ops  []history.Op
		want Verdict
	}{
		"keys share a version": {[]history.Op{both, on(a, got(1, 10)), on(b, got(2, 10))}, Pass},
		"one write is lost":    {[]history.Op{both, on(b, none())}, Violation},
		"one key in order":     {[]history.Op{batch(on(a, put(1, 10)), on(a, put(2, 11)))}, Pass},
		"one key out of order": {[]history.Op{batch(on(a, put(1, 11)), on(a, put(2, 10)))}, Violation},
		"one key twice":        {[]history.Op{batch(on(a, put(1, 10)), on(a, put(2, 10)))}, Violation},

		"exact counts":        {[]history.Op{both, prefix(2), on(a, none()), prefix(0)}, Pass},
		"count too low":       {[]history.Op{both, prefix(1)}, Violation},
		"count too high":      {[]history.Op{both, on(a, del(11)), prefix(2)}, Violation},
		"lost delete applied": {[]history.Op{both, lostDelete, prefix(1)}, Pass},
		"lost delete ignored": {[]history.Op{both, lostDelete, prefix(2)}, Pass},
		"key survives":        {[]history.Op{both, prefix(2), on(b, got(2, 10))}, Violation},
		"failure in between":  {[]history.Op{both, unknown(prefix(0)), on(a, none()), on(b, got(2, 10))}, Pass},
		"other key deleted":   {[]history.Op{on("other", put(1, 10)), prefix(0), on("other", none())}, Violation},
	} {
		s := newScript()
		for i, op := range c.ops {
			s.op(i, int64(2*i+1), int64(2*i+2), op)
		}
		require.Equal(t, c.want, Analyze(&s.h, Options{}).Verdict, name)
	}
}
