package server

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// Status implements kvdv1.ClusterServer. Who is not the operator is told which node
// this is, and where the others are.
func (n *Node) Status(ctx context.Context, _ *kvdv1.StatusRequest) (*kvdv1.StatusResponse, error) {
	id := n.identity.Load()
	r := &kvdv1.StatusResponse{NodeId: n.id(), Version: n.cfg.Version, Address: n.advertise}
	if id != nil {
		r.ClusterId = id.Manifest.GetClusterId()
	}
	if n.life.Ready() {
		r.Members, _ = n.members()
	}
	if !callerOf(ctx).operator() {
		return r, nil
	}
	r.BootId, r.StartedUnixMs, r.ServerCpuSeconds = n.bootID, n.started.UnixMilli(), cpuSeconds()
	if id != nil {
		r.Incarnation = id.Incarnation()
	}
	if !n.life.Ready() {
		return r, nil
	}
	r.Transports, r.ReadOnlyReason = n.export.names(), n.disk.ReadOnlyReason()
	r.ReadOnly = r.GetReadOnlyReason() != ""
	r.ShardCount = id.Manifest.GetShards()
	r.Replication = uint32(n.replication(id.Manifest, n.registry.Eligible()))
	r.TargetReplication = max(id.Manifest.GetReplication(), id.Manifest.GetTargetReplication())
	a := n.arena.Stats()
	r.Arena = &kvdv1.ArenaStatus{
		LimitBytes: n.cfg.ArenaBytes, RegisteredBytes: a.RegisteredBytes, UsedBytes: a.UsedBytes, ObjectBytes: a.ObjectBytes,
		IndexBytes: a.IndexBytes, Objects: a.Objects, Evictions: a.Evictions,
	}
	r.Shards = append(r.Shards, n.shardStatus(0, n.meta, n.host.Group(0)))
	for number := uint32(1); number <= id.Manifest.GetShards(); number++ {
		if sh := n.shard(number); sh != nil {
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
	ctx, cancel := context.WithTimeout(ctx, metaWait)
	defer cancel()
	g := n.host.Group(0)
	if isForwarded(ctx) && !g.Status().Leading {
		return rpcerr.NotLeader(0, g)
	}
	forward := metadata.AppendToOutgoingContext(ctx, forwardedKey, "1")
	for {
		st := g.Status()
		var err error
		switch {
		case st.Leading:
			err = local(ctx)
		case st.Leader != 0:
			conn, cerr := n.peers.MemberConn(st.Leader)
			if cerr != nil {
				return cerr
			}
			err = remote(forward, conn)
		default:
			err = rpcerr.NotLeader(0, g)
		}
		if status.Code(err) != codes.Unavailable {
			return err
		}
		pause(ctx, 50*time.Millisecond)
		if ctx.Err() != nil {
			return err
		}
	}
}

// CreateNamespace implements kvdv1.ClusterServer. A node that does not lead group 0
// passes it on.
func (n *Node) CreateNamespace(ctx context.Context, req *kvdv1.CreateNamespaceRequest) (*kvdv1.CreateNamespaceResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	switch {
	case !meta.NamespaceName.MatchString(req.GetName()):
		return nil, rpcerr.Invalid("namespace name %q: want 1 to 63 of a-z, 0-9, dot, dash, underscore, with a letter or digit at both ends", req.GetName())
	case req.GetPlaintextReads() && !req.GetRequireTls():
		return nil, rpcerr.Invalid("namespace %s: READs in plain text are an exception from requiring TLS, which it does not", req.GetName())
	case req.GetRequireTls() && n.auth.tls == nil:
		return nil, rpcerr.Invalid("namespace %s is to require TLS, and node %d has none: give every node tls-cert and tls-key first", req.GetName(), n.id())
	}
	var resp *kvdv1.CreateNamespaceResponse
	lost := false // the answer of a leader that may have made it
	err := n.metaLeader(ctx, func(ctx context.Context) (err error) {
		resp, err = n.createHere(ctx, req)
		return err
	}, func(ctx context.Context, c kvdv1.ClusterClient) (err error) {
		resp, err = c.CreateNamespace(ctx, req)
		lost = lost || status.Code(err) == codes.Unavailable && rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_UNSPECIFIED
		return err
	})
	switch {
	case lost && rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_ALREADY_EXISTS:
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN, "namespace %s exists, and may have been made by this very call: list the namespaces", req.GetName())
	case err != nil:
		return nil, err
	}
	// So that the caller can use it here at once. Where this node is behind it exists all the same.
	_ = n.awaitNamespace(ctx, resp.GetNamespace().GetName())
	return resp, nil
}

func (n *Node) createHere(ctx context.Context, req *kvdv1.CreateNamespaceRequest) (*kvdv1.CreateNamespaceResponse, error) {
	if n.namespaces.ByName(req.GetName()) == nil && n.namespaces.Count() >= meta.MaxNamespaces {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED, "there are %d namespaces, the limit: each has memory of its own on every node", meta.MaxNamespaces)
	}
	info := &kvdv1.NamespaceInfo{
		Name: req.GetName(), Immutable: req.GetImmutable(), OneSided: !req.GetTwoSidedOnly(),
		DefaultTtlMs: req.GetDefaultTtlMs(), QuotaBytes: req.GetQuotaBytes(),
		RequireTls: req.GetRequireTls(), PlaintextReads: req.GetPlaintextReads(),
	}
	r, err := n.makeNamespace(ctx, info)
	if err != nil {
		return nil, err
	}
	if r.Existed {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_ALREADY_EXISTS, "namespace %s exists already (id %d, immutable %t)", r.Info.GetName(), r.Info.GetId(), r.Info.GetImmutable())
	}
	return &kvdv1.CreateNamespaceResponse{Namespace: r.Info}, nil
}

