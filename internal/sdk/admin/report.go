package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// minMembersTimeout is the minimum timeout for the Members RPC, which may itself wait for a hung
// node.
const minMembersTimeout = 2 * time.Second

// ClusterReport combines the state reported by all nodes at about the same time.
type ClusterReport struct {
	At        time.Time // local time at which the report was completed
	ClusterID string    // empty if no node responded
	// Nodes covers all endpoints and members, sorted by node ID with unknown IDs last.
	Nodes []NodeReport
	// Members is the meta group leader's member list, including removed nodes. It is nil if
	// MembersErr is set.
	Members    []*kvdv1.MemberStatus
	MembersErr error
	// Placement describes the replica placement goals that the current nodes cannot meet. It is
	// empty if the meta group leader did not respond.
	Placement []string
}

// NodeReport is the state reported by one node.
type NodeReport struct {
	NodeID  uint64 // zero if unknown
	Address string
	Status  *kvdv1.StatusResponse
	Err     error // error fetching Status; if set, the fields below are unset
	// Replicas is sorted by shard.
	Replicas    []*kvdv1.ShardReplica
	ReplicasErr error
	// Starting reports whether ReplicasErr means that the node is still starting.
	Starting bool
	// Gossip is nil if the request failed or gossip is disabled. NoGossip is set if gossip is
	// disabled.
	Gossip   *kvdv1.LivenessResponse
	NoGossip bool
	// Backlogs covers the writable namespaces whose upload queues this node leads.
	Backlogs []*kvdv1.Backlog
	// FencedClients names some of the node's clients that get [kvd.ErrFenced].
	FencedClients []string
	// Evicts reports whether the node knows of a namespace that evicts.
	Evicts bool
}

// Report collects each node's status, replicas and gossip view, along with the member list. Nodes
// are queried concurrently, so any number of hung nodes cost one ConnectTimeout.
//
// Unreachable nodes are recorded in the report and are not an error, even if no node responds.
// Report fails if the caller is not a cluster admin ([kvd.ErrDenied]), the nodes belong to
// different clusters ([kvd.ErrWrongCluster]), no endpoint is a kvd node
// ([kvd.ErrIncompatible]) or ctx is canceled.
func (a *Client) Report(ctx context.Context) (ClusterReport, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	byAddr := a.collectReports(ctx, a.fillReport)
	if errors.Is(ctx.Err(), context.Canceled) {
		return ClusterReport{}, context.Canceled
	}
	if err := a.checkEndpoints(byAddr); err != nil {
		return ClusterReport{}, err
	}
	nodes, allFailed := a.mergeReports(byAddr)
	s := ClusterReport{Nodes: nodes}
	if allFailed != nil {
		var failures []error
		for _, n := range nodes {
			failures = append(failures, n.Err)
		}
		if err := retriesExhausted(ctx, failures); !errors.Is(err, kvd.ErrUnavailable) {
			return ClusterReport{}, fmt.Errorf("collect cluster report: %w", err)
		}
	}
	if err := s.check(); err != nil {
		return ClusterReport{}, err
	}
	a.fetchMembers(ctx, &s)
	a.refreshReplicas(ctx, &s)
	s.At = time.Now()
	return s, nil
}

// BacklogReport is the part of [Client.Report] that any token may see. It has only each node's status, and
// the backlogs of the namespaces that the caller may use.
func (a *Client) BacklogReport(ctx context.Context) ClusterReport {
	byAddr := a.collectReports(ctx, func(ctx context.Context, n *NodeReport) {
		if r, err := a.pool.Get(n.Address); err == nil {
			fillNamespaces(ctx, r, n)
		}
	})
	nodes, _ := a.mergeReports(byAddr) // each node has its own error
	return ClusterReport{At: time.Now(), Nodes: nodes}
}

// Activity concurrently fetches the recent load on each of the given nodes, in the namespaces that the
// caller may use. Both results are parallel to nodes, and each node has either a response or an
// error. A node that already has an error is not asked again, and the others have ConnectTimeout to
// respond.
func (a *Client) Activity(ctx context.Context, nodes []NodeReport) ([]*kvdv1.ActivityResponse, []error) {
	ctx, cancel := context.WithTimeout(ctx, a.cfg.ConnectTimeout)
	defer cancel()
	responses := make([]*kvdv1.ActivityResponse, len(nodes))
	errs := make([]error, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() { responses[i], errs[i] = a.fetchActivity(ctx, n) })
	}
	wg.Wait()
	return responses, errs
}

