package grpcapi

import (
	"context"
	"slices"
	"syscall"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/access/locate"
	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// clusterService implements kvdv1.ClusterServer.
type clusterService struct {
	kvdv1.UnimplementedClusterServer
	*Server
}

// GetGatewayTimeline serves callers without a token, so it relies on the Refresher to limit the load
// on the meta group's leader. A refresh brings the namespaces up to date along with the tokens.
func (s clusterService) GetGatewayTimeline(
	ctx context.Context, _ *kvdv1.GetGatewayTimelineRequest,
) (*kvdv1.GetGatewayTimelineResponse, error) {
	// Without a quorum, this node may lack some drops. They then fence the gateway needlessly, which is safe.
	_ = s.cfg.Auth.Refresher.Refresh(ctx)
	return &kvdv1.GetGatewayTimelineResponse{Timeline: s.backend().State.GatewayTimeline()}, nil
}

// Status returns the node's identity, the cluster's members, and the node's CPU time, which its metrics
// show to anyone. The other fields of the response are set only if the caller is an operator.
func (s clusterService) Status(ctx context.Context, _ *kvdv1.StatusRequest) (*kvdv1.StatusResponse, error) {
	ready := s.cfg.Life.Ready()
	self := s.cfg.Members.Self()
	resp := &kvdv1.StatusResponse{
		ClusterId: self.GetClusterId(),
		NodeId:    self.GetNodeId(),
		Role:      self.GetRole(),
		Version:   s.cfg.Version,
		Protocol:  compat.Protocol.Max,
		Address:   s.cfg.Members.Address(),
		CpuTimeNs: cpuTime().Nanoseconds(),
	}
	if ready {
		resp.Members, _ = s.cfg.Members.Members()
	}
	if !auth.FromContext(ctx).IsOperator() {
		return resp, nil
	}
	resp.BootId = self.GetBootId()
	resp.Incarnation = self.GetIncarnation()
	resp.StartedUnixMs = s.started.UnixMilli()
	resp.RootTokenFingerprint = s.cfg.Auth.Credentials.RootTokenFingerprint()
	if t := s.cfg.Auth.Credentials.TLS; t != nil {
		resp.CertificateExpiresUnixMs = t.Expiry().UnixMilli()
	}
	if err := s.cfg.Life.Damage(); err != nil {
		resp.Damage = err.Error()
	}
	skew, undecided := s.cfg.Members.Clock().Skew()
	resp.ClockSkewMs = skew.Milliseconds()
	resp.ClockUndecided = undecided
	resp.StalledShare = s.cfg.Stalls.Share()
	if s.cfg.Life.Hosting() {
		resp.ShardsInDoubt = s.backend().Replicas.InDoubt()
	}
	if !ready {
		return resp, nil
	}
	spec := s.cfg.Members.Spec()
	a := s.backend().Arena.Stats()
	resp.Transports = s.cfg.Exporter.Transports()
	resp.Rdma = s.backend().Sessions.RDMAStatus()
	resp.SharedSettings = s.cfg.SharedSettings
	resp.ReadOnlyReason = s.cfg.Disk.ReadOnlyReason()
	resp.ReadOnly = resp.ReadOnlyReason != ""
	resp.NoRoomReason = s.cfg.Disk.FullReason()
	resp.CacheDrives = s.backend().Cache.Drives()
	resp.WriteDrives = s.backend().Holder.Drives()
	resp.Limits = s.backend().limits(len(resp.Members))
	nodes, _ := s.cfg.Members.Nodes()
	resp.Pairs = meta.CountPairs(nodes)
	resp.OriginFaults = append(s.backend().Cache.OriginFaults(), s.backend().Access.Denials()...)
	resp.ReadWithoutQuorum = s.backend().Revisions.ReadWithoutQuorum()
	if a := s.cfg.Auth; a.Config.Mode == auth.ModeTokens {
		resp.TokensTrustedUntilUnixMs = a.Trust.Deadline()
		resp.IssuerFault = a.Issuer.Fault()
	}
	resp.State = s.backend().State.Status()
	resp.ShardCount = spec.GetShards()
	resp.Replication = uint32(s.backend().Controller.Replication())
	resp.TargetReplication = max(spec.GetReplication(), spec.GetTargetReplication())
	resp.Arena = &kvdv1.ArenaStatus{
		LimitBytes:      s.cfg.ArenaBytes,
		RegisteredBytes: a.RegisteredBytes,
		UsedBytes:       a.UsedBytes,
		ObjectBytes:     a.ObjectBytes,
		IndexBytes:      a.IndexBytes,
		Objects:         a.Objects,
		Evictions:       a.Evictions,
	}
	resp.Shards = s.describeReplicas(nil)
	return resp, nil
}

// cpuTime returns the user and system time of this process, or zero if it is unknown.
func cpuTime() time.Duration {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		return 0
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// limits returns the use of the fixed limits, in a cluster with the given number of nodes.
func (b *Backend) limits(nodes int) []*kvdv1.FixedLimit {
	limits := slices.Concat(b.Meta.Limits(), b.Sessions.Limits(), b.Catalogs.Limits(b.Meta.Namespaces.List()))
	members := &kvdv1.FixedLimit{Kind: kvdv1.FixedLimit_KIND_NODES, Used: int64(nodes), Limit: gossip.MaxMembers}
	return append(limits, members)
}

// ListNamespaces returns the namespaces in which the caller has any permission.
func (s clusterService) ListNamespaces(
	ctx context.Context, _ *kvdv1.ListNamespacesRequest,
) (*kvdv1.ListNamespacesResponse, error) {
	resp, err := s.backend().Meta.ReadNamespaces(ctx)
	if err != nil {
		return nil, err
	}
	p := auth.FromContext(ctx)
	resp.Namespaces = slices.DeleteFunc(resp.Namespaces, func(ns *kvdv1.NamespaceInfo) bool {
		return !p.Allows(meta.RightRead|meta.RightWrite|meta.RightAdmin, ns)
	})
	return resp, nil
}

// Usage returns usage statistics for the namespaces in which the caller has any permission.
func (s clusterService) Usage(ctx context.Context, _ *kvdv1.UsageRequest) (*kvdv1.UsageResponse, error) {
	p := auth.FromContext(ctx)
	resp := &kvdv1.UsageResponse{}
	for _, ns := range s.backend().Meta.Namespaces.List() {
		if !p.Allows(meta.RightRead|meta.RightWrite|meta.RightAdmin, ns) {
			continue
		}
		u := s.backend().usage(ns)
		s.cfg.Traffic.FillUsage(u)
		if ns.HasQueue() && p.Allows(meta.RightAdmin, ns) {
			u.FencedClients = s.backend().Sessions.FencedClients(ctx, ns)
		}
		resp.Namespaces = append(resp.Namespaces, u)
	}
	return resp, nil
}

// usage returns this node's share of a namespace's usage.
func (b *Backend) usage(ns *kvdv1.NamespaceInfo) *kvdv1.NamespaceUsage {
	u := b.Quotas.Usage(ns)
	u.Evict = ns.GetEvict()
	b.Cache.FillUsage(u)
	if ns.GetOrigin() != "" {
		b.Revisions.FillUsage(ns, u)
		u.Backlog = b.WriteBack.LedBacklog(ns)
	}
	return u
}

// RevokeToken returns once this node has closed the token's sessions. Other nodes close theirs when
// they apply the change.
func (s clusterService) RevokeToken(
	ctx context.Context, req *kvdv1.RevokeTokenRequest,
) (*kvdv1.RevokeTokenResponse, error) {
	if err := s.backend().State.CheckRevocation(); err != nil {
		return nil, err
	}
	err := s.backend().Meta.RevokeToken(ctx, req)
	// A client that retries a revocation treats "unknown token" as success, because its earlier
	// attempt may have revoked the token. Return that error only once the list of tokens saved in
	// the bucket is up to date. Otherwise a new cluster that loads the list could accept a token
	// that the client believes to be revoked.
	if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_UNKNOWN_TOKEN && s.awaitSaved(ctx) != nil {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_SAVED,
			"no token has ID %q, but the cluster's state may still have it, and a successor would then accept it; "+
				"see kvctl token ls and kvctl cluster health", req.GetId())
	}
	if err != nil {
		return nil, err
	}
	if err := s.backend().Sessions.AwaitToken(ctx, req.GetId()); err != nil {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond,
			"the token is revoked, but this node is still closing its sessions")
	}
	return &kvdv1.RevokeTokenResponse{}, s.awaitSaved(ctx)
}

