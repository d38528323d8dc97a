package write

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// The window must keep both a slow and a fast cluster busy without building a long queue.
func TestWindowAdapts(t *testing.T) {
	const writes, size, roundTrip = 2000, 256 << 10, 50 * time.Millisecond
	for _, perWrite := range []time.Duration{time.Millisecond, 50 * time.Millisecond} {
		testutil.Bubble(t, func(t *testing.T) {
			w, disk, start := NewWindow(machine.Size{}), make(chan struct{}, 1), time.Now()
			write := func() error {
				sent := time.Now()
				disk <- struct{}{}
				time.Sleep(perWrite)
				<-disk
				time.Sleep(roundTrip)
				assert.Less(t, time.Since(sent), 3*targetLatency)
				return nil
			}
			var wg sync.WaitGroup
			for range writes {
				wg.Go(func() { _ = w.Do(t.Context(), size, write) })
			}
			wg.Wait()
			assert.Less(t, time.Since(start), writes*perWrite*5/4)
		})
	}
}
