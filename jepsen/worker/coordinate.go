package worker

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/jepsen/history"
)

// maxWait is short, so that a process does not spend a whole fault waiting for one key or lock.
const maxWait = 300 * time.Millisecond

// RunCoordination executes an operation for which [history.Kind.Coordinates] is true, and fills in its
// result. It waits for a key or a lock for as long as patience says, and times a lock by now, in nanoseconds.
func RunCoordination(ctx context.Context, c *core.Client, op *history.Op, patience time.Duration, now func() int64) {
	var err error
	switch op.Kind {
	case history.Increment:
		op.Sum, err = c.Add(ctx, []byte(op.Key), 1)
	case history.Count:
		_, err = count(ctx, c, op)
	case history.Wait:
		err = waitForIncrement(ctx, c, op, patience)
	case history.Lock:
		err = holdLock(ctx, c, op, patience, now)
	}
	op.Outcome = Classify(op.Kind, err)
	if err != nil {
		op.Err = err.Error()
	}
}

// count reads a counter into op.Sum, and returns its version.
func count(ctx context.Context, c *core.Client, op *history.Op) (version uint64, err error) {
	v, err := c.Get(ctx, []byte(op.Key))
	if errors.Is(err, kvd.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	if op.Sum, err = strconv.ParseInt(string(v.Data), 10, 64); err != nil {
		op.Corruption = err.Error()
	}
	return v.Version, nil
}

func waitForIncrement(ctx context.Context, c *core.Client, op *history.Op, patience time.Duration) (err error) {
	if op.Expect, err = count(ctx, c, op); err != nil {
		return err
	}
	wait, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	if op.Version, err = c.Wait(wait, []byte(op.Key), op.Expect); err != nil {
		return err
	}
	op.Reread, err = count(ctx, c, op)
	return err
}

// holdLock records the interval in which the SDK says that the lock is held. Each time is read before
// the SDK is asked, so a pause of this process cannot extend the interval.
func holdLock(ctx context.Context, c *core.Client, op *history.Op, patience time.Duration, now func() int64) error {
	wait, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	lock, err := c.Lock(wait, []byte(op.Key))
	if err != nil {
		return err
	}
	defer func() { _ = lock.Unlock(ctx) }() // a loss has ended the interval
	op.Token = lock.Token()
	op.HeldFrom = now()
	op.HeldUntil = op.HeldFrom
	if err := lock.Err(); err != nil {
		return err
	}
	for time.Duration(op.HeldUntil-op.HeldFrom) < op.Duration {
		time.Sleep(5 * time.Millisecond)
		checked := now()
		if err := lock.Err(); err != nil {
			op.Err = err.Error()
			break
		}
		op.HeldUntil = checked
	}
	return nil
}
