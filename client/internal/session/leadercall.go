package session

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/leader"
	"github.com/kvd-io/kvd/internal/backoff"
)

// A LeaderCall sends an RPC to a shard's leader, as the sessions know it. Package leader decides on
// the retries.
type LeaderCall struct {
	Cluster *Cluster
	Shard   *Shard
	Op      string // operation name for error messages

	AnyReplica bool             // the leader is only preferred
	Timeouts   int              // the number of attempts that are taken to have timed out already
	Overload   *backoff.Backoff // see leader.Call
}

// Run calls f until it succeeds, fails for good or ctx is done. ctx must have a deadline, and f must
// classify its errors with conn.FromRPC.
func (l LeaderCall) Run(ctx context.Context, f RPC) error {
	call := leader.Call{Op: l.Op, Backoff: l.Cluster.NewBackoff(l.Shard.ID), Overload: l.Overload}
	return call.Run(ctx, &leaderRoute{LeaderCall: l, rpc: f})
}

// Try makes only the first attempt of Run.
func (l LeaderCall) Try(ctx context.Context, f RPC) error {
	route := leaderRoute{LeaderCall: l, rpc: f}
	return route.Try(ctx)
}

// Node returns the node that gets the given attempt, counting from zero. It is nil if none is known.
func (l LeaderCall) Node(attempt int) *Node {
	if !l.AnyReplica {
		return l.Cluster.Routes.Leader(l.Shard, attempt)
	}
	replicas := l.Cluster.Routes.Replicas(l.Shard, uint64(l.Shard.ID), true)
	if len(replicas) == 0 {
		return nil
	}
	// A node that times out moves to the end, where the count could arrive at it again.
	if answering := slices.IndexFunc(replicas, (*Node).silent); answering > 0 {
		replicas = replicas[:answering]
	}
	return replicas[attempt%len(replicas)]
}

// CallLeader sends an idempotent request to a shard's leader. It applies CallTimeout if ctx has no
// deadline, and classifies the errors of rpc.
func (c *Cluster) CallLeader(
	ctx context.Context, op string, shard *Shard, rpc func(context.Context, *conn.Remote) error,
) error {
	ctx, cancel := c.WithDeadline(ctx)
	defer cancel()
	call := LeaderCall{Cluster: c, Shard: shard, Op: op}
	return call.Run(ctx, func(ctx context.Context, _ *Node, r *conn.Remote) error {
		return conn.Idempotent(conn.FromRPC(r.Addr, rpc(ctx, r)))
	})
}

// leaderRoute implements leader.Route.
type leaderRoute struct {
	LeaderCall
	rpc    RPC
	misses int    // attempts that did not find the leader
	tried  uint64 // ID of the node tried last
}

func (r *leaderRoute) Try(ctx context.Context) error {
	if r.Cluster.ctx.Err() != nil {
		return conn.ErrClosed
	}
	n := r.Node(r.misses)
	if n == nil {
		return fmt.Errorf("%w: no node is reachable", conn.ErrUnavailable)
	}
	r.tried = n.ID
	limit := r.Cluster.RPCTimeout(r.Timeouts)
	began := time.Now()
	err := n.TryWithTimeout(ctx, limit, r.rpc)
	if err != nil && time.Since(began) >= limit*9/10 {
		r.Timeouts++
	}
	return err
}

func (r *leaderRoute) Redirect(_ context.Context, node uint64) bool {
	if node == r.tried {
		return false
	}
	r.misses++
	r.Shard.hint.Store(node)
	return true
}

func (r *leaderRoute) Reroute(ctx context.Context) {
	r.misses++
	if !r.AnyReplica {
		r.Shard.hint.Store(0)
		r.Cluster.Routes.Refresh(ctx, r.Shard, r.Shard.route.Load())
	}
}

func (r *leaderRoute) Permanent(err error) bool {
	return errors.Is(err, conn.ErrClosed) || r.Cluster.Permanent(err)
}

func (r *leaderRoute) Wait(ctx context.Context, d time.Duration, cause error) {
	if errors.Is(cause, conn.ErrDirtyLimit) {
		r.Cluster.warnWaiting(cause)
	}
	r.Cluster.Pause(ctx, d)
}

func (r *leaderRoute) Abandon(ctx context.Context, last error) error {
	r.Shard.hint.CompareAndSwap(r.tried, 0) // the next call should try another node
	return r.Cluster.AbortError(ctx, r.Op, fmt.Sprint("shard ", r.Shard.ID), last)
}
