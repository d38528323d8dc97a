// Package connpool manages the auxiliary connections of bulk transfers.
//
// Clouds limit each TCP flow to a small share of a host's link. Besides its primary connection to a peer, a
// process therefore opens auxiliary ones while it has much to transfer. Each carries one request at a
// time, so a slow one takes less of the work. They only add speed: a caller that gets none, or whose
// auxiliary connection fails, uses the primary.
//
// A [Pool] has the connections to one peer, and all pools of a process share a [Budget]. A pool is busy
// while its connections are in use or asked for. The busy pools get equal shares of the budget, so a
// process that transfers to very many peers at once, and has enough flows anyway, opens none.
package connpool

import (
	"context"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

const (
	// MaxPerPool is enough to fill a link of 100 Gbit/s with flows of 5 Gbit/s.
	MaxPerPool = 24
	// minPerPool is the smallest share that is faster than the primary connection.
	minPerPool = 2
	// maxPerBudget limits the connections of all pools together.
	maxPerBudget = 4 * MaxPerPool

	// idleTime is how long an unused connection stays open.
	idleTime = 5 * time.Second
	// maxStall is how long callers wait in a line that does not move. The requests that have the connections
	// may be waiting for something that theirs do not need.
	maxStall = 2 * time.Second
	// redialDelay is how long a pool opens no connection after it has failed to open one.
	redialDelay = 10 * time.Second
	// maintenanceInterval is how often a pool that has or wants connections adjusts to its share.
	maintenanceInterval = 25 * time.Millisecond
)

// A Budget limits the connections of several pools. The zero value is ready to use.
type Budget struct {
	conns     atomic.Int32 // open, or being opened
	busyPools atomic.Int32
}

// Process is the Budget of this process.
var Process = new(Budget)

// share returns the number of connections that each busy pool may have.
func (b *Budget) share() int {
	n := maxPerBudget / max(int(b.busyPools.Load()), 1)
	if n < minPerPool {
		return 0
	}
	return min(n, MaxPerPool)
}

// scarce reports whether another pool could not grow to its full size.
func (b *Budget) scarce() bool { return b.conns.Load() > maxPerBudget-MaxPerPool }

func (b *Budget) reserve() bool {
	if b.conns.Add(1) > maxPerBudget {
		b.release()
		return false
	}
	return true
}

func (b *Budget) release() { b.conns.Add(-1) }

// A Conn is an auxiliary connection. Closing it must end its request.
type Conn interface {
	comparable
	io.Closer
}

// A Pool holds the auxiliary connections to one peer. An unused Pool has no goroutine or timer. It is safe
// for concurrent use.
type Pool[C Conn] struct {
	budget *Budget
	dial   func(context.Context) (C, error)
	ctx    context.Context // canceled by Close, under mu
	cancel context.CancelFunc
	tasks  sync.WaitGroup

	mu       sync.Mutex
	open     []C
	idle     []idleConn[C] // those of open that no caller has, least recently used first
	dialing  int
	redialAt time.Time
	waiters  []chan C  // the calls of Get, oldest first
	movedAt  time.Time // when the pool last became busy, or gave out a connection

	maintained bool // maintain is running
	asked      bool // a caller has wanted a connection since the last maintenance
	busy       bool // the pool counts in budget.busyPools
}

type idleConn[C Conn] struct {
	conn  C
	since time.Time
}

// New returns an empty Pool. dial must limit its own duration, and return a connection that is ready.
func New[C Conn](budget *Budget, dial func(context.Context) (C, error)) *Pool[C] {
	p := &Pool[C]{budget: budget, dial: dial}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	return p
}

// TryGet returns an idle connection, which the caller must pass to Put or Discard. If there is none, it
// starts opening one for a later call, as far as the budget allows.
func (p *Pool[C]) TryGet() (c C, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.tryGetLocked()
}

func (p *Pool[C]) tryGetLocked() (c C, ok bool) {
	if p.ctx.Err() != nil {
		return c, false
	}
	p.asked = true
	p.setBusyLocked(true)
	if !p.maintained {
		p.maintained = true
		p.tasks.Go(p.maintain)
	}
	if len(p.idle) == 0 {
		p.growLocked()
		return c, false
	}
	// Taking the most recently used connection lets those that are not needed expire.
	last := len(p.idle) - 1
	c = p.idle[last].conn
	p.idle = slices.Delete(p.idle, last, last+1)
	p.movedAt = time.Now()
	return c, true
}

// Get is like TryGet, but waits in line for as long as the pool has or is opening any connection, the line
// moves, and ctx is not done.
func (p *Pool[C]) Get(ctx context.Context) (c C, ok bool) {
	p.mu.Lock()
	if c, ok = p.tryGetLocked(); ok {
		p.mu.Unlock()
		return c, true
	}
	turn := make(chan C, 1)
	p.waiters = append(p.waiters, turn)
	p.serveWaitersLocked()
	p.mu.Unlock()

	stop := context.AfterFunc(ctx, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if i := slices.Index(p.waiters, turn); i >= 0 {
			p.waiters = slices.Delete(p.waiters, i, i+1)
			close(turn)
		}
	})
	defer stop()
	c, ok = <-turn
	return c, ok
}

