// Package router sends a node's own requests to the leader of a Raft group.
package router

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	defaultTimeout = 30 * time.Second
	// maxAttemptTime is how long one node may take to answer a request that can be repeated.
	maxAttemptTime = 5 * time.Second
	// promptAttempts is how many attempts are made before the Router starts to wait between
	// attempts. It is enough to ask this node, a follower and the leader that the follower names.
	promptAttempts = 3
	minDelay       = 10 * time.Millisecond
	maxDelay       = 100 * time.Millisecond
)

// A Route says where a request goes, and how it may be retried.
type Route struct {
	// Shard is the number of a shard, or zero for the meta group, which stores the cluster's
	// metadata.
	Shard uint32
	// Timeout limits all attempts together. The default is 30 seconds.
	Timeout time.Duration
	// Unrepeatable marks a request that should not take effect twice. The Router retries it only
	// after the gRPC code Unavailable, or at a node without a replica. It never abandons a slow
	// attempt to try another node, because both attempts could take effect.
	Unrepeatable bool
}

// Shards knows where the replicas of each shard are. meta.ShardMap implements it.
type Shards interface {
	// Voters returns the last known voters of a shard.
	Voters(shard uint32) []uint64
}

// Router finds leaders. All exported fields are required. It is safe for concurrent use.
type Router struct {
	NodeID uint64
	Shards Shards
	Dialer peer.Dialer

	// turn rotates the voter that is asked first, so that a voter that hangs does not delay every
	// request.
	turn atomic.Uint64
}

// Do runs a request on this node by calling local, and then on other nodes by calling remote, until
// an attempt succeeds or fails with an error that cannot be retried. A node that cannot serve the
// request must return a status error, which may name the leader to try next. A request that any
// replica can serve therefore ends at the first replica that it reaches.
//
// Both functions must use the context that they are given. If the time runs out, Do returns the
// last error of an unrepeatable request, which may have taken effect, and REASON_NOT_READY for any
// other request.
func (r *Router) Do(
	ctx context.Context, route Route,
	local func(context.Context) error, remote func(context.Context, grpc.ClientConnInterface) error,
) error {
	timeout := cmp.Or(route.Timeout, defaultTimeout)
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	attemptTime := min(timeout/2, maxAttemptTime)
	if route.Unrepeatable {
		attemptTime = timeout
	}
	try := func(node uint64) error {
		ctx, cancel := context.WithTimeout(ctx, attemptTime)
		defer cancel()
		if node == r.NodeID {
			return local(ctx)
		}
		conn := r.Dialer.ConnTo(node)
		return remote(ctx, conn)
	}

	delays := backoff.Backoff{Min: minDelay, Max: maxDelay}
	turn := r.turn.Add(1)
	node := r.NodeID
	cause := ctx.Err()
	for attempts := 1; ctx.Err() == nil; attempts++ {
		err := try(node)
		if err == nil || !r.retries(route, err) {
			return err
		}
		node = rpcerr.DetailOf(err).GetLeaderNode()
		// The variable cause holds the error to report if time runs out. A nonzero node means that
		// err is only a redirect to the leader. A redirect does not overwrite an earlier error,
		// which says more about what went wrong.
		if node == 0 || cause == nil {
			cause = err
		}
		if node == 0 {
			turn++
			node = r.candidate(route.Shard, turn)
		}
		if attempts >= promptAttempts {
			syncutil.Sleep(ctx, delays.Next())
		}
	}
	if route.Unrepeatable {
		return cause
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
		"shard %d is unavailable: %s", route.Shard, rpcerr.Item(cause).GetMessage())
}

// retries reports whether a request that has failed with err should be sent again.
func (r *Router) retries(route Route, err error) bool {
	if route.Unrepeatable {
		return status.Code(err) == codes.Unavailable || rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_NO_REPLICA
	}
	switch rpcerr.ReasonOf(err) {
	case kvdv1.ErrorDetail_REASON_READ_ONLY, kvdv1.ErrorDetail_REASON_REPLACED,
		kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT:
		return false
	case kvdv1.ErrorDetail_REASON_CORRUPT:
		return len(r.Shards.Voters(route.Shard)) > 1 // another replica can answer
	}
	return true
}

// candidate returns a node that may know the leader of a shard. Consecutive values of the counter
// turn cycle through all such nodes.
func (r *Router) candidate(shard uint32, turn uint64) uint64 {
	if shard == 0 {
		// Shard 0 is the meta group. Every node knows that group's leader, if there is one, so this
		// node need not ask another.
		return r.NodeID
	}
	nodes := r.Shards.Voters(shard)
	// Include this node, because it may have received a replica since the voters were last
	// recorded.
	if !slices.Contains(nodes, r.NodeID) {
		nodes = append(slices.Clone(nodes), r.NodeID)
	}
	return nodes[turn%uint64(len(nodes))]
}

// Call is Do for a unary RPC, given its full method name and its handler on this node.
func Call[Req, Resp any](
	ctx context.Context, r *Router, route Route,
	method string, req *Req, handler func(context.Context, *Req) (*Resp, error),
) (*Resp, error) {
	var resp *Resp
	local := func(ctx context.Context) (err error) {
		resp, err = handler(ctx, req)
		return err
	}
	remote := func(ctx context.Context, conn grpc.ClientConnInterface) error {
		resp = new(Resp)
		return conn.Invoke(ctx, method, req, resp)
	}
	if err := r.Do(ctx, route, local, remote); err != nil {
		return nil, err
	}
	return resp, nil
}
