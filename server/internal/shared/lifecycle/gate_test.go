package lifecycle

import (
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestGate(t *testing.T) {
	g := NewGate()
	require.True(t, g.Enter())
	require.True(t, g.Enter())
	drained := g.Close()
	require.False(t, g.Enter())
	require.Equal(t, drained, g.Close(), "again")
	g.Leave()
	select {
	case <-drained:
		t.Fatal("gate drained with an operation in flight")
	default:
	}
	g.Leave()
	<-drained
	require.False(t, g.Enter())
	<-NewGate().Close()

	// No operation is in flight once the gate has drained.
	for range 200 {
		g := NewGate()
		var inside atomic.Int64
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				for g.Enter() {
					inside.Add(1)
					inside.Add(-1)
					g.Leave()
				}
			})
		}
		<-g.Close()
		require.Zero(t, inside.Load())
		wg.Wait()
	}
}
