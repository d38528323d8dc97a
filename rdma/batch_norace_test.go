//go:build !race

package rdma

import (
	"runtime"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

// Exactly one of two concurrent calls to Complete must panic. This is a deliberate data race, so
// the test is excluded from race builds.
func TestBatchConcurrentComplete(t *testing.T) {
	for range 1000 {
		b := newBatch()
		var panics, here atomic.Int32
		var wg sync.WaitGroup
		for range 2 {
			wg.Go(func() {
				for here.Add(1); here.Load() < 2; { // start both calls at the same time
					runtime.Gosched()
				}
				defer func() {
					if recover() != nil {
						panics.Add(1)
					}
				}()
				b.Complete(nil)
			})
		}
		wg.Wait()
		require.EqualValues(t, 1, panics.Load())
	}
}