func (a *Client) fetchActivity(ctx context.Context, n NodeReport) (*kvdv1.ActivityResponse, error) {
	if n.Err != nil {
		return nil, n.Err
	}
	r, err := a.pool.Get(n.Address)
	if err != nil {
		return nil, err
	}
	resp, err := r.Monitor.Activity(ctx, &kvdv1.ActivityRequest{})
	return resp, conn.FromRPC(r.Addr, err)
}

// check verifies that the nodes belong to one cluster and authorized the caller. It also sets
// ClusterID and Starting.
func (s *ClusterReport) check() error {
	var denied error
	allowed := false
	for i, n := range s.Nodes {
		if n.Err != nil {
			continue
		}
		id := n.Status.GetClusterId()
		switch {
		case id != "" && s.ClusterID == "":
			s.ClusterID = id
		case id != "" && id != s.ClusterID:
			return fmt.Errorf("node at %s: %w: belongs to cluster %s, but other nodes belong to cluster %s; "+
				"specify endpoints of only one cluster",
				n.Address, kvd.ErrWrongCluster, id, s.ClusterID)
		}
		if errors.Is(n.ReplicasErr, kvd.ErrDenied) {
			denied = n.ReplicasErr
		} else {
			allowed = true
		}
		s.Nodes[i].Starting = conn.ReasonOf(n.ReplicasErr) == kvdv1.ErrorDetail_REASON_NOT_READY
	}
	if denied != nil && !allowed {
		return fmt.Errorf("collect cluster report: %w", denied)
	}
	return nil
}

// collectReports queries all known addresses concurrently, adding members as they are discovered. It
// calls fill for each node that returns its status.
func (a *Client) collectReports(ctx context.Context, fill func(context.Context, *NodeReport)) map[string]NodeReport {
	type update struct {
		n    NodeReport
		done bool
	}
	updates := make(chan update)
	byAddr := make(map[string]NodeReport)
	pending := 0
	queryNew := func() {
		for _, addr := range a.addresses() {
			if _, calls := byAddr[addr]; calls {
				continue
			}
			byAddr[addr] = NodeReport{}
			pending++
			go func() {
				n := NodeReport{Address: addr}
				ctx, cancel := context.WithTimeout(ctx, a.cfg.ConnectTimeout)
				defer cancel()
				if n.Status, n.Err = a.fetchStatus(ctx, addr); n.Err == nil {
					n.NodeID = n.Status.GetNodeId()
					updates <- update{n: n} // lets the loop below query newly discovered members
					fill(ctx, &n)
				}
				updates <- update{n, true}
			}()
		}
	}
	for queryNew(); pending > 0; queryNew() {
		if got := <-updates; got.done {
			byAddr[got.n.Address] = got.n
			pending--
		}
	}
	return byAddr
}

// fillReport fetches a responsive node's replicas and gossip view.
func (a *Client) fillReport(ctx context.Context, n *NodeReport) {
	r, err := a.pool.Get(n.Address)
	if err != nil {
		n.ReplicasErr = err
		return
	}
	var wg sync.WaitGroup
	wg.Go(func() { n.Replicas, n.ReplicasErr = fetchReplicas(ctx, r) })
	wg.Go(func() { fillNamespaces(ctx, r, n) })
	wg.Go(func() {
		if l := fetchLiveness(ctx, r); l.GetEnabled() {
			n.Gossip = l
		} else {
			n.NoGossip = l != nil
		}
	})
	wg.Wait()
}

func fetchReplicas(ctx context.Context, r *conn.Remote) ([]*kvdv1.ShardReplica, error) {
	resp, err := r.Operator.Shards(ctx, &kvdv1.ShardsRequest{})
	return resp.GetReplicas(), conn.FromRPC(r.Addr, err)
}

// fillNamespaces adds what a node knows of the namespaces. It adds nothing on error, because
// the request for the node's replicas reports that.
func fillNamespaces(ctx context.Context, r *conn.Remote, n *NodeReport) {
	resp, _ := r.Cluster.Usage(ctx, &kvdv1.UsageRequest{})
	for _, u := range resp.GetNamespaces() {
		if u.GetBacklog() != nil {
			n.Backlogs = append(n.Backlogs, u.GetBacklog())
		}
		n.FencedClients = append(n.FencedClients, u.GetFencedClients()...)
		n.Evicts = n.Evicts || u.GetEvict()
	}
}

