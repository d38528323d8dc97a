package testutil

import (
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
)

// bubbles tracks the calls of Bubble that are running on a single thread.
var bubbles struct {
	sync.Mutex
	running int
	procs   int // GOMAXPROCS before the first of them started
}

// Bubble runs f with synctest.Test. Under the race detector it also sets GOMAXPROCS to 1: all
// timers of a bubble share one race context, and the detector crashes if two threads fire timers at
// the same time (https://go.dev/issue/78156).
//
// It does the same under -short. A bubble waits for all goroutines before each step of its clock, so
// a second thread mostly adds wake-ups. The full tier keeps all threads, for the interleavings that
// they allow.
func Bubble(t *testing.T, f func(t *testing.T)) {
	t.Helper()
	if Brief() {
		bubbles.Lock()
		bubbles.running++
		if bubbles.running == 1 {
			bubbles.procs = runtime.GOMAXPROCS(1)
		}
		bubbles.Unlock()
		defer func() {
			bubbles.Lock()
			defer bubbles.Unlock()
			bubbles.running--
			if bubbles.running == 0 {
				runtime.GOMAXPROCS(bubbles.procs)
			}
		}()
	}
	synctest.Test(t, f)
}
