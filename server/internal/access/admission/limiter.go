// Package admission bounds the resources that clients can hold on a node.
//
// A request that exceeds a limit is rejected with a retry hint before it has any effect. One token
// may use at most half of each limit, and operators may exceed it slightly, so that a busy client
// can lock out neither other clients nor an operator.
package admission

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// One token may use 1/tokenShareDivisor of each limit, and an operator may exceed each limit by
	// 1/operatorReserveDivisor.
	tokenShareDivisor      = 2
	operatorReserveDivisor = 16
	// requestOverhead estimates the bytes that a request holds in addition to its payload.
	requestOverhead = 1 << 10
	retryDelay      = 50 * time.Millisecond

	// Under memory pressure (see Limiter.Shed), large requests (above shedMinBytes) may use only
	// 1/shedDivisor of the byte limit. This lasts for shedPeriod.
	shedMinBytes = 4 << 10
	shedDivisor  = 16
	shedPeriod   = 250 * time.Millisecond
)

// DefaultLimits are a node's limits for all clients together.
var DefaultLimits = Cost{Requests: 1 << 14, Bytes: 512 << 20, Streams: 1 << 15}

// Cost is an amount of the resources that clients hold on a node.
type Cost struct {
	Requests, Bytes, Streams int64
}

// Request returns the cost of one request that holds payloadBytes of keys and values.
func Request(payloadBytes int) Cost {
	return Cost{Requests: 1, Bytes: requestOverhead + int64(payloadBytes)}
}

func (c Cost) plus(x Cost) Cost {
	return Cost{c.Requests + x.Requests, c.Bytes + x.Bytes, c.Streams + x.Streams}
}

func (c Cost) minus(x Cost) Cost {
	return Cost{c.Requests - x.Requests, c.Bytes - x.Bytes, c.Streams - x.Streams}
}

func (c Cost) div(n int64) Cost { return Cost{c.Requests / n, c.Bytes / n, c.Streams / n} }

// exceeded returns the name of a limit that used+cost would exceed, or "" if there is none. A
// request larger than the byte limit is admitted when no other bytes are in use, because it could
// never succeed otherwise.
func exceeded(used, cost, limits Cost) string {
	switch sum := used.plus(cost); {
	case cost.Requests > 0 && sum.Requests > limits.Requests:
		return "requests in flight"
	case cost.Bytes > 0 && used.Bytes > 0 && sum.Bytes > limits.Bytes:
		return "bytes in flight"
	case cost.Streams > 0 && sum.Streams > limits.Streams:
		return "open streams"
	}
	return ""
}

// Account identifies the caller to which a cost is charged.
type Account struct {
	// TokenID is empty if the caller has no token. Only the node's limits apply then.
	TokenID string
	// Operator allows the caller to exceed the limits slightly, so that an overloaded node can
	// still be administered.
	Operator bool
	// Exempt disables the limits. It is set for requests that another node makes for itself rather
	// than for a client. The sending node already limits such requests, and they must succeed even
	// when this node is overloaded.
	Exempt bool
}

// Limiter tracks the requests, bytes and streams that clients hold on a node. It is safe for
// concurrent use.
type Limiter struct {
	mu      sync.Mutex
	limits  Cost
	used    Cost
	byToken map[string]Cost // usage per token ID; an entry is deleted when it drops to zero

	shedAt   time.Time // when Limiter.Shed last reported memory pressure
	overload context.Context
	shed     context.CancelFunc // cancels the context that Overload returns
}

// NewLimiter returns a Limiter with the given limits.
func NewLimiter(limits Cost) *Limiter {
	l := &Limiter{limits: limits, byToken: map[string]Cost{}}
	l.overload, l.shed = context.WithCancel(context.Background())
	return l
}

// Acquire charges the cost to the account, or fails with REASON_EXHAUSTED. It never waits. On
// success, the caller must call release exactly once.
func (l *Limiter) Acquire(a Account, cost Cost) (release func(), err error) {
	if a.Exempt {
		return func() {}, nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	limits := l.limits
	if cost.Bytes > shedMinBytes && time.Since(l.shedAt) < shedPeriod {
		limits.Bytes /= shedDivisor
	}
	if a.Operator {
		limits = limits.plus(limits.div(operatorReserveDivisor))
	}
	if limit := exceeded(l.used, cost, limits); limit != "" {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, retryDelay,
			"node has reached its limit of %s; retry later", limit)
	}
	if a.TokenID != "" {
		used := l.byToken[a.TokenID]
		if limit := exceeded(used, cost, limits.div(tokenShareDivisor)); limit != "" {
			return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, retryDelay,
				"token %s has used its share of the node's limit of %s; retry later", a.TokenID, limit)
		}
	}
	return l.chargeLocked(a.TokenID, cost), nil
}

// Charge is like Acquire, but never fails, because it accounts for resources that are already in
// use. If it takes the usage over the limits, later calls to Acquire fail.
func (l *Limiter) Charge(a Account, cost Cost) (release func()) {
	if a.Exempt {
		return func() {}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.chargeLocked(a.TokenID, cost)
}

func (l *Limiter) chargeLocked(tokenID string, cost Cost) (release func()) {
	if tokenID != "" {
		l.byToken[tokenID] = l.byToken[tokenID].plus(cost)
	}
	l.used = l.used.plus(cost)
	return func() { l.release(tokenID, cost) }
}

func (l *Limiter) release(tokenID string, cost Cost) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.used = l.used.minus(cost)
	if used, ok := l.byToken[tokenID]; ok && used != cost {
		l.byToken[tokenID] = used.minus(cost)
	} else {
		delete(l.byToken, tokenID)
	}
}

// Shed responds to memory pressure. It briefly lowers the byte limit and cancels the contexts that
// Overload has returned.
func (l *Limiter) Shed() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.shedAt = time.Now()
	l.shed()
	l.overload, l.shed = context.WithCancel(context.Background())
}

// Overload returns a context that is canceled by the next call to Shed. When it is canceled,
// callers discard the requests that they have buffered but not yet charged to the limiter.
func (l *Limiter) Overload() context.Context {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.overload
}

// SetLimits replaces the limits. Resources already acquired are unaffected.
func (l *Limiter) SetLimits(limits Cost) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.limits = limits
}

// InUse returns the resources currently acquired.
func (l *Limiter) InUse() Cost {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.used
}