// serveWaitersLocked gives the idle connections to waiters, and ends their wait if none is likely to come.
func (p *Pool[C]) serveWaitersLocked() {
	for len(p.waiters) > 0 && len(p.idle) > 0 {
		p.waiters[0] <- p.idle[0].conn
		p.waiters = p.waiters[1:]
		p.movedAt = time.Now()
		p.idle = slices.Delete(p.idle, 0, 1)
	}
	if len(p.open)+p.dialing == 0 || time.Since(p.movedAt) > maxStall {
		for _, turn := range p.waiters {
			close(turn)
		}
		p.waiters = nil
	}
}

// Put returns a connection that works.
func (p *Pool[C]) Put(c C) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.putLocked(c)
}

func (p *Pool[C]) putLocked(c C) {
	if p.ctx.Err() != nil || len(p.open) > p.budget.share() {
		p.closeLocked(c)
		return
	}
	p.idle = append(p.idle, idleConn[C]{c, time.Now()})
	p.serveWaitersLocked()
}

// Discard returns a connection that has failed. It is closed in the background.
func (p *Pool[C]) Discard(c C) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closeLocked(c)
}

// closeLocked removes a connection that is not in p.idle, unless Close has done that.
func (p *Pool[C]) closeLocked(c C) {
	i := slices.Index(p.open, c)
	if i < 0 {
		return
	}
	p.open = slices.Delete(p.open, i, i+1)
	p.serveWaitersLocked()
	p.tasks.Go(func() {
		_ = c.Close()
		p.budget.release()
	})
}

// Conns returns the open connections, including those in use.
func (p *Pool[C]) Conns() []C {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.open)
}

// Size returns the number of connections that the pool has, and the number that it may have now.
func (p *Pool[C]) Size() (open, capacity int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.open), p.capacityLocked()
}

func (p *Pool[C]) capacityLocked() int {
	if p.ctx.Err() != nil || time.Now().Before(p.redialAt) {
		return len(p.open)
	}
	return p.budget.share()
}

// growLocked starts opening a connection if the pool may have another.
func (p *Pool[C]) growLocked() {
	if len(p.open)+p.dialing >= p.capacityLocked() || !p.budget.reserve() {
		return
	}
	p.dialing++
	p.tasks.Go(func() {
		c, err := p.dial(p.ctx)
		p.mu.Lock()
		defer p.mu.Unlock()
		p.dialing--
		if err != nil {
			p.budget.release()
			p.redialAt = time.Now().Add(redialDelay)
			p.serveWaitersLocked()
			return
		}
		p.open = append(p.open, c)
		p.putLocked(c)
	})
}

func (p *Pool[C]) setBusyLocked(busy bool) {
	switch {
	case busy && !p.busy:
		p.budget.busyPools.Add(1)
		p.movedAt = time.Now()
	case !busy && p.busy:
		p.budget.busyPools.Add(-1)
	}
	p.busy = busy
}

// maintain runs for as long as the pool is busy or has connections.
func (p *Pool[C]) maintain() {
	for needed := true; needed && syncutil.Sleep(p.ctx, maintenanceInterval); {
		p.mu.Lock()
		inUse := len(p.open) - len(p.idle)
		p.setBusyLocked(p.asked || inUse+p.dialing > 0)
		p.asked = false
		p.serveWaitersLocked()
		p.closeIdleLocked()
		needed = p.busy || len(p.open) > 0
		p.maintained = needed
		p.mu.Unlock()
	}
}

// closeIdleLocked closes the idle connections that have expired, or that other pools have more use for.
func (p *Pool[C]) closeIdleLocked() {
	keep := p.budget.share()
	if !p.busy && p.budget.scarce() {
		keep = 0
	}
	for len(p.idle) > 0 {
		oldest := p.idle[0]
		if len(p.open) <= keep && time.Since(oldest.since) < idleTime {
			return
		}
		p.idle = slices.Delete(p.idle, 0, 1)
		p.closeLocked(oldest.conn)
	}
}

// Close closes all connections, including those in use, and waits until that is done.
func (p *Pool[C]) Close() {
	p.mu.Lock()
	p.cancel()
	p.idle = nil
	for len(p.open) > 0 {
		p.closeLocked(p.open[0])
	}
	p.mu.Unlock()
	p.tasks.Wait()

	p.mu.Lock()
	defer p.mu.Unlock()
	p.setBusyLocked(false)
}
