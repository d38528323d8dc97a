package worker

import (
	"context"
	"errors"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/jepsen/history"
)

// dirtyLimit is less than the checkpoints that the jobs keep, so that uploaded values are evicted.
const dirtyLimit = 16 << 20

// blockedDirtyLimit lets writes go on while the origin refuses them.
const blockedDirtyLimit = 256 << 20

// runWriteBack executes an operation for which [history.Kind.WritesBack] is true, and fills in its
// result and timestamps.
func runWriteBack(ctx context.Context, c *core.Client, op *history.Op) {
	key := []byte(op.Key)
	op.Call = Now()
	var err error
	switch op.Kind {
	case history.Save:
		_, err = c.Put(ctx, key, Value(op.Value, op.Size))
	case history.Move:
		_, err = c.Rename(ctx, []byte(op.Source), key)
	case history.Erase:
		if _, err = c.Delete(ctx, key); errors.Is(err, kvd.ErrNotFound) {
			err = nil // an earlier attempt has deleted it
		}
	case history.SaveShards:
		err = saveShards(ctx, c, op)
	case history.MoveStep:
		_, err = c.RenameTree(ctx, c, core.Tree{Source: op.Source, Target: op.Key}, core.TreeOptions{})
	case history.EraseStep:
		_, err = c.DeletePrefix(ctx, key)
	case history.Flush:
		err = c.Flush(ctx, key, nil)
	case history.Load:
		err = get(ctx, c, op)
	case history.Survey:
		err = survey(ctx, c, op)
	}
	op.Return = Now()
	op.Outcome = Classify(op.Kind, err)
	if (op.Kind == history.Move || op.Kind.ChangesStep()) && err != nil {
		op.Outcome = history.Unknown // it makes several changes
	}
	if err != nil && op.Outcome != history.Absent {
		op.Err = err.Error()
	}
}

func saveShards(ctx context.Context, c *core.Client, op *history.Op) error {
	var ranks errgroup.Group
	for _, shard := range op.SingleKeyOps() {
		ranks.Go(func() error {
			_, err := c.Put(ctx, []byte(shard.Key), Value(op.Value, op.Size))
			return err
		})
	}
	return ranks.Wait()
}

func survey(ctx context.Context, c *core.Client, op *history.Op) error {
	var keys []string
	for item, err := range c.List(ctx, []byte(op.Key), core.KeysOnly()) {
		if err != nil {
			return err
		}
		keys = append(keys, string(item.Key))
	}
	op.Keys = keys
	return nil
}
