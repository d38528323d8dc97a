package testutil

import (
	"runtime"
	"sync"
	"testing"
	"time"
)

// With synctest.Test in place of Bubble, this test crashes the race detector of Go 1.26.
func TestBubbleFiresTimersConcurrently(t *testing.T) {
	procs := runtime.GOMAXPROCS(0)
	Bubble(t, func(*testing.T) {
		var wg sync.WaitGroup
		for range 8 {
			wg.Go(func() {
				for range 50_000 {
					<-time.After(0)
				}
			})
		}
		wg.Wait()
	})
	if got := runtime.GOMAXPROCS(0); got != procs {
		t.Errorf("GOMAXPROCS is %d after Bubble, want %d", got, procs)
	}
}
