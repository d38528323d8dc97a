package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// NodeStatus holds a node's status or the error that prevented fetching it.
type NodeStatus struct {
	NodeID  uint64 // zero if unknown
	Address string
	Status  *kvdv1.StatusResponse // nil if Err is set
	Err     error
}

// Status returns the status of every endpoint and member, sorted by node ID. Unreachable nodes have
// Err set. The call itself fails only if no node responds, or with [kvd.ErrWrongCluster] if an
// endpoint belongs to another cluster.
func (a *Client) Status(ctx context.Context) ([]NodeStatus, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	byAddr := a.collectReports(ctx, func(context.Context, *NodeReport) {})
	if err := a.checkEndpoints(byAddr); err != nil {
		return nil, err
	}
	for addr, s := range byAddr {
		// If another cluster has taken over a member's address, report only that member as failed.
		// The caller's configuration is not at fault.
		if err := a.pool.Bind(s.Status.GetClusterId()); err != nil {
			byAddr[addr] = NodeReport{Address: addr, Err: fmt.Errorf("node at %s: %w", addr, err)}
		}
	}
	nodes, err := a.mergeReports(byAddr)
	var statuses []NodeStatus
	for _, n := range nodes {
		statuses = append(statuses, NodeStatus{NodeID: n.NodeID, Address: n.Address, Status: n.Status, Err: n.Err})
	}
	return statuses, err
}

// checkEndpoints verifies that all responding endpoints belong to one cluster and binds the Client
// to it.
func (a *Client) checkEndpoints(byAddr map[string]NodeReport) error {
	clusters := map[string][]string{}
	var wrong []error
	for _, addr := range a.cfg.Endpoints {
		s := byAddr[addr]
		if errors.Is(s.Err, kvd.ErrWrongCluster) {
			wrong = append(wrong, s.Err)
		}
		if id := s.Status.GetClusterId(); id != "" {
			clusters[id] = append(clusters[id], addr)
		}
	}
	if len(wrong) > 0 {
		return conn.Join(wrong)
	}
	return a.pool.BindUnanimous(clusters)
}

// fetchStatus fetches a node's status and caches the member addresses from the response.
func (a *Client) fetchStatus(ctx context.Context, addr string) (*kvdv1.StatusResponse, error) {
	resp, err := a.pool.Status(ctx, addr)
	if err != nil {
		return nil, err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, m := range resp.GetMembers() {
		if m.GetAddress() != "" {
			a.mu.members[m.GetNodeId()] = m.GetAddress()
		}
	}
	return resp, nil
}

// forgetRemoved drops the members that no node lists anymore.
func (a *Client) forgetRemoved(byAddr map[string]NodeReport) {
	listed := map[uint64]bool{}
	for _, s := range byAddr {
		for _, m := range s.Status.GetMembers() {
			listed[m.GetNodeId()] = true
		}
	}
	if len(listed) == 0 {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	maps.DeleteFunc(a.mu.members, func(id uint64, _ string) bool { return !listed[id] })
}

// mergeReports returns one entry per node, since a node may be reachable at several addresses. It
// also returns an error if no node responded.
func (a *Client) mergeReports(byAddr map[string]NodeReport) ([]NodeReport, error) {
	a.forgetRemoved(byAddr)
	a.mu.Lock()
	idOf := make(map[string]uint64)
	for id, addr := range a.mu.members {
		idOf[addr] = max(idOf[addr], id) // a rebuilt node keeps its address but has a higher ID
	}
	a.mu.Unlock()
	responded := make(map[uint64]bool)
	var list []NodeReport
	var failures []error
	for _, addr := range a.addresses() {
		s, ok := byAddr[addr]
		sameNode := func(o NodeReport) bool {
			// Nodes that have not joined all have ID 0 and differ only in their advertised address.
			return o.NodeID == s.NodeID && (s.NodeID != 0 || o.Status.GetAddress() == s.Status.GetAddress())
		}
		if ok && s.Err == nil && !slices.ContainsFunc(list, sameNode) {
			responded[s.NodeID] = true
			list = append(list, s)
		}
	}
	for _, addr := range a.addresses() {
		s, ok := byAddr[addr]
		if !ok || s.Err == nil {
			continue
		}
		s.NodeID = idOf[addr]
		if s.NodeID == 0 || !responded[s.NodeID] {
			list = append(list, s)
			failures = append(failures, s.Err)
		}
	}
	slices.SortStableFunc(list, func(x, y NodeReport) int { return cmp.Compare(x.NodeID-1, y.NodeID-1) })
	if len(responded) == 0 {
		return list, conn.Join(failures)
	}
	return list, nil
}
