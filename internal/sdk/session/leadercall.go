package session

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/leader"
)

// maxBulkWait is how long a bulk request waits for a leader that is alive.
const maxBulkWait = 30 * time.Second

// A LeaderCall sends an RPC to a shard's leader, as the sessions know it. Package leader decides on
// the retries.
type LeaderCall struct {
	Cluster *Cluster
	Shard   *Shard
	Op      string // operation name for error messages

	AnyReplica bool             // the leader is only preferred
	Overload   *backoff.Backoff // see leader.Call

	// Bulk is for a request that is large or may wait behind large ones. An attempt then lasts for
	// as long as the leader shows signs of life, up to maxBulkWait, and does not use up CallTimeout.
	Bulk bool
}

// Run calls f until it succeeds, fails for good or ctx is done. Unless the call is Bulk, ctx must
// have a timeout. f must classify its errors with conn.FromRPC.
func (l LeaderCall) Run(ctx context.Context, f RPC) error {
	call := leader.Call{Op: l.Op, Backoff: l.Cluster.NewBackoff(l.Shard.ID), Overload: l.Overload}
	route := &leaderRoute{LeaderCall: l, caller: ctx, rpc: f}
	if !l.Bulk {
		return call.Run(ctx, route)
	}
	for began := time.Now(); ; {
		retries, cancel := l.Cluster.WithDeadline(ctx)
		route.outlasted = false
		err := call.Run(retries, route)
		cancel()
		if err == nil || !route.outlasted || time.Since(began) >= maxBulkWait {
			return err
		}
	}
}

// Try makes only the first attempt of Run.
func (l LeaderCall) Try(ctx context.Context, f RPC) error {
	route := leaderRoute{LeaderCall: l, caller: ctx, rpc: f}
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
	caller    context.Context
	rpc       RPC
	timeouts  int    // attempts that timed out
	outlasted bool   // a live leader has taken until after the end of CallTimeout
	misses    int    // attempts that did not find the leader
	tried     uint64 // ID of the node tried last
}

func (r *leaderRoute) Try(ctx context.Context) error {
	if r.Cluster.ctx.Err() != nil {
		return kvd.ErrClosed
	}
	n := r.Node(r.misses)
	if n == nil {
		return fmt.Errorf("%w: no node is reachable", kvd.ErrUnavailable)
	}
	r.tried = n.ID
	limit := r.Cluster.RPCTimeout(r.timeouts)
	began := time.Now()
	var err error
	if r.Bulk {
		err = r.tryBulk(n, limit)
		r.outlasted = ctx.Err() != nil && r.caller.Err() == nil && time.Since(began) > limit && !n.silent()
	} else {
		err = n.TryWithTimeout(ctx, limit, r.rpc)
	}
	if err != nil && time.Since(began) >= limit*9/10 {
		r.timeouts++
	}
	return err
}

func (r *leaderRoute) tryBulk(n *Node, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(r.caller, maxBulkWait)
	defer cancel()
	before := r.Shard.Route()
	stillLeads := func() bool {
		now := r.Shard.Route()
		return now == before || now == nil || now.Leader.NodeID == n.ID
	}
	return n.tryWhileAlive(ctx, limit, stillLeads, r.rpc)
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
	return errors.Is(err, kvd.ErrClosed) || r.Cluster.Permanent(err)
}

func (r *leaderRoute) Wait(ctx context.Context, d time.Duration, cause error) {
	conn.ReportOutage(ctx, cause)
	if errors.Is(cause, conn.ErrGarbageLimit) {
		outage.Report(ctx, cause) // the grace period of garbage outlasts a default timeout
	}
	if conn.AwaitsRoom(cause) {
		r.Cluster.warnWaiting(cause)
	}
	r.Cluster.Pause(ctx, d)
}

func (r *leaderRoute) Abandon(ctx context.Context, last error) error {
	r.Shard.hint.CompareAndSwap(r.tried, 0) // the next call should try another node
	return r.Cluster.AbortError(ctx, r.Op, fmt.Sprint("shard ", r.Shard.ID), last)
}
