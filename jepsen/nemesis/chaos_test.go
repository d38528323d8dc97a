package nemesis

import (
	"encoding/json"
	"errors"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/faults"
)

// fakeFaultServer records fault commands and responds as a node would.
type fakeFaultServer struct {
	mu       sync.Mutex
	requests []faults.Config
	state    func(requests []faults.Config) faults.State
}

func (o *fakeFaultServer) given() []faults.Config {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.Clone(o.requests)
}

func (o *fakeFaultServer) listen(t *testing.T, socket string) {
	t.Helper()
	l, err := net.Listen("unix", socket)
	require.NoError(t, err)
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			conn, err := l.Accept()
			if errors.Is(err, net.ErrClosed) {
				return
			}
			wg.Go(func() {
				defer func() { _ = conn.Close() }()
				var order faults.Config
				if json.NewDecoder(conn).Decode(&order) != nil {
					return
				}
				o.mu.Lock()
				o.requests = append(o.requests, order)
				st := o.state(o.requests)
				o.mu.Unlock()
				_ = json.NewEncoder(conn).Encode(st)
			})
		}
	})
	t.Cleanup(func() {
		require.NoError(t, l.Close())
		wg.Wait()
	})
}

// TestStallIsSeen checks that the runner retries the stall-sync command until the node accepts it,
// keeps the fault active until a disk sync has stalled, and then clears the fault.
func TestStallIsSeen(t *testing.T) {
	e := startFakeNodes(t)
	e.Node(2).Socket = filepath.Join(t.TempDir(), "s")
	o := &fakeFaultServer{state: func(requests []faults.Config) (st faults.State) {
		if len(requests) > 3 {
			st.Stalled = 2
		}
		return st
	}}
	r := &Runner{Env: e}
	r.Logf, r.timeout = t.Logf, time.Hour
	done := make(chan bool)
	go func() {
		f := r.injectWithRetry(t.Context(), Event{Kind: StallSync, Node: 2, Order: []uint64{2, 3, 1}})
		t.Log(f.Detail)
		done <- f.Seen
	}()
	select {
	case <-done:
		t.Error("the fault ended before the node was listening")
	case <-time.After(3 * pollInterval):
	}
	o.listen(t, e.Node(2).Socket)
	require.True(t, <-done)
	require.Equal(t,
		[]faults.Config{{StallSync: true}, {StallSync: true}, {StallSync: true}, {StallSync: true}, {}}, o.given())
}

// TestStallIsNotSeen checks that a stall-sync fault that blocks no disk sync is reported as
// ineffective and is still cleared.
func TestStallIsNotSeen(t *testing.T) {
	e := startFakeNodes(t)
	o := &fakeFaultServer{state: func([]faults.Config) faults.State { return faults.State{Stalled: 7} }}
	for _, n := range e.Nodes {
		n.Socket = filepath.Join(t.TempDir(), "s")
		o.listen(t, n.Socket)
	}
	f := runFault(t.Context(), t, &Runner{Env: e}, Event{Kind: StallSync})
	require.False(t, f.Seen)
	require.Contains(t, f.Detail, "0 syncs hung")
	given := o.given()
	require.Equal(t, faults.Config{}, given[len(given)-1])
}

func TestIncrease(t *testing.T) {
	require.EqualValues(t, 2, increase(3, 5))
	require.Zero(t, increase(5, 3))
}
