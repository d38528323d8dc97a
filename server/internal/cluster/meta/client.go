package meta

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	// Timeout bounds an operation that waits for the meta group.
	Timeout = 5 * time.Second
	// confirmTimeout bounds a read of the leader's state for which this node's own can stand in.
	confirmTimeout = time.Second
	// ForwardedKey is the metadata key that marks a forwarded request. Such a request is never
	// forwarded again, which could loop between two nodes that each consider the other the leader.
	ForwardedKey = "kvd-forwarded"
)

// IsForwarded reports whether the incoming request claims to have been forwarded by a peer.
func IsForwarded(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, ForwardedKey)) > 0
}

// Group is the part of the meta group's raft.Group that a Client uses.
type Group interface {
	proposal.Group
	ReadIndex(ctx context.Context) (uint64, error)
}

// Machine is the part of the meta group's fsm.StateMachine that a Client uses.
type Machine interface {
	AppliedIndex() uint64
	WaitApplied(ctx context.Context, index uint64) error
}

// Client reads and changes the meta group's state from any node, forwarding to the leader where
// necessary. It does not authorize requests. Its errors are gRPC status errors.
//
// All fields must be set before the first method call and must not change afterward.
type Client struct {
	// Group, Machine, Store, Namespaces and Tokens belong to this node's replica of the meta group.
	// A cache node has no replica, so Group and Machine are its Mirror, a polled copy of the
	// metadata, and Store is nil.
	Group      Group
	Machine    Machine
	Store      *engine.Group
	Namespaces *Namespaces
	Tokens     *Tokens
	Registry   *Registry
	Router     *router.Router
	// HelloAll greets all nodes, and returns the answers by node ID.
	HelloAll func(context.Context) map[uint64]*kvdv1.HelloResponse
	// TLSEnabled reports whether this node can serve namespaces that require TLS.
	TLSEnabled bool

	Life   *lifecycle.State
	Clock  clock.Clock
	Logger *slog.Logger

	// lastRead is the cluster's metadata as last read from Store to answer the polls of cache
	// nodes.
	lastRead atomic.Pointer[kvdv1.Metadata]
	// replacing is locked while the leader replaces tokens, and read-locked while it revokes one.
	// Nobody waits for it: a request that finds it taken is repeated.
	replacing sync.RWMutex
}

// Barrier waits until this node, which must be the leader, has applied every change that was
// acknowledged before the call.
func (c *Client) Barrier(ctx context.Context) error {
	index, err := c.Group.ReadIndex(ctx)
	if err == nil {
		err = c.Machine.WaitApplied(ctx, index)
	}
	return rpcerr.FromRaft(err, 0, c.Group)
}

// CatchUp is like Barrier, but works on any node.
func (c *Client) CatchUp(ctx context.Context) error {
	resp, err := c.ReadNamespaces(ctx)
	if err != nil {
		return err
	}
	return c.Await(ctx, func() bool { return c.Machine.AppliedIndex() >= resp.GetAppliedIndex() })
}

// Propose commits cmd and returns its result. This node must be the leader. If this node installed
// a Raft snapshot that covers the entry instead of applying it, the result is unavailable. Propose
// then fails with REASON_OUTCOME_UNKNOWN, using unknownMsg as the error message.
func Propose[R any](ctx context.Context, c *Client, cmd *kvdv1.Command, unknownMsg string) (R, error) {
	cmd.LeaderUnixMs = c.Clock.Now().UnixMilli()
	result, _, err := proposal.Submit(ctx, c.Life, 0, c.Group, cmd)
	r, ok := result.(R)
	if err == nil && !ok {
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN, "%s", unknownMsg)
	}
	return r, err
}

// AtLeader runs an operation on the meta group's leader. If this node is the leader, it calls the
// "local" function. Otherwise it calls the "remote" function with a connection to the leader. It
// retries Unavailable errors for up to Timeout. Both functions must use the context passed to them.
func (c *Client) AtLeader(
	ctx context.Context, local func(context.Context) error,
	remote func(context.Context, grpc.ClientConnInterface) error,
) error {
	ifLeading := func(ctx context.Context) error {
		if !c.Group.Status().Leading {
			return rpcerr.NotLeader(0, c.Group)
		}
		return local(ctx)
	}
	if IsForwarded(ctx) {
		// Make only one attempt, because the node that forwarded the request does the retrying.
		ctx, cancel := context.WithTimeout(ctx, Timeout)
		defer cancel()
		return ifLeading(ctx)
	}
	forward := func(ctx context.Context, conn grpc.ClientConnInterface) error {
		return remote(metadata.AppendToOutgoingContext(ctx, ForwardedKey, "1"), conn)
	}
	return c.Router.Do(ctx, router.Route{Timeout: Timeout, Unrepeatable: true}, ifLeading, forward)
}

// Serve handles a unary RPC that must run on the meta group's leader. If this node is the leader,
// it calls the local handler. Otherwise it forwards req to the given method on the leader.
func Serve[Req, Resp any](
	ctx context.Context, c *Client, method string, req *Req, local func(context.Context, *Req) (*Resp, error),
) (resp *Resp, err error) {
	err = c.AtLeader(ctx, func(ctx context.Context) (err error) {
		resp, err = local(ctx, req)
		return err
	}, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		resp = new(Resp)
		return conn.Invoke(ctx, method, req, resp)
	})
	if err != nil {
		return nil, err
	}
	return resp, nil
}

// Await waits for up to Timeout until the done function returns true. It checks again whenever the
// local replica of the meta group applies an entry.
func (c *Client) Await(ctx context.Context, done func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	for {
		// Read the applied index before calling done, so that an entry applied in between is not
		// missed.
		next := c.Machine.AppliedIndex() + 1
		if done() {
			return nil
		}
		if err := c.Machine.WaitApplied(ctx, next); err != nil {
			return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond,
				"this node has not applied the latest changes of the cluster's metadata yet")
		}
	}
}

// ProposeNode proposes a change to the registry of nodes. This node must lead the meta group.
func (c *Client) ProposeNode(ctx context.Context, op *kvdv1.NodeOp) (NodeResult, error) {
	return Propose[NodeResult](ctx, c, &kvdv1.Command{Op: &kvdv1.Command_Node{Node: op}},
		"the membership change may or may not have been applied; check kvctl cluster members")
}

// Limits returns the use of the limits on namespaces and tokens.
func (c *Client) Limits() []*kvdv1.FixedLimit {
	return []*kvdv1.FixedLimit{
		{Kind: kvdv1.FixedLimit_KIND_NAMESPACES, Used: int64(c.Namespaces.Count()), Limit: MaxNamespaces},
		{Kind: kvdv1.FixedLimit_KIND_TOKENS, Used: int64(len(c.Tokens.Records())), Limit: maxTokens},
	}
}