// makeNamespace proposes a namespace. This node leads group 0.
func (n *Node) makeNamespace(ctx context.Context, ns *kvdv1.NamespaceInfo) (meta.NamespaceResult, error) {
	return decide[meta.NamespaceResult](ctx, n, &kvdv1.Command{Op: &kvdv1.Command_Namespace{Namespace: &kvdv1.NamespaceOp{Create: ns}}},
		"namespace "+ns.GetName()+" may or may not have been made: list the namespaces")
}

// ListNamespaces implements kvdv1.ClusterServer; the answer is the leader's, as far as it
// concerns the caller.
func (n *Node) ListNamespaces(ctx context.Context, req *kvdv1.ListNamespacesRequest) (*kvdv1.ListNamespacesResponse, error) {
	resp, err := n.allNamespaces(ctx, req)
	if c := callerOf(ctx); err == nil && !c.operator() {
		resp.Namespaces = slices.DeleteFunc(resp.Namespaces, func(ns *kvdv1.NamespaceInfo) bool {
			return !c.may(meta.RightRead|meta.RightWrite|meta.RightAdmin, ns.GetName())
		})
	}
	return resp, err
}

func (n *Node) allNamespaces(ctx context.Context, req *kvdv1.ListNamespacesRequest) (*kvdv1.ListNamespacesResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	var resp *kvdv1.ListNamespacesResponse
	err := n.metaLeader(ctx, func(ctx context.Context) error {
		if err := n.metaBarrier(ctx); err != nil {
			return err
		}
		resp = &kvdv1.ListNamespacesResponse{Namespaces: n.namespaces.List()}
		return nil
	}, func(ctx context.Context, c kvdv1.ClusterClient) (err error) {
		resp, err = c.ListNamespaces(ctx, req)
		return err
	})
	return resp, err
}

// findNamespace looks the name up here and, where it is unknown, at the leader of
// group 0: this node may be behind.
func (n *Node) findNamespace(ctx context.Context, name string) (*kvdv1.NamespaceInfo, error) {
	if ns := n.namespaces.ByName(name); ns != nil {
		return ns, nil
	}
	all, err := n.allNamespaces(ctx, &kvdv1.ListNamespacesRequest{})
	if err != nil {
		return nil, err
	}
	for _, ns := range all.GetNamespaces() {
		if ns.GetName() == name {
			if err := n.awaitNamespace(ctx, name); err != nil {
				return nil, err
			}
			return n.namespaces.ByName(name), nil
		}
	}
	return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE, "there is no namespace %q: kvctl namespace create makes one, kvctl namespace ls lists them", name)
}

// awaitNamespace returns once this node has applied the namespace's creation.
func (n *Node) awaitNamespace(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, metaWait)
	defer cancel()
	for {
		// The index first: what is applied after it is waited for, whatever comes between.
		next := n.meta.AppliedIndex() + 1
		if n.namespaces.ByName(name) != nil {
			return nil
		}
		if err := n.meta.WaitApplied(ctx, next); err != nil {
			return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond, "namespace %s exists, but has not reached node %d yet", name, n.id())
		}
	}
}

// namespaceByID is for calls that carry an id which some node gave out.
func (n *Node) namespaceByID(ctx context.Context, id uint32) (*kvdv1.NamespaceInfo, error) {
	if ns := n.namespaces.ByID(id); ns != nil {
		return ns, nil
	}
	all, err := n.allNamespaces(ctx, &kvdv1.ListNamespacesRequest{})
	if err != nil {
		return nil, err
	}
	for _, ns := range all.GetNamespaces() {
		if ns.GetId() == id {
			return ns, nil
		}
	}
	return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE, "there is no namespace with id %d", id)
}

// TransferLeader implements kvdv1.ClusterServer.
func (n *Node) TransferLeader(ctx context.Context, req *kvdv1.TransferLeaderRequest) (*kvdv1.TransferLeaderResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	g := n.host.Group(raft.GroupID(req.GetShard()))
	if g == nil {
		return nil, rpcerr.NoReplica(req.GetShard())
	}
	st := g.Status()
	if err := n.checkTransfer(st, req.GetToNode()); err != nil {
		return nil, err
	}
	if err := n.checkMayLead(ctx, st, req.GetToNode()); err != nil {
		return nil, err
	}
	if err := g.TransferLeader(ctx, raft.NodeID(req.GetToNode())); err != nil {
		return nil, rpcerr.FromRaft(err, req.GetShard(), g)
	}
	return &kvdv1.TransferLeaderResponse{}, nil
}
