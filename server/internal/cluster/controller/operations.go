package controller

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Members lists the nodes with their liveness and load, as seen by the leader of the meta group,
// which polls them.
func (c *Controller) Members(ctx context.Context, req *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error) {
	return meta.Serve(ctx, c.cfg.Meta, kvdv1.Cluster_Members_FullMethodName, req, c.members)
}

func (c *Controller) members(ctx context.Context, _ *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error) {
	if err := c.cfg.Meta.Barrier(ctx); err != nil {
		return nil, err
	}
	st := c.metaStatus()
	members := c.cfg.Members
	var hellos map[uint64]*kvdv1.HelloResponse
	var wg sync.WaitGroup
	wg.Go(func() { hellos = members.HelloAll(ctx) })
	v := c.view(c.poll(ctx))
	wg.Wait()

	resp := &kvdv1.MembersResponse{LeaderNode: uint64(st.Leader)}
	for _, node := range c.cfg.Registry.Nodes() {
		id := node.GetNodeId()
		m := &kvdv1.MemberStatus{
			Node:   proto.CloneOf(node),
			Voter:  isVoter(st.Conf, id),
			Live:   members.Connected(id),
			Bytes:  v.bytesOn(id),
			Copies: v.copiesOn(id),
		}
		if addr, ok := members.AddressOf(id); ok {
			m.Node.Address = addr
		}
		if id == members.NodeID() {
			m.Live = true
			m.LastSeenAgoMs = proto.Uint64(0)
		} else if d, ok := members.SinceLastSeen(id); ok {
			m.LastSeenAgoMs = proto.Uint64(uint64(d.Milliseconds()))
		}
		if h := hellos[id]; h != nil {
			m.Protocol = proto.Uint32(h.GetSelf().GetProtocol())
			m.Node.Version = cmp.Or(h.GetRecord().GetVersion(), node.GetVersion())
		}
		for _, s := range v.shards {
			if s.involves(id) {
				m.Replicas++
			}
			if s.leader == id {
				m.Leaders++
			}
		}
		resp.Members = append(resp.Members, m)
	}
	return resp, nil
}

// Drain starts moving a node's replicas to other nodes. Depending on the request, it can instead
// move only leadership, or cancel an earlier drain.
func (c *Controller) Drain(ctx context.Context, req *kvdv1.DrainRequest) (*kvdv1.DrainResponse, error) {
	change := &kvdv1.NodeStateChange{NodeId: req.GetNodeId(), To: meta.Active}
	if !req.GetUndo() {
		change.To = meta.Draining
		change.LeadersOnly = req.GetLeadersOnly()
	}
	return meta.Serve(ctx, c.cfg.Meta, kvdv1.Cluster_Drain_FullMethodName, req,
		func(ctx context.Context, _ *kvdv1.DrainRequest) (*kvdv1.DrainResponse, error) {
			return &kvdv1.DrainResponse{}, c.changeState(ctx, change)
		})
}

// Decommission starts the permanent removal of a node.
func (c *Controller) Decommission(
	ctx context.Context, req *kvdv1.DecommissionRequest,
) (*kvdv1.DecommissionResponse, error) {
	change := &kvdv1.NodeStateChange{NodeId: req.GetNodeId(), To: meta.Decommissioning}
	return meta.Serve(ctx, c.cfg.Meta, kvdv1.Cluster_Decommission_FullMethodName, req,
		func(ctx context.Context, _ *kvdv1.DecommissionRequest) (*kvdv1.DecommissionResponse, error) {
			return &kvdv1.DecommissionResponse{}, c.changeState(ctx, change)
		})
}

func (c *Controller) changeState(ctx context.Context, change *kvdv1.NodeStateChange) error {
	// validateStateChange must see the effect of every earlier request to drain or decommission a
	// node, or concurrent requests could together leave too few active nodes. The stateChange
	// semaphore waits for requests in flight on this leader, and Meta.Barrier waits until those that
	// previous leaders committed have been applied.
	select {
	case c.stateChange <- struct{}{}:
		defer func() { <-c.stateChange }()
	case <-ctx.Done():
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"timed out waiting for another drain or decommission request; retry")
	}
	if err := c.cfg.Meta.Barrier(ctx); err != nil {
		return err
	}
	if err := validateStateChange(c.cfg.Registry.Nodes(), maxReplicas(c.shards()), change); err != nil {
		return err
	}
	r, err := c.cfg.Meta.ProposeNode(ctx, &kvdv1.NodeOp{Change: &kvdv1.NodeOp_StateChange{StateChange: change}})
	if err == nil && r.Rejected != "" {
		return rpcerr.Invalid("%s", r.Rejected)
	}
	return err
}

