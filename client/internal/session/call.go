package session

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
)

// WithDeadline applies CallTimeout if ctx has no deadline.
func (c *Cluster) WithDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, c.cfg.CallTimeout)
}

// AbortError returns the error for a call ended by its context or by Close.
func (c *Cluster) AbortError(ctx context.Context, op, why string, last error) error {
	switch err := ctx.Err(); {
	case c.ctx.Err() != nil:
		return fmt.Errorf("%s: %w", op, conn.ErrClosed)
	case errors.Is(err, context.Canceled):
		return fmt.Errorf("%s: %w", op, err)
	case errors.Is(last, conn.ErrDirtyLimit), errors.Is(last, conn.ErrReadOnly):
		return fmt.Errorf("%s: %w", op, last)
	case last != nil:
		return fmt.Errorf("%s: %w (%s): %w: %v", op, conn.ErrUnavailable, why, context.DeadlineExceeded, last)
	default:
		return fmt.Errorf("%s: %w (%s): %w", op, conn.ErrUnavailable, why, context.DeadlineExceeded)
	}
}

// Pause sleeps for d or until a session or route changes. It returns false if ctx is done or the
// Cluster is closed.
func (c *Cluster) Pause(ctx context.Context, d time.Duration) bool {
	changed := c.changed.Changed()
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-changed:
	case <-c.ctx.Done():
		return false
	case <-ctx.Done():
		return false
	}
	return true
}
