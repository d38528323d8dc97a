package tcp

import (
	"bytes"
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/rdmatest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// alwaysStripe makes a connection behave as it does after a backlog.
func alwaysStripe(c *conn) {
	c.send.mu.Lock()
	defer c.send.mu.Unlock()
	c.send.mu.stripeUntil = time.Now().Add(time.Hour)
}

func TestConformanceStriped(t *testing.T) {
	f := conformanceFactory(t, Provider{})
	f.Connected = func(c rdma.Conn, _ rdma.Endpoint) { alwaysStripe(c.(*conn)) }
	rdmatest.Run(t, f)
}

// newBoundRig is like newRig for a connection that can open auxiliary ones.
func newBoundRig(t *testing.T, p Provider) *rig {
	r := newUnconnected(t, p, 1<<20)
	accept := func(ctx context.Context, offer []byte) ([]byte, error) {
		answer, ep, err := r.domain.Accept(ctx, rdma.Peer{}, offer)
		if r.ep == nil {
			r.ep = ep
		}
		return answer, err
	}
	c, err := rdma.Connect(t.Context(), r.in, rdma.Remote{Accept: accept})
	require.NoError(t, err)
	require.NoError(t, c.AddRegion(1, r.memory.Size(), r.attr))
	r.conn = c.(*conn)
	return r
}

// stallNextStripe returns the connection that the next stripe will take, whose requests wait for release.
func (r *rig) stallNextStripe() (aux *conn, release func()) {
	alwaysStripe(r.conn)
	pool := r.conn.send.auxiliaries
	aux, ok := pool.Get(r.tb.Context())
	require.True(r.tb, ok)
	defer pool.Put(aux)
	return aux, stall(aux)
}

// postRegion posts a READ of the whole region, followed by others.
func (r *rig) postRegion(others ...rdma.Read) *rdma.Batch {
	b := newBatch(rdma.Read{Region: 1, Dst: make([]byte, r.memory.Size())})
	b.Reads = append(b.Reads, others...)
	r.conn.Post(b)
	return b
}

func (r *rig) requireRegion(b *rdma.Batch) {
	r.tb.Helper()
	require.NoError(r.tb, await(r.tb, b))
	read := b.Reads[0]
	require.True(r.tb, bytes.Equal(r.memory.Bytes(), read.Dst[:read.N]))
}

func TestBacklogOpensConnections(t *testing.T) {
	r := newBoundRig(t, Provider{})
	release := stall(r.conn)
	b := r.postRegion()
	time.Sleep(backlogTime)
	require.EqualValues(t, 1, r.target.Stats().Accepted, "a bulk batch alone opens none")
	release()
	r.requireRegion(b)
	testutil.Eventually(t, "further connections", func() bool { return r.target.Stats().Accepted > 1 })
}

func TestFailedStripeIsRepeated(t *testing.T) {
	faults := map[string]func(aux *conn){
		"stall": func(*conn) {},
		"reset": func(aux *conn) {
			_ = aux.sock.SetLinger(0)
			_ = aux.sock.Close()
		},
	}
	for name, fault := range faults {
		t.Run(name, func(t *testing.T) {
			inBothModes(t, func(t *testing.T, p Provider) {
				r := newBoundRig(t, p)
				aux, _ := r.stallNextStripe()
				b := r.postRegion()
				fault(aux)
				r.requireRegion(b)
				require.Error(t, aux.Err())
				r.requireRegion(r.postRegion())
			})
		})
	}
}

func TestFenceWaitsForStripes(t *testing.T) {
	r := newBoundRig(t, Provider{})
	_, release := r.stallNextStripe()
	b := r.postRegion(rdma.Read{Region: 1, Dst: make([]byte, 8), Fence: true})
	w := b.Work.(*work)
	s := &r.conn.send
	var overtaken bool
	testutil.Eventually(t, "all other stripes have arrived", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		overtaken = w.stripes > 0 && len(w.unsent) == 0
		return w.unordered() == 0 && w.stripes <= 1
	})
	require.False(t, overtaken, "the fenced READ was sent before an earlier one had arrived")
	release()
	r.requireRegion(b)
	require.Equal(t, r.memory.Bytes()[:8], b.Reads[1].Dst)
}

func TestPrimaryWorksBesideASmallPool(t *testing.T) {
	r := newBoundRig(t, Provider{MaxConnections: auxiliaryDivisor}) // allows one auxiliary connection
	_, release := r.stallNextStripe()
	releasePrimary := stall(r.conn)
	first := r.postRegion()
	s := &r.conn.send
	s.mu.Lock()
	requested := len(s.mu.buf) > 0
	s.mu.Unlock()
	releasePrimary()
	require.True(t, requested, "the primary is idle")
	r.requireRegion(r.postRegion())
	release()
	r.requireRegion(first)
}

func TestStripesDoNotHideAStalledPrimary(t *testing.T) {
	r := newBoundRig(t, Provider{})
	aux, ok := r.conn.send.auxiliaries.Get(t.Context())
	require.True(t, ok)
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	var traffic sync.WaitGroup
	defer traffic.Wait()
	defer cancel()
	traffic.Go(func() {
		for ctx.Err() == nil {
			stripe := newBatch(rdma.Read{Region: 1, Dst: make([]byte, minStripe)})
			aux.start(stripe, nil)
			stripe.Wait(ctx, 0)
		}
	})

	stall(r.conn)
	b := newBatch(rdma.Read{Region: 1, Dst: make([]byte, 8)})
	r.conn.Post(b)
	require.False(t, b.Wait(ctx, 100*time.Millisecond))
	require.NoError(t, ctx.Err(), "the wait lasted as long as the stripes")
}

func TestRevocationEndsStripes(t *testing.T) {
	r := newBoundRig(t, Provider{})
	aux, _ := r.stallNextStripe()
	stall(r.conn)
	b := r.postRegion()
	require.NoError(t, r.ep.Close())
	require.ErrorIs(t, await(t, b), rdma.ErrRevoked)
	require.Error(t, aux.Err(), "it could still write to the batch's buffers")
	testutil.Eventually(t, "no connections", func() bool { return r.target.Stats().Connections == 0 })
}

func TestCancelWaitsForStripes(t *testing.T) {
	r := newBoundRig(t, Provider{})
	_, release := r.stallNextStripe()
	r.domain.memory.Lock()
	b := r.postRegion()
	r.conn.Cancel(b)
	r.domain.memory.Unlock()
	release()
	require.ErrorIs(t, await(t, b), context.Canceled)
	require.Equal(t, r.memory.Bytes()[:minStripe], b.Reads[0].Dst[:minStripe])
	r.requireRegion(r.postRegion())
}

func TestAuxiliaryConnectionsHaveTheirOwnLimit(t *testing.T) {
	r := newBoundRig(t, Provider{MaxConnections: auxiliaryDivisor})
	auxiliary := offer{auxiliary: true}.encode()
	_, _, err := r.domain.Accept(t.Context(), rdma.Peer{}, auxiliary)
	require.NoError(t, err)
	_, _, err = r.domain.Accept(t.Context(), rdma.Peer{}, auxiliary)
	require.ErrorIs(t, err, rdma.ErrExhausted)

	r.connect()
	alwaysStripe(r.conn)
	r.requireRegion(r.postRegion())
}