// validateStateChange checks that a change is a valid transition and leaves enough active nodes for
// the given number of replicas per shard.
func validateStateChange(nodes []*kvdv1.NodeRecord, replicas int, change *kvdv1.NodeStateChange) error {
	id := change.GetNodeId()
	to := change.GetTo()
	node := meta.FindNode(nodes, id)
	if reason := meta.CheckTransition(node, change); reason != "" && node.GetState() != to {
		return rpcerr.Invalid("%s", reason)
	}
	remaining := 0
	for _, r := range meta.Servers(nodes) {
		if r != node && r.GetState() == meta.Active {
			remaining++
		}
	}
	switch {
	case to == meta.Active && node.GetState() == meta.Joining:
		return rpcerr.Invalid("node %d is joining, not draining; wait for it to catch up or decommission it", id)
	case to == meta.Active, meta.IsCache(node):
		return nil
	case remaining == 0:
		return rpcerr.Invalid("node %d is the last active node; add another node first", id)
	case remaining >= replicas || change.GetLeadersOnly():
		return nil
	}
	remedy := "add another node first"
	if to == meta.Draining {
		remedy += ", or use --leaders-only to prepare for a restart"
	}
	return rpcerr.Invalid("%s node %d would leave %d nodes for the %d replicas of each shard; %s",
		meta.StateName(to), id, remaining, replicas, remedy)
}

// Rebalance returns the next planned moves. If balancing is disabled and the request is not a dry
// run, it also enables balancing until the cluster is balanced or the meta leader changes.
func (c *Controller) Rebalance(ctx context.Context, req *kvdv1.RebalanceRequest) (*kvdv1.RebalanceResponse, error) {
	return meta.Serve(ctx, c.cfg.Meta, kvdv1.Cluster_Rebalance_FullMethodName, req, c.rebalance)
}

func (c *Controller) rebalance(ctx context.Context, req *kvdv1.RebalanceRequest) (*kvdv1.RebalanceResponse, error) {
	if err := c.cfg.Meta.Barrier(ctx); err != nil {
		return nil, err
	}
	v := c.view(c.poll(ctx))
	plan := v.plan(true)
	resp := &kvdv1.RebalanceResponse{Problems: plan.Problems, Moving: uint32(len(v.movingShards()))}
	for _, t := range plan.Transfers {
		resp.Moves = append(resp.Moves,
			&kvdv1.PlannedMove{Shard: t.Shard, Add: t.To, Remove: t.From, Leader: true, Reason: t.Reason})
	}
	for _, m := range plan.Moves {
		resp.Moves = append(resp.Moves,
			&kvdv1.PlannedMove{Shard: m.Shard, Add: m.Add, Remove: m.Remove, Reason: m.Reason})
	}
	if !req.GetDryRun() {
		c.rebalances.Add(1)
	}
	return resp, nil
}

// TransferLeader transfers the leadership of a group from this node to another voter.
func (c *Controller) TransferLeader(
	ctx context.Context, req *kvdv1.TransferLeaderRequest,
) (*kvdv1.TransferLeaderResponse, error) {
	g := c.cfg.Host.Group(raft.GroupID(req.GetShard()))
	to := req.GetToNode()
	if g == nil {
		return nil, rpcerr.NoReplica(req.GetShard())
	}
	if st := g.Status(); st.Leading && to != c.cfg.Members.NodeID() {
		target := c.cfg.Registry.Find(to)
		if err := validateTransfer(st, to, target.GetState()); err != nil {
			return nil, err
		}
		stats := c.fetchStats(ctx, target)
		if stats.GetReadOnly() && c.cfg.Disk.ReadOnlyReason() == "" {
			return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED,
				"shard %d: node %d is out of disk space or shutting down; choose another node as the new leader", st.ID, to)
		}
		if isApplying(stats) {
			return nil, errCatchingUp(st, to)
		}
	}
	if err := g.TransferLeader(ctx, raft.NodeID(to)); err != nil {
		return nil, rpcerr.FromRaft(err, req.GetShard(), g)
	}
	return &kvdv1.TransferLeaderResponse{}, nil
}

// transferRetryDelay is the pause after a transfer to a node that is not ready for it.
const transferRetryDelay = 200 * time.Millisecond

func errCatchingUp(st raft.Status, to uint64) error {
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, transferRetryDelay,
		"shard %d: node %d is still catching up; wait or choose another of the voters %v", st.ID, to, st.Conf.GetVoters())
}

// validateTransfer rejects a leadership transfer that cannot succeed or that the scheduler would
// revert. st is the leader's status, and state is the target's state in the registry.
func validateTransfer(st raft.Status, to uint64, state kvdv1.NodeState) error {
	switch f, voters := progress(st, to), st.Conf.GetVoters(); {
	case slices.Contains(st.Conf.GetLearners(), to):
		return rpcerr.Invalid("shard %d: node %d is a learner and cannot lead; wait until it is a voter", st.ID, to)
	case !slices.Contains(voters, to):
		return rpcerr.Invalid("shard %d: node %d is not one of the voters %v", st.ID, to, voters)
	case !f.Active:
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, transferRetryDelay,
			"shard %d: node %d is not responding; check that it is running or choose another of the voters %v",
			st.ID, to, voters)
	case f.Snapshot || st.Behind(f.Match):
		return errCatchingUp(st, to)
	case state != meta.Active:
		return rpcerr.Invalid(
			"shard %d: node %d is %s and cannot keep leadership; choose another node or run kvctl drain %d --undo",
			st.ID, to, meta.StateName(state), to)
	}
	return nil
}

// progress returns a follower's replication progress, or the zero value if the leader does not
// track that follower.
func progress(st raft.Status, id uint64) raft.FollowerProgress {
	for _, f := range st.Followers {
		if uint64(f.Node) == id {
			return f
		}
	}
	return raft.FollowerProgress{}
}
