package frontend

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/sdk/stack"
)

// DefaultFlushTimeout is a timeout for [FlushTarget]. It outlasts the minute for which an upload waits after a
// request that the origin did not answer.
const DefaultFlushTimeout = 2 * time.Minute

var errNoProgress = errors.New("no progress")

// FlushTarget waits until the origin has all changes of a key or directory that is one of the Client's targets
// (see tuning.Params.Targets). It is like [client.Client.Flush], but returns [client.ErrUnavailable] once the
// uploads have made no progress for the timeout, and ignores losses from before the Client was opened. Those
// cannot include its changes. After an error, the changes remain dirty.
func FlushTarget(
	ctx context.Context, c *client.Client, target string, timeout time.Duration, progress func(client.Backlog),
) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timer := time.AfterFunc(timeout, func() { cancel(errNoProgress) })
	defer timer.Stop()

	left := client.Backlog{Changes: math.MaxInt64}
	var mostSent int64 // since a change last finished; an upload that starts again makes no progress
	objects := stack.Of(c).Objects
	err := objects.Flush(ctx, objects.Info().TargetPrefix(target), func(b client.Backlog) {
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
	case err == nil, left.Changes == 0 && errors.Is(err, client.ErrPossibleLoss):
		return nil
	case !errors.Is(context.Cause(ctx), errNoProgress):
		return err
	case left.Err != nil:
		return fmt.Errorf("flush: %w: no progress for %v: %v", client.ErrUnavailable, timeout, left.Err)
	}
	return fmt.Errorf("flush: %w: no progress for %v", client.ErrUnavailable, timeout)
}
