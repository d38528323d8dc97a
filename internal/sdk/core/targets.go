package core

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// DefaultFlushTimeout is a timeout for [Client.FlushTarget]. It outlasts the minute for which an upload waits after a
// request that the origin did not answer.
const DefaultFlushTimeout = 2 * time.Minute

var (
	errNoProgress = errors.New("no progress")
	errUnanswered = errors.New("the cluster does not answer")
)

// FlushTarget waits until the origin has all changes of a key or directory that is one of the Client's targets
// (see Params.Targets). It is like [Client.Flush], but returns [kvd.ErrUnavailable] once the
// uploads have made no progress for the timeout, and ignores losses from before the Client was opened. Those
// cannot include its changes. After an error, the changes remain dirty.
func (c *Client) FlushTarget(
	ctx context.Context, target string, timeout time.Duration, progress func(kvd.Backlog),
) error {
	prefix := c.objects.Info().TargetPrefix(target)
	return whileProgressing(ctx, timeout, progress, func(ctx context.Context, progress func(kvd.Backlog)) error {
		return c.objects.Flush(ctx, prefix, progress)
	})
}

// whileProgressing runs a flush, and cancels it once the uploads have made no progress for the timeout. It
// ignores a loss from before the Client was opened.
func whileProgressing(
	ctx context.Context, timeout time.Duration, progress func(kvd.Backlog),
	flush func(context.Context, func(kvd.Backlog)) error,
) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timer := time.AfterFunc(timeout, func() { cancel(errNoProgress) })
	defer timer.Stop()

	left := kvd.Backlog{Changes: math.MaxInt64}
	var mostSent int64 // since a change last finished; an upload that starts again makes no progress
	err := flush(ctx, func(b kvd.Backlog) {
		if b.Changes != left.Changes || b.SentBytes > mostSent {
			mostSent = b.SentBytes
			timer.Reset(timeout)
		}
		left = b
		if progress != nil {
			progress(b)
		}
	})
	switch {
	case err == nil, left.Changes == 0 && left.Err == nil && errors.Is(err, kvd.ErrPossibleLoss):
		return nil
	case !errors.Is(context.Cause(ctx), errNoProgress):
		return err
	case errors.Is(err, errUnanswered):
		return fmt.Errorf("flush: %w: no progress for %v: %v", kvd.ErrUnavailable, timeout, err)
	case left.Err != nil:
		return fmt.Errorf("flush: %w: no progress for %v: %v", kvd.ErrUnavailable, timeout, left.Err)
	}
	return fmt.Errorf("flush: %w: no progress for %v", kvd.ErrUnavailable, timeout)
}
