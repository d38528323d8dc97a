package server

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/auth"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// Status implements kvdv1.ClusterServer. Who is not the operator is told which node
// this is, and where the others are.
func (n *Node) Status(ctx context.Context, _ *kvdv1.StatusRequest) (*kvdv1.StatusResponse, error) {
	id := n.identity.Load()
	r := &kvdv1.StatusResponse{NodeId: n.id(), Version: n.cfg.Version, Address: n.members.Address()}
	if id != nil {
		r.ClusterId = id.Manifest.GetClusterId()
	}
	if n.life.Ready() {
		r.Members, _ = n.topology.Members()
	}
	if !auth.FromContext(ctx).IsOperator() {
		return r, nil
	}
	r.BootId, r.StartedUnixMs, r.ServerCpuSeconds = n.bootID, n.started.UnixMilli(), cpuSeconds()
	if id != nil {
		r.Incarnation = id.Incarnation()
	}
	if !n.life.Ready() {
		return r, nil
	}
	r.Transports, r.ReadOnlyReason = n.export.Transports(), n.disk.ReadOnlyReason()
	r.ReadOnly = r.GetReadOnlyReason() != ""
	r.ShardCount = id.Manifest.GetShards()
	r.Replication = uint32(n.controller.Replication())
	r.TargetReplication = max(id.Manifest.GetReplication(), id.Manifest.GetTargetReplication())
	a := n.arena.Stats()
	r.Arena = &kvdv1.ArenaStatus{
		LimitBytes: n.cfg.ArenaBytes, RegisteredBytes: a.RegisteredBytes, UsedBytes: a.UsedBytes, ObjectBytes: a.ObjectBytes,
		IndexBytes: a.IndexBytes, Objects: a.Objects, Evictions: a.Evictions,
	}
	r.Shards = append(r.Shards, n.shardStatus(0, n.meta, n.host.Group(0)))
	for number := uint32(1); number <= id.Manifest.GetShards(); number++ {
		if sh := n.replicas.Get(number); sh != nil {
			st := n.shardStatus(number, sh.StateMachine, sh.Raft)
			for _, sp := range sh.Spaces() {
				st.ResidentKeys += sp.Stats().Objects
			}
			r.Shards = append(r.Shards, st)
		}
	}
	return r, nil
}

func (n *Node) shardStatus(number uint32, m *fsm.StateMachine, g *raft.Group) *kvdv1.ShardStatus {
	st := g.Status()
	s := &kvdv1.ShardStatus{
		Shard: number, LeaderNode: uint64(st.Leader), Term: st.Term, Applied: st.Applied, Commit: st.Commit,
		FirstIndex: st.FirstIndex, LastIndex: st.LastIndex, ConfigId: st.ConfigID, Voters: st.Conf.GetVoters(),
	}
	if m.Record != nil {
		s.ServedTerm = m.Record.Load().ServedTerm
	}
	if meta, err := m.Store.Meta(); err == nil {
		s.Keys = meta.Keys
	}
	return s
}

func cpuSeconds() float64 {
	var ru unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &ru); err != nil {
		return 0
	}
	return float64(ru.Utime.Nano()+ru.Stime.Nano()) / float64(time.Second)
}

// metaWait bounds a call that needs the leader of group 0, or what it decided.
const metaWait = 5 * time.Second

// forwardedKey marks a call that a node passed on. It is not passed on again: two
// nodes that take each other for the leader would do so without end.
const forwardedKey = "kvd-forwarded"

// metaLeader runs local where this node leads group 0, and else remote with a client
// of the node that does, until it finds one; after ctx or metaWait it gives up. The
// functions use the context that they are given.
func (n *Node) metaLeader(ctx context.Context, local func(context.Context) error, remote func(context.Context, kvdv1.ClusterClient) error) error {
	return n.metaLeaderConn(ctx, local, func(ctx context.Context, c grpc.ClientConnInterface) error {
		return remote(ctx, kvdv1.NewClusterClient(c))
	})
}

// metaLeaderConn is metaLeader with a connection to the leader.
func (n *Node) metaLeaderConn(ctx context.Context, local func(context.Context) error, remote func(context.Context, grpc.ClientConnInterface) error) error {
	return n.metaClient.AtLeader(ctx, local, remote)
}

// CreateNamespace implements kvdv1.ClusterServer. A node that does not lead group 0
// passes it on.
func (n *Node) CreateNamespace(ctx context.Context, req *kvdv1.CreateNamespaceRequest) (*kvdv1.CreateNamespaceResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return n.metaClient.CreateNamespace(ctx, req)
}

// ListNamespaces implements kvdv1.ClusterServer; the answer is the leader's, as far as it
// concerns the caller.
func (n *Node) ListNamespaces(ctx context.Context, req *kvdv1.ListNamespacesRequest) (*kvdv1.ListNamespacesResponse, error) {
	resp, err := n.allNamespaces(ctx, req)
	if c := auth.FromContext(ctx); err == nil && !c.IsOperator() {
		resp.Namespaces = slices.DeleteFunc(resp.Namespaces, func(ns *kvdv1.NamespaceInfo) bool {
			return !c.Allows(meta.RightRead|meta.RightWrite|meta.RightAdmin, ns.GetName())
		})
	}
	return resp, err
}

func (n *Node) allNamespaces(ctx context.Context, req *kvdv1.ListNamespacesRequest) (*kvdv1.ListNamespacesResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	all, err := n.metaClient.ListNamespaces(ctx)
	return &kvdv1.ListNamespacesResponse{Namespaces: all}, err
}

// decide has group 0, which this node must lead, apply a command, and returns its result.
// The words say what may or may not have been done where that is not known here.
func decide[R any](ctx context.Context, n *Node, cmd *kvdv1.Command, unknown string) (r R, err error) {
	return meta.Propose[R](ctx, n.metaClient, cmd, unknown)
}

// Members implements the RPC of the same name.
func (n *Node) Members(ctx context.Context, req *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return n.controller.Members(ctx, req)
}

// Drain implements the RPC of the same name.
func (n *Node) Drain(ctx context.Context, req *kvdv1.DrainRequest) (*kvdv1.DrainResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return n.controller.Drain(ctx, req)
}

// Decommission implements the RPC of the same name.
func (n *Node) Decommission(ctx context.Context, req *kvdv1.DecommissionRequest) (*kvdv1.DecommissionResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return n.controller.Decommission(ctx, req)
}

// Rebalance implements the RPC of the same name.
func (n *Node) Rebalance(ctx context.Context, req *kvdv1.RebalanceRequest) (*kvdv1.RebalanceResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return n.controller.Rebalance(ctx, req)
}

// TransferLeader implements the RPC of the same name.
func (n *Node) TransferLeader(ctx context.Context, req *kvdv1.TransferLeaderRequest) (*kvdv1.TransferLeaderResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return n.controller.TransferLeader(ctx, req)
}

// GetReplicaStats implements the RPC of the same name.
func (n *Node) GetReplicaStats(ctx context.Context, req *kvdv1.GetReplicaStatsRequest) (*kvdv1.GetReplicaStatsResponse, error) {
	return n.controller.GetReplicaStats(ctx, req)
}
