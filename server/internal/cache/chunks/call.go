package chunks

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/failover"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// A call to another node has no deadline, because its duration depends on the origin and on the
// load of the network. Instead, the node is pinged while the call makes no progress, and the call is
// canceled if the node does not answer.
const (
	// checkInterval is how long a call may go without progress before the other node is pinged.
	checkInterval = 300 * time.Millisecond
	// Another node counts as hung if it has been silent for hungAfter, plus hungFactor times the
	// silence of the node that was heard most recently. If this node was itself paused, or its link
	// is saturated, all nodes seem silent, and the second term keeps them from counting as hung.
	// That term is at most maxGrace, because a cache node hears only the servers, which may be down.
	hungAfter  = time.Second
	hungFactor = 4
	maxGrace   = 4 * time.Second
	// maxStall is how long a call may go without progress even if the other node answers pings.
	maxStall = 30 * time.Second
)

var errHung = errors.New("it does not respond")

// A callFunc makes a request to another node over conn. It must call progress whenever a response
// or data arrives, or the call is canceled as stalled.
type callFunc func(ctx context.Context, conn grpc.ClientConnInterface, progress func()) error

// call runs f with a connection to another node, cancels it if the node hangs, and records the
// outcome in the node's health.
func (r *Reader) call(ctx context.Context, node uint64, f callFunc) error {
	conn := r.cfg.Dialer.ConnTo(node)
	err := r.watch(ctx, node, func(ctx context.Context, progress func()) error { return f(ctx, conn, progress) })
	switch {
	case err == nil:
		r.cfg.Health.Of(node).Answered()
	case ctx.Err() == nil && classify(err) == failover.NodeFailed:
		r.cfg.Health.Of(node).Fail()
	}
	return err
}

// watch calls f with a context that is canceled if the node hangs.
func (r *Reader) watch(ctx context.Context, node uint64, f func(ctx context.Context, progress func()) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var mu sync.Mutex
	var timer *time.Timer
	progressed := time.Now()
	check := func() {
		mu.Lock()
		defer mu.Unlock()
		switch stalled := time.Since(progressed); {
		case ctx.Err() != nil:
		case stalled >= maxStall, stalled >= checkInterval && r.hangs(node):
			cancel(errHung)
		default:
			timer.Reset(checkInterval / 3)
		}
	}
	mu.Lock()
	timer = time.AfterFunc(checkInterval, check)
	mu.Unlock()
	defer timer.Stop()

	err := f(ctx, func() {
		mu.Lock()
		defer mu.Unlock()
		progressed = time.Now()
	})
	if err != nil && errors.Is(context.Cause(ctx), errHung) {
		return fmt.Errorf("read from node %d: %w", node, errHung)
	}
	return err
}

// hangs reports whether a node has been silent for much longer than the others.
func (r *Reader) hangs(node uint64) bool {
	grace := min(hungFactor*r.cfg.Members.SinceAnyHeartbeat(node), maxGrace)
	limit := hungAfter + grace
	if !r.cfg.Dialer.Unresponsive(raft.NodeID(node), limit) {
		return false
	}
	// A saturated network link can drop a ping while it still delivers the data of one-sided reads.
	return time.Since(r.sessions.lastActive(node)) >= limit
}

// lastResponse skips a stream's heartbeats and returns the response that ends it.
func lastResponse[R interface{ GetDone() bool }](receive func() (R, error), progress func()) (R, error) {
	for {
		resp, err := receive()
		if err != nil || resp.GetDone() {
			return resp, err
		}
		progress()
	}
}

// classify tells the failover loop what kind of failure an error is, which decides whether and
// where the request is tried again.
func classify(err error) failover.Class {
	switch rpcerr.ReasonOf(err) {
	case kvdv1.ErrorDetail_REASON_EXHAUSTED:
		return failover.Busy
	case kvdv1.ErrorDetail_REASON_ORIGIN_DENIED, kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED:
		return failover.OriginRefused
	case kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE:
		return failover.OriginUnavailable
	case kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED:
		return failover.Changed
	case kvdv1.ErrorDetail_REASON_NOT_READY, kvdv1.ErrorDetail_REASON_DENIED:
		return failover.NodeFailed
	case kvdv1.ErrorDetail_REASON_UNSPECIFIED:
		// The error has no kvd error reason. If its code is codes.Unknown, the other node's handler
		// ran and returned it, so it is final. Otherwise the node or the connection has failed.
		if s, isStatus := status.FromError(err); !isStatus || s.Code() != codes.Unknown {
			return failover.NodeFailed
		}
	}
	return failover.Final
}
