// Package owner applies the rules of package failover to a client's requests.
package owner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/failover"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// State is embedded in a request. It holds the node to ask and the outcome.
type State = failover.State[*session.Node]

// ErrNoRoom is the error of a put that a node cannot keep. The put goes on to the other nodes.
var ErrNoRoom = fmt.Errorf("%w: no node has room for the value; check their drives with kvctl cluster health, "+
	"or add cache nodes or drives", kvd.ErrQuotaExceeded)

var errBusyReplica = errors.New("the replica is busy")

// FromReplica returns the outcome of a request for data that other nodes have too. Backpressure then
// sends the request to one of them.
func FromReplica(err error) error {
	if errors.Is(err, kvd.ErrExhausted) {
		return fmt.Errorf("%w: %w", errBusyReplica, err)
	}
	return err
}

var errInterrupted = errors.New("the node stopped responding")

// AfterResponse returns the outcome of an attempt during which the node has responded. A timeout then
// does not count toward CallTimeout, however long the attempt has taken.
func AfterResponse(err error) error {
	if e, ok := errors.AsType[*conn.Error](err); ok && e.TimedOut {
		return fmt.Errorf("%w: %w", errInterrupted, err)
	}
	return err
}

// A finalError is an error that no other node can improve on.
type finalError struct{ error }

func (e finalError) Unwrap() error { return e.error }

// Final returns an outcome that ends a request with err, although the request's node is not the source of err.
func Final(err error) error { return finalError{err} }

// Score ranks a node as the owner of the cached data with the given placement. If clients disagree
// about the nodes, a chunk may be fetched from the origin twice, but results remain correct.
func Score(n *session.Node, placement layout.KeyHash) float64 {
	return placement.Score(CacheID(n), n.Member().GetCacheWeight())
}

// CacheID returns the ID under which a node owns cached data.
func CacheID(n *session.Node) uint64 { return cmp.Or(n.Member().GetCacheId(), n.ID) }

// Run is failover.Call.Run for the nodes of a cluster. If ctx has no deadline, it gives up after
// CallTimeout without progress. op names the operation in that error.
func Run[R failover.Request[*session.Node]](
	ctx context.Context, cluster *session.Cluster, op string, onOutage OnOutage, requests []R,
	score func(R, *session.Node) float64, send func(context.Context, []R),
) error {
	policy := policy{cluster: cluster, op: op}
	call := failover.Call[*session.Node, R]{
		Nodes:    func(context.Context) []*session.Node { return cluster.Members.All() },
		Score:    score,
		Send:     send,
		Classify: func(err error) failover.Class { return policy.observe(ctx, err) },
		Wait:     policy.wait,
		FailFast: onOutage == FailFast,
	}
	return call.Run(ctx, requests)
}

// Call sends one request to the owner of name, so that all clients use the same node for it.
func Call(ctx context.Context, cluster *session.Cluster, op string, name []byte, f func(*conn.CacheCall) error) error {
	placement := layout.HashKey(cluster.Namespace().Seed, name)
	score := func(_ *State, n *session.Node) float64 { return Score(n, placement) }
	var request State
	send := func(ctx context.Context, _ []*State) {
		request.Err = request.Node.Connect(ctx)
		if request.Err == nil {
			request.Err = request.Node.CallCache(ctx, f)
		}
	}
	gaveUp := Run(ctx, cluster, op, Wait, []*State{&request}, score, send)
	if errors.Is(request.Err, gaveUp) { // both are nil, or the error already names op
		return request.Err
	}
	return fmt.Errorf("%s: %w", op, request.Err)
}

// OnOutage says what a request does while the origin is unavailable.
type OnOutage uint8

const (
	// Wait repeats the request until the outage ends or the time is up.
	Wait OnOutage = iota
	// FailFast returns the error. It is for callers that can ask the origin themselves.
	FailFast
)

// policy holds the client's part of one failover.Call.
type policy struct {
	cluster *session.Cluster
	op      string

	backoff *backoff.Backoff // nil before the first wait
	pending int              // requests that were unfinished at the last wait
	failing time.Time        // when the call last made progress
}

// observe classifies the error of an attempt, and notes whether that counts as progress. An overload
// response does. So does leaving a node that is slow or has stopped responding, which may have worked
// on the request for a long time.
func (p *policy) observe(ctx context.Context, err error) failover.Class {
	conn.ReportOutage(ctx, err)
	if conn.Overloaded(err) || errors.Is(err, session.ErrSlow) || errors.Is(err, errInterrupted) {
		p.failing = time.Now()
	}
	return p.classify(err)
}

func (p *policy) classify(err error) failover.Class {
	awaited := p.cluster.Renewal().Awaits(err)
	_, final := errors.AsType[finalError](err)
	switch {
	case final, errors.Is(err, conn.ErrOriginTimeout):
		return failover.Final
	case errors.Is(err, kvd.ErrChanged):
		return failover.Changed
	case errors.Is(err, kvd.ErrOriginUnavailable):
		return failover.OriginUnavailable
	case errors.Is(err, ErrNoRoom):
		return failover.Full
	case awaited: // the node does not know that its credentials have worked before
		return failover.NodeFailed
	case errors.Is(err, kvd.ErrOrigin):
		return failover.OriginRefused
	case !conn.NodeFault(err) || p.cluster.Permanent(err):
		return failover.Final
	case errors.Is(err, errBusyReplica):
		return failover.Declined
	case errors.Is(err, kvd.ErrExhausted):
		return failover.Busy
	}
	return failover.NodeFailed
}

// wait backs off, or gives up if the call has made no progress for too long.
func (p *policy) wait(ctx context.Context, pending int, cause error) error {
	if p.backoff == nil {
		p.backoff = p.cluster.NewBackoff(0)
	}
	if pending != p.pending {
		p.pending = pending
		p.failing = time.Now()
	}
	if errors.Is(cause, context.DeadlineExceeded) {
		return fmt.Errorf("%s: %w", p.op, cause)
	}
	_, hasDeadline := ctx.Deadline()
	expired := !hasDeadline && outage.Since(ctx, p.failing) > p.cluster.Config().CallTimeout
	if expired || ctx.Err() != nil || !p.cluster.Pause(ctx, conn.RetryAfter(cause)+p.backoff.Next()) {
		return p.cluster.AbortError(ctx, p.op, p.cluster.Namespace().Source(), cause)
	}
	return nil
}
