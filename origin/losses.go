package origin

import (
	"fmt"
	"math/bits"
	"time"
)

const (
	// recentAttempts is the number of outcomes that a lossRate remembers.
	recentAttempts = 64
	// lossyAfter is how long most attempts must fail to make a fault. It lets adaptive concurrency
	// respond to a rate limit first.
	lossyAfter = 10 * time.Second
)

// A lossRate notices an origin that fails most attempts, but answers too often to be in an outage.
type lossRate struct {
	failed      uint64    // a bit for each recent attempt, the latest lowest
	since       time.Time // when at most half of them had last failed
	latest      error     // the latest failure
	latestEnded time.Time
}

// record notes the end of an attempt. failure is nil if the origin answered.
func (l *lossRate) record(failure error, now time.Time) {
	if now.Sub(l.latestEnded) > lossyAfter {
		l.failed = 0
	}
	if !l.mostFailed() {
		l.since = now
	}
	l.failed <<= 1
	if failure != nil {
		l.failed |= 1
		l.latest = failure
		l.latestEnded = now
	}
}

func (l *lossRate) mostFailed() bool { return bits.OnesCount64(l.failed) > recentAttempts/2 }

func (l *lossRate) fault(now time.Time) *Fault {
	duration := now.Sub(l.since)
	if !l.mostFailed() || duration < lossyAfter || now.Sub(l.latestEnded) > outageAfter {
		return nil
	}
	err := fmt.Errorf("%d of the last %d requests failed: %w", bits.OnesCount64(l.failed), recentAttempts, l.latest)
	return &Fault{err, duration}
}
