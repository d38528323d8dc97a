package integrity

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	// minScrubRate, in bytes per second, is about 1% of an NVMe drive, and covers 1.3 TiB per day.
	minScrubRate = 16 << 20
	// scrubDelay keeps the first verification of all data from competing with the node's recovery
	// after a start.
	scrubDelay    = 10 * time.Minute
	scrubInterval = 24 * time.Hour
)

// scrubRate returns the bytes per second that the scrubber must read to finish a pass within
// scrubInterval. A slower pass might never reach the last files, because each restart of the node
// begins a new one.
func scrubRate(m engine.Metrics) float64 {
	read := 2*(m.LogBytes+m.StateBytes) + m.ValueBytes // SSTables are read twice: as files and key by key
	return max(minScrubRate, float64(read)/scrubInterval.Seconds())
}

// RunScrubber verifies all stored data once per day, at a limited rate, so that damage to rarely
// read values is repaired before a second replica fails. It returns when it finds damage, which the
// engine reports to the Alarm, or when ctx is done.
func (m *Monitor) RunScrubber(ctx context.Context) {
	for wait := scrubDelay; syncutil.Sleep(ctx, wait); {
		start := time.Now()
		rate := scrubRate(m.cfg.Engine.Metrics())
		pace := func(bytes int64) { syncutil.Sleep(ctx, time.Duration(float64(bytes)/rate*float64(time.Second))) }
		switch err := m.cfg.Engine.Scrub(ctx, pace); {
		case err == nil:
			m.scrubbed.Inc()
			wait = scrubInterval - time.Since(start)
		case errors.Is(err, engine.ErrCorrupt) || ctx.Err() != nil:
			return
		default:
			m.cfg.Logger.Warn("failed to verify stored data; will retry", "err", err)
			wait = scrubDelay
		}
	}
}