// awaitSaved waits until the cluster's state in the bucket has the current namespaces and tokens.
// It returns at once for a forwarded request, because the forwarding node waits instead.
func (s *Server) awaitSaved(ctx context.Context) error {
	if meta.IsForwarded(ctx) && auth.ClaimsPeer(ctx) {
		return nil
	}
	return s.backend().State.AwaitSaved(ctx, 0)
}

// applyChange calls the handler of a request that changes namespaces or tokens. A cluster that
// saves its metadata in a bucket needs a lease to do so, and applyChange rejects the request if the
// cluster does not hold that lease. If saved is true, the request changes the metadata that is
// saved, and applyChange also waits until the bucket has the change.
func applyChange[Req, Resp any](
	ctx context.Context, s *Server, saved bool, req *Req, handler func(context.Context, *Req) (*Resp, error),
) (*Resp, error) {
	if err := s.backend().State.CheckChange(); err != nil {
		return nil, err
	}
	resp, err := handler(ctx, req)
	if err == nil && saved {
		err = s.awaitSaved(ctx)
	}
	return resp, err
}

// isSavedInState reports whether a namespace is part of the metadata that the cluster saves in a
// bucket. It also returns true for a namespace that this node does not know.
func (s *Server) isSavedInState(namespace uint32) bool {
	ns := s.backend().Meta.Namespaces.ByID(namespace)
	return ns == nil || meta.IsSavedInState(ns)
}