// fetchLiveness returns a node's gossip view, or nil on error, since gossip is only advisory.
func fetchLiveness(ctx context.Context, r *conn.Remote) *kvdv1.LivenessResponse {
	resp, err := r.Gossip.Liveness(ctx, &kvdv1.LivenessRequest{})
	if err != nil {
		return nil
	}
	return resp
}

// refreshReplicas fetches the replica state again if any node failed to respond, because the state
// may have changed during the wait for that node. It keeps the earlier state on error.
func (a *Client) refreshReplicas(ctx context.Context, s *ClusterReport) {
	if !slices.ContainsFunc(s.Nodes, func(n NodeReport) bool { return n.Err != nil }) {
		return
	}
	var wg sync.WaitGroup
	for i := range s.Nodes {
		n := &s.Nodes[i]
		if n.Err != nil || n.ReplicasErr != nil {
			continue
		}
		wg.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, a.cfg.ConnectTimeout)
			defer cancel()
			if r, err := a.pool.Get(n.Address); err == nil {
				if again, err := fetchReplicas(ctx, r); err == nil {
					n.Replicas = again
				}
			}
		})
	}
	wg.Wait()
}

// fetchMembers adds the member list and placement problems to the report.
func (a *Client) fetchMembers(ctx context.Context, s *ClusterReport) {
	var responded []NodeReport
	for _, n := range s.Nodes {
		if n.Err == nil {
			responded = append(responded, n)
		}
	}
	leads := func(n NodeReport) int {
		if len(n.Replicas) > 0 && n.Replicas[0].GetShard() == 0 && n.Replicas[0].GetLeading() {
			return 0
		}
		return 1
	}
	slices.SortStableFunc(responded, func(x, y NodeReport) int { return cmp.Compare(leads(x), leads(y)) })
	if len(responded) == 0 {
		s.MembersErr = fmt.Errorf("list members: %w: no node responded", kvd.ErrUnavailable)
		return
	}
	// Query the meta group leader and one more node, in case leadership has just changed.
	responded = responded[:min(2, len(responded))]
	ctx, cancel := context.WithTimeout(ctx, max(a.cfg.ConnectTimeout, minMembersTimeout))
	defer cancel()
	type response struct {
		members []*kvdv1.MemberStatus
		plan    *kvdv1.RebalanceResponse
		err     error
	}
	responses := make([]response, len(responded))
	var wg sync.WaitGroup
	for i, n := range responded {
		wg.Go(func() {
			r, err := a.pool.Get(n.Address)
			if err != nil {
				responses[i].err = err
				return
			}
			resp, err := r.Cluster.Members(ctx, &kvdv1.MembersRequest{})
			responses[i].members, responses[i].err = resp.GetMembers(), conn.FromRPC(r.Addr, err)
		})
	}
	wg.Go(func() {
		if r, err := a.pool.Get(responded[0].Address); err == nil {
			// Ignore the error. If the leader is unavailable, MembersErr already reports that.
			responses[0].plan, _ = r.Cluster.Rebalance(ctx, &kvdv1.RebalanceRequest{DryRun: true})
		}
	})
	wg.Wait()
	s.Placement = responses[0].plan.GetProblems()
	for _, x := range responses {
		s.Members, s.MembersErr = x.members, x.err
		if x.err == nil {
			return
		}
	}
	s.MembersErr = fmt.Errorf("list members: %w", responses[0].err)
}

// Liveness concurrently fetches the gossip view of each node in the given map from node ID to
// address. Nodes that do not respond within ConnectTimeout are omitted.
func (a *Client) Liveness(ctx context.Context, at map[uint64]string) map[uint64]*kvdv1.LivenessResponse {
	ctx, cancel := context.WithTimeout(ctx, a.cfg.ConnectTimeout)
	defer cancel()
	var mu sync.Mutex
	views := make(map[uint64]*kvdv1.LivenessResponse)
	var wg sync.WaitGroup
	for id, addr := range at {
		wg.Go(func() {
			r, err := a.pool.Get(addr)
			if err != nil {
				return
			}
			if l := fetchLiveness(ctx, r); l != nil {
				mu.Lock()
				views[id] = l
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	return views
}
