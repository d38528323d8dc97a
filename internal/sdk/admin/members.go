package admin

import (
	"context"
	"errors"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// Members returns all nodes, including removed ones, sorted by ID. The Client records their
// addresses for later calls.
func (a *Client) Members(ctx context.Context) ([]*kvdv1.MemberStatus, error) {
	var list []*kvdv1.MemberStatus
	err := a.callMeta(ctx, "list members", func(ctx context.Context, r *conn.Remote) error {
		resp, err := r.Cluster.Members(ctx, &kvdv1.MembersRequest{})
		list = resp.GetMembers()
		return conn.FromRPC(r.Addr, err)
	})
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, m := range list {
		switch n := m.GetNode(); {
		case n.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED:
			delete(a.mu.members, n.GetNodeId())
		case n.GetAddress() != "":
			a.mu.members[n.GetNodeId()] = n.GetAddress()
		}
	}
	return list, err
}

// asConflict converts a server's invalid-argument error to ErrConflict, for well-formed requests
// that the cluster's state does not permit.
func asConflict(err error) error {
	var e *conn.Error
	if errors.As(err, &e) && e.Detail.GetReason() == kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT {
		return &conn.Error{Class: kvd.ErrConflict, Detail: e.Detail, Message: err.Error()}
	}
	return err
}

// DrainOptions configures [Client.Drain].
type DrainOptions struct {
	// LeadersOnly moves leadership but leaves replicas in place, for a short outage.
	LeadersOnly bool
	// Undo returns a draining node to the active state.
	Undo bool
}

// Drain starts moving leaders and replicas off a node; poll Members for progress. It is idempotent.
// It returns [kvd.ErrConflict] if the node's state does not allow draining or the other nodes
// could not hold its replicas.
func (a *Client) Drain(ctx context.Context, node uint64, o DrainOptions) error {
	return asConflict(a.callMeta(ctx, "drain", func(ctx context.Context, r *conn.Remote) error {
		_, err := r.Cluster.Drain(ctx, &kvdv1.DrainRequest{NodeId: node, LeadersOnly: o.LeadersOnly, Undo: o.Undo})
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	}))
}

// Decommission starts draining a node and removes it permanently once it is empty. It returns the
// same errors as Drain.
func (a *Client) Decommission(ctx context.Context, node uint64) error {
	return asConflict(a.callMeta(ctx, "decommission", func(ctx context.Context, r *conn.Remote) error {
		_, err := r.Cluster.Decommission(ctx, &kvdv1.DecommissionRequest{NodeId: node})
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	}))
}

// Rebalance returns the next planned replica and leader moves and, unless dryRun is set, starts
// them.
func (a *Client) Rebalance(ctx context.Context, dryRun bool) (*kvdv1.RebalanceResponse, error) {
	var resp *kvdv1.RebalanceResponse
	err := a.callMeta(ctx, "rebalance", func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = r.Cluster.Rebalance(ctx, &kvdv1.RebalanceRequest{DryRun: dryRun})
		return conn.FromRPC(r.Addr, err)
	})
	return resp, asConflict(err)
}