func (s clusterService) CreateNamespace(
	ctx context.Context, req *kvdv1.CreateNamespaceRequest,
) (*kvdv1.CreateNamespaceResponse, error) {
	origins := newOrigins{backend: s.backend()}
	create := func(ctx context.Context, req *kvdv1.CreateNamespaceRequest) (*kvdv1.CreateNamespaceResponse, error) {
		return s.backend().Meta.CreateNamespace(ctx, req, origins, s.backend().Ownership)
	}
	saved := meta.IsSavedInState(&kvdv1.NamespaceInfo{Origin: req.GetOrigin(), Evict: req.GetEvict()})
	return applyChange(ctx, s.Server, saved, req, create)
}

// CreateNamespace implements locate.Creator. It creates a namespace while another request is being
// served, and does not check that the caller is an operator.
func (s *Server) CreateNamespace(ctx context.Context, root locate.Root, url string, writable bool) error {
	if err := s.backend().State.CheckOrigin(&kvdv1.NamespaceInfo{Origin: root.URL}); err != nil {
		return err
	}
	if err := s.backend().Cache.CheckURL(ctx, root.URL, url, writable); err != nil {
		return err
	}
	req := &kvdv1.CreateNamespaceRequest{Origin: root.URL, BucketDefault: root.IsDefault, OriginChecked: true}
	_, err := clusterService{Server: s}.CreateNamespace(ctx, req)
	s.audit(ctx, auth.FromContext(ctx), kvdv1.Cluster_CreateNamespace_FullMethodName, req, err)
	return err
}

