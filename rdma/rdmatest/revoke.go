package rdmatest

import (
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
)

// mustBeRevoked checks that the connection reports its revocation and fails all READs.
func (l *connPair) mustBeRevoked() {
	l.tb.Helper()
	_, err := l.read(7, 0, 64)
	mustFail(l.tb, "READ posted after the target's Close returned", err, disconnectErrors...)
	awaitDone(l.tb, "conn", l.conn.Done())
	awaitDone(l.tb, "endpoint", l.ep.Done())
	mustFail(l.tb, "Err of a revoked connection", l.conn.Err(), disconnectErrors...)
	for range 3 {
		_, err := l.read(7, 0, 64)
		mustFail(l.tb, "READ posted after Done", err, disconnectErrors...)
	}
	require.NoError(l.tb, l.conn.Close(), "Close of a revoked connection")
	mustFail(l.tb, "Err after closing a revoked connection", l.conn.Err(), disconnectErrors...)
	_, err = l.read(7, 0, 64)
	mustFail(l.tb, "READ posted after Close", err, append(disconnectErrors, rdma.ErrClosed)...)
	l.noConnections()
}

func testEndpointClose(t *testing.T, f Factory) {
	l := newFixture(t, f, 4096)
	other := l.another()
	l.mustRead(7, 7, 0, 64)
	for range 2 {
		require.NoError(t, l.ep.Close(), "endpoint close")
	}
	awaitDone(t, "conn", l.conn.Done())
	other.mustRead(7, 7, 0, 64) // other connections are unaffected
	require.NoError(t, other.ep.Close(), "endpoint close")
	other.mustBeRevoked()
	l.mustBeRevoked()
}

func testDomainClose(t *testing.T, f Factory) {
	l := newFixture(t, f, 4096)
	require.NoError(t, l.d.Close(), "domain close")
	l.mustBeRevoked()
	if err := l.d.Close(); err != nil {
		t.Fatalf("second domain close: %v, want nil", err)
	}
}

func testTargetClose(t *testing.T, f Factory) {
	l := newFixture(t, f, 4096)
	require.NoError(t, l.rig.Target.Close(), "target close")
	l.mustBeRevoked()
	if _, err := l.rig.Target.NewDomain("late"); err == nil {
		t.Fatal("NewDomain of a closed target: succeeded, want an error")
	}
	if _, err := l.tryConnect(l.d); err == nil {
		t.Fatal("connect to a closed target: succeeded, want an error")
	}
}

func testConnClose(t *testing.T, f Factory) {
	l := newFixture(t, f, 4096)
	l.mustRead(7, 7, 0, 64)
	for range 2 {
		require.NoError(t, l.conn.Close(), "close")
	}
	l.mustBeClosed()
	awaitDone(t, "endpoint, after the client closed", l.ep.Done())
	l.noConnections()
	require.NoError(t, l.ep.Close(), "endpoint close after the client closed")
	l.another().mustRead(7, 7, 0, 64)
}

// mustBeClosed checks the behavior of a locally closed connection.
func (l *connPair) mustBeClosed() {
	l.tb.Helper()
	if !isDone(l.conn.Done()) {
		l.tb.Fatal("Done channel is still open after Close returned")
	}
	mustFail(l.tb, "Err after Close", l.conn.Err(), rdma.ErrClosed)
	for range 3 {
		_, err := l.read(7, 0, 64)
		mustFail(l.tb, "READ posted after Close", err, rdma.ErrClosed)
	}
}

func testInitiatorClose(t *testing.T, f Factory) {
	l := newFixture(t, f, 4096)
	other := l.another()
	require.NoError(t, l.rig.Initiator.Close(), "initiator close")
	l.mustBeClosed()
	other.mustBeClosed()
	awaitDone(t, "endpoint, after the initiator closed", l.ep.Done())
	l.noConnections()
	if _, err := l.tryConnect(l.d); err == nil {
		t.Fatal("connect by a closed initiator: succeeded, want an error")
	}
}

// testConcurrentClose closes all objects concurrently to detect deadlocks and panics.
func testConcurrentClose(t *testing.T, f Factory) {
	for range 10 {
		l := newFixture(t, f, 4096)
		pairs := []*connPair{l.connPair, l.another(), l.another()}
		parts := []func() error{l.d.Close, l.rig.Target.Close, l.rig.Initiator.Close}
		for _, k := range pairs {
			parts = append(parts, k.conn.Close, k.ep.Close)
		}
		start := make(chan struct{})
		var wg sync.WaitGroup
		for _, c := range parts {
			wg.Go(func() {
				<-start
				if err := c(); err != nil {
					t.Errorf("close: %v", err)
				}
			})
		}
		close(start)
		within(t, "closing everything at once", wg.Wait)
		for _, k := range pairs {
			awaitDone(t, "conn", k.conn.Done())
			awaitDone(t, "endpoint", k.ep.Done())
		}
		l.noConnections()
		l.env.close()
	}
}
