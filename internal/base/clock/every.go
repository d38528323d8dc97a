package clock

import (
	"context"
	"time"
)

// Every calls f once per interval of c until ctx is done. The first call comes after one interval, and
// calls do not overlap.
func Every(ctx context.Context, c Clock, interval time.Duration, f func()) {
	ticker := c.NewTicker(interval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C():
			f()
		case <-ctx.Done():
			return
		}
	}
}