// Inherit implements clientsession.Ownership.
func (s *Server) Inherit(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error {
	return s.backend().Ownership.Inherit(ctx, ns, dir)
}

// AcquirePrefix implements clientsession.Ownership.
func (s *Server) AcquirePrefix(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error {
	return s.backend().Ownership.Acquire(ctx, ns, dir)
}

// UpdateNamespace treats a request without settings as a barrier, which waits until all earlier changes of
// namespaces and tokens are saved. A client needs one if it finds that its change is already in effect.
func (s clusterService) UpdateNamespace(
	ctx context.Context, req *kvdv1.UpdateNamespaceRequest,
) (*kvdv1.UpdateNamespaceResponse, error) {
	isBarrier := proto.Equal(req, &kvdv1.UpdateNamespaceRequest{NamespaceId: req.GetNamespaceId()})
	saved := isBarrier || s.isSavedInState(req.GetNamespaceId())
	return applyChange(ctx, s.Server, saved, req, s.backend().Meta.UpdateNamespace)
}

func (s clusterService) DropNamespace(
	ctx context.Context, req *kvdv1.DropNamespaceRequest,
) (*kvdv1.DropNamespaceResponse, error) {
	drop := s.backend().Ownership.DropNamespace
	if req.GetForce() {
		drop = s.backend().Meta.DropNamespace
	}
	return applyChange(ctx, s.Server, s.isSavedInState(req.GetNamespaceId()), req, drop)
}

func (s clusterService) FindWritten(
	ctx context.Context, req *kvdv1.FindWrittenRequest,
) (*kvdv1.FindWrittenResponse, error) {
	b := s.backend()
	ns, err := auth.FromContext(ctx).AuthorizeID(ctx, b.Meta, meta.RightRead|meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	found, err := b.Ownership.FindWritten(ctx, ns, string(req.GetPrefix()))
	if err != nil {
		return nil, err
	}
	return &kvdv1.FindWrittenResponse{Found: found, HasState: s.cfg.StateLease.Get() != nil}, nil
}

func (s clusterService) RemoveGrants(
	ctx context.Context, req *kvdv1.RemoveGrantsRequest,
) (*kvdv1.RemoveGrantsResponse, error) {
	// If the drop is going to be refused, the jobs must keep their access.
	if !req.GetForce() && !meta.IsForwarded(ctx) {
		if err := s.backend().Queues.CheckClean(ctx, req.GetNamespaceId()); err != nil {
			return nil, err
		}
	}
	return applyChange(ctx, s.Server, true, req, s.backend().Meta.RemoveGrants)
}

func (s clusterService) EvictURL(ctx context.Context, req *kvdv1.EvictURLRequest) (*kvdv1.EvictURLResponse, error) {
	return s.backend().Cleanup.EvictURL(ctx, req)
}

func (s clusterService) CreateToken(
	ctx context.Context, req *kvdv1.CreateTokenRequest,
) (*kvdv1.CreateTokenResponse, error) {
	create := func(ctx context.Context, req *kvdv1.CreateTokenRequest) (*kvdv1.CreateTokenResponse, error) {
		return s.backend().Meta.CreateToken(ctx, req, s.backend().Ownership)
	}
	return applyChange(ctx, s.Server, true, req, create)
}

func (s clusterService) ListTokens(
	ctx context.Context, req *kvdv1.ListTokensRequest,
) (*kvdv1.ListTokensResponse, error) {
	return s.backend().Meta.ListTokens(ctx, req)
}

func (s clusterService) GrantAccount(
	ctx context.Context, req *kvdv1.GrantAccountRequest,
) (*kvdv1.GrantAccountResponse, error) {
	grant := func(ctx context.Context, req *kvdv1.GrantAccountRequest) (*kvdv1.GrantAccountResponse, error) {
		return s.backend().Meta.GrantAccount(ctx, req, s.backend().Ownership)
	}
	return applyChange(ctx, s.Server, true, req, grant)
}

func (s clusterService) RotateKeys(
	ctx context.Context, req *kvdv1.RotateKeysRequest,
) (*kvdv1.RotateKeysResponse, error) {
	return s.backend().Sessions.RotateKeys(ctx, req)
}

func (s clusterService) Members(ctx context.Context, req *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error) {
	return s.backend().Controller.Members(ctx, req)
}

func (s clusterService) Drain(ctx context.Context, req *kvdv1.DrainRequest) (*kvdv1.DrainResponse, error) {
	return s.backend().Controller.Drain(ctx, req)
}

func (s clusterService) Decommission(
	ctx context.Context, req *kvdv1.DecommissionRequest,
) (*kvdv1.DecommissionResponse, error) {
	return s.backend().Controller.Decommission(ctx, req)
}

func (s clusterService) Rebalance(ctx context.Context, req *kvdv1.RebalanceRequest) (*kvdv1.RebalanceResponse, error) {
	return s.backend().Controller.Rebalance(ctx, req)
}

func (s clusterService) TransferLeader(
	ctx context.Context, req *kvdv1.TransferLeaderRequest,
) (*kvdv1.TransferLeaderResponse, error) {
	return s.backend().Controller.TransferLeader(ctx, req)
}
