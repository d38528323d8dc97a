package worker

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/jepsen/history"
)

// lockWait is short, so that a process does not spend a whole fault waiting for one lock.
const lockWait = 300 * time.Millisecond

// runCoordination executes an operation for which [history.Kind.Coordinates] is true, and fills in its
// result and timestamps.
func runCoordination(ctx context.Context, c *core.Client, op *history.Op) {
	op.Call = Now()
	var err error
	switch op.Kind {
	case history.Increment:
		op.Sum, err = c.Add(ctx, []byte(op.Key), 1)
	case history.Count:
		err = count(ctx, c, op)
	case history.Lock:
		err = holdLock(ctx, c, op)
	}
	op.Return = Now()
	op.Outcome = Classify(op.Kind, err)
	if err != nil {
		op.Err = err.Error()
	}
}

func count(ctx context.Context, c *core.Client, op *history.Op) error {
	v, err := c.Get(ctx, []byte(op.Key))
	if errors.Is(err, kvd.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	if op.Sum, err = strconv.ParseInt(string(v.Data), 10, 64); err != nil {
		op.Corruption = err.Error()
	}
	return nil
}

// holdLock records the interval in which the SDK says that the lock is held. Each time is read before
// the SDK is asked, so a pause of this process cannot extend the interval.
func holdLock(ctx context.Context, c *core.Client, op *history.Op) error {
	wait, cancel := context.WithTimeout(ctx, lockWait)
	defer cancel()
	lock, err := c.Lock(wait, []byte(op.Key))
	if err != nil {
		return err
	}
	defer func() { _ = lock.Unlock(ctx) }() // a loss has ended the interval
	op.Token = lock.Token()
	op.HeldFrom = Now()
	op.HeldUntil = op.HeldFrom
	if err := lock.Err(); err != nil {
		return err
	}
	for time.Duration(op.HeldUntil-op.HeldFrom) < op.Duration {
		time.Sleep(5 * time.Millisecond)
		now := Now()
		if err := lock.Err(); err != nil {
			op.Err = err.Error()
			break
		}
		op.HeldUntil = now
	}
	return nil
}
