package connpool

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A peer counts the connections of its pool.
type peer struct {
	pool        *Pool[*fakeConn]
	open, dials atomic.Int32
	refuses     atomic.Bool
}

type fakeConn struct{ peer *peer }

func (c *fakeConn) Close() error {
	c.peer.open.Add(-1)
	return nil
}

func newPeer(t *testing.T, budget *Budget) *peer {
	p := new(peer)
	p.pool = New(budget, func(context.Context) (*fakeConn, error) {
		p.dials.Add(1)
		if p.refuses.Load() {
			return nil, errors.New("refused")
		}
		p.open.Add(1)
		return &fakeConn{p}, nil
	})
	t.Cleanup(p.pool.Close)
	return p
}

// load keeps some requests in flight until ctx is done.
func (p *peer) load(ctx context.Context, requests int) {
	for range requests {
		go func() {
			for ctx.Err() == nil {
				c, ok := p.pool.Get(ctx)
				syncutil.Sleep(ctx, maintenanceInterval/2)
				if ok {
					p.pool.Put(c)
				}
			}
		}()
	}
}

func settle() {
	time.Sleep(4 * maintenanceInterval)
	synctest.Wait()
}

func TestBusyPoolsShareTheBudget(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var budget Budget
		var peers []*peer
		for _, step := range []struct{ peers, each int }{
			{peers: 1, each: MaxPerPool},
			{peers: 8, each: maxPerBudget / 8},
			{peers: maxPerBudget/minPerPool + 1, each: 0},
		} {
			for len(peers) < step.peers {
				p := newPeer(t, &budget)
				p.load(t.Context(), MaxPerPool+1)
				peers = append(peers, p)
			}
			settle()
			settle()
			for _, p := range peers {
				require.EqualValues(t, step.each, p.open.Load(), "with %d peers", step.peers)
			}
		}
	})
}

// A writer moves to another node with each piece.
func TestIdleConnectionsYieldAndExpire(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var budget Budget
		for range 2 * maxPerBudget / MaxPerPool {
			ctx, cancel := context.WithCancel(t.Context())
			p := newPeer(t, &budget)
			p.load(ctx, MaxPerPool)
			settle()
			require.EqualValues(t, MaxPerPool, p.open.Load())
			cancel()
		}
		time.Sleep(idleTime)
		settle()
		require.Zero(t, budget.conns.Load())
		require.Zero(t, budget.busyPools.Load())
	})
}

func TestRefusalDelaysTheNextDial(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		p := newPeer(t, new(Budget))
		p.refuses.Store(true)
		for range 3 {
			_, ok := p.pool.Get(t.Context())
			require.False(t, ok)
		}
		require.EqualValues(t, 1, p.dials.Load())

		p.refuses.Store(false)
		time.Sleep(redialDelay)
		_, ok := p.pool.Get(t.Context())
		require.True(t, ok)
	})
}

func TestRefusalsDoNotUseUpTheBudget(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var budget Budget
		refusing := newPeer(t, &budget)
		refusing.refuses.Store(true)
		for range maxPerBudget {
			refusing.pool.Get(t.Context())
			time.Sleep(redialDelay)
		}
		require.EqualValues(t, maxPerBudget, refusing.dials.Load())

		_, ok := newPeer(t, &budget).pool.Get(t.Context())
		require.True(t, ok)
	})
}

func TestWaitEnds(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var budget Budget
		p := newPeer(t, &budget)
		var held *fakeConn
		for range MaxPerPool {
			held, _ = p.pool.Get(t.Context())
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, ok := p.pool.Get(ctx)
		require.False(t, ok, "with its context")

		time.AfterFunc(time.Second, p.pool.Close)
		_, ok = p.pool.Get(t.Context())
		require.False(t, ok, "with the pool")
		p.pool.Put(held)
		synctest.Wait()
		require.Zero(t, p.open.Load())
		require.Zero(t, budget.conns.Load())
		require.Zero(t, budget.busyPools.Load())
	})
}

func TestHungRequestsDoNotBlockOthers(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		p := newPeer(t, new(Budget))
		for range MaxPerPool {
			p.pool.Get(t.Context())
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		began := time.Now()
		for range 3 {
			_, ok := p.pool.Get(ctx)
			require.False(t, ok)
		}
		require.WithinDuration(t, began.Add(maxStall), time.Now(), maintenanceInterval, "only the first waits")
	})
}
