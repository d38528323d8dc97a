// Package poll waits for a condition on a shard's state, for which the servers keep no state.
//
// A shard's state changes only with its applied index, which a client can read one-sided. A waiter
// therefore polls that index, and checks its condition only if the index has moved. While the shard
// is idle, a poll thus reads a few control records, even if the check needs an RPC.
//
// The index is read before the check. A write that the check misses advances the index afterwards,
// so no change goes unnoticed.
package poll

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// The pause between polls is the time waited so far, divided by pauseDivisor. Polling thus prolongs a
// wait by a small fraction, whereas a pause that doubled could double it.
const (
	pauseDivisor = 16
	minPause     = 200 * time.Microsecond
	maxPause     = 100 * time.Millisecond
)

// A Condition is something to wait for.
type Condition struct {
	// Check reports whether the condition holds.
	Check func() (bool, error)
	// Applied returns the applied index of the shard on which the condition depends, as
	// read.Reader.Applied does.
	Applied func() (index uint64, ok bool)
	// MaxAge, unless it is zero, is how long a check is trusted. It is for a condition that also depends
	// on something besides the shard.
	MaxAge time.Duration
}

// Wait returns once the condition holds, a check fails with an error that is not retryable, or ctx is
// done. In the last case the error wraps ctx.Err().
func (c Condition) Wait(ctx context.Context) error {
	began := time.Now()
	var last struct { // the latest check
		valid bool // its result holds for as long as the index stays
		index uint64
		time  time.Time
		err   error
	}
	for {
		index, known := c.Applied()
		expired := c.MaxAge > 0 && time.Since(last.time) >= c.MaxAge
		if !known || !last.valid || index != last.index || expired {
			holds, err := c.Check()
			if err == nil && holds {
				return nil
			}
			if err != nil && !conn.Retryable(err) && ctx.Err() == nil {
				return err
			}
			last.valid = known && err == nil
			last.index = index
			last.time = time.Now()
			last.err = err
		}
		pause := min(max(time.Since(began)/pauseDivisor, minPause), maxPause)
		if !syncutil.Sleep(ctx, pause) {
			break
		}
	}
	if last.err != nil {
		return fmt.Errorf("%w (last attempt: %v)", ctx.Err(), last.err)
	}
	return ctx.Err()
}
