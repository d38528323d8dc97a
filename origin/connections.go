package origin

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
)

// Connections limits the connections, and so the file descriptors, of a node's origins. It is safe for
// concurrent use. A nil *Connections sets no limit.
//
// Each request in flight needs a connection. Throttles share the limit as origins share a [Memory]:
// each may use as many as remain free for the others, and always one, so a hung origin blocks no other.
// A request waits before its attempt begins, so the wait is never taken for a fault of the origin.
// Connections outlast their requests, so idle ones are closed when a new one would exceed the limit.
type Connections struct {
	limit    int64
	requests atomic.Int64 // in flight

	// opening is held while idle connections are closed, so that none is opened before there is room.
	// It is acquired before mu.
	opening sync.Mutex

	mu     sync.Mutex
	open   int64
	byPool map[ConnectionPool]int // open connections; has no zeros
}

// A ConnectionPool keeps a driver's connections between requests. It must be comparable.
type ConnectionPool interface {
	CloseIdleConnections()
}

// NewConnections returns a Connections with the given limit, or nil if that is zero.
func NewConnections(limit int) *Connections {
	if limit == 0 {
		return nil
	}
	return &Connections{limit: int64(limit), byPool: map[ConnectionPool]int{}}
}

// LimitConnections counts the origin's connections against c. Call it before the first request.
func (o *Origin) LimitConnections(c *Connections) {
	o.partitions = newPartitions(o.partitions.memory, c)
}

// admits reports whether a throttle with the given number of requests in flight may send another.
func (c *Connections) admits(inFlight int) bool {
	if c == nil || inFlight == 0 {
		return true
	}
	freeAfter := c.limit - c.requests.Load() - 1
	return int64(inFlight) < freeAfter
}

func (c *Connections) addRequests(n int64) {
	if c != nil {
		c.requests.Add(n)
	}
}

type connectionsKey struct{}

// attach returns a context in which [CountConnection] finds c.
func (c *Connections) attach(ctx context.Context) context.Context {
	if c == nil {
		return ctx
	}
	return context.WithValue(ctx, connectionsKey{}, c)
}

// CountConnection makes room for a connection that a driver is about to open for the request with the
// context ctx. The driver must call release, at least once, when it has closed it or failed to open it.
func CountConnection(ctx context.Context, pool ConnectionPool) (release func()) {
	c, limited := ctx.Value(connectionsKey{}).(*Connections)
	if !limited {
		return func() {}
	}
	c.opening.Lock()
	defer c.opening.Unlock()
	for _, p := range c.poolsIfFull() {
		p.CloseIdleConnections()
	}
	c.addOpen(pool, 1)
	return sync.OnceFunc(func() { c.addOpen(pool, -1) })
}

// poolsIfFull returns the pools that have connections, or nil if there is room for another.
func (c *Connections) poolsIfFull() []ConnectionPool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open < c.limit {
		return nil
	}
	return slices.Collect(maps.Keys(c.byPool))
}

func (c *Connections) addOpen(pool ConnectionPool, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.open += int64(n)
	c.byPool[pool] += n
	if c.byPool[pool] == 0 {
		delete(c.byPool, pool)
	}
}
