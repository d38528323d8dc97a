package worker

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/jepsen/history"
)

// RunBatch executes an operation for which [history.Kind.WritesMany] is true, and fills in its result.
// It leaves the timestamps to the caller. value returns the contents of a value, like [Value].
func RunBatch(ctx context.Context, c *core.Client, op *history.Op, value func(id uint64, size int) []byte) {
	if op.Kind == history.DeletePrefix {
		var err error
		op.Outcome = history.OK
		if op.Sum, err = c.DeletePrefix(ctx, []byte(op.Key)); err != nil {
			op.Outcome, op.Err = history.Unknown, err.Error() // other shards may have succeeded
		}
		return
	}
	op.Outcome = history.Fail
	for i, result := range writeMany(ctx, c, op.Writes, value) {
		w := op.Writes[i]
		w.Shard = c.ShardOf([]byte(w.Key))
		w.Outcome = Classify(w.Kind, result.Err)
		w.Version = result.Version
		if conflict, ok := errors.AsType[*kvd.ConflictError](result.Err); ok {
			w.Version = conflict.Current
		}
		switch {
		case w.Outcome == history.Fail:
			op.Err = result.Err.Error()
		case w.Outcome == history.Unknown:
			op.Outcome, op.Err = history.Unknown, result.Err.Error()
		case op.Outcome == history.Fail:
			op.Outcome = history.OK
		}
	}
}

func writeMany(
	ctx context.Context, c *core.Client, writes []*history.Op, value func(id uint64, size int) []byte,
) []kvd.WriteResult {
	var keys [][]byte
	var entries []kvd.Entry
	for _, w := range writes {
		keys = append(keys, []byte(w.Key))
		entries = append(entries, kvd.Entry{Key: []byte(w.Key), Value: value(w.Value, w.Size)})
	}
	switch writes[0].Kind {
	case history.Del:
		return c.DeleteMany(ctx, keys)
	case history.Add:
		return c.PutMany(ctx, entries, core.IfAbsent())
	}
	return c.PutMany(ctx, entries)
}
