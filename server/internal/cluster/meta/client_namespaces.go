package meta

import (
	"cmp"
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Origins does the part of creating a namespace that needs access to its origin, the bucket or
// directory whose objects the namespace caches. Its errors are gRPC status errors.
type Origins interface {
	// Check returns an error unless a new namespace may use its origin.
	Check(context.Context, *kvdv1.NamespaceInfo) error
	// Mark writes a marker object into the origin of a newly created writable namespace. Nodes look
	// for that object to verify that they are configured with the same location.
	Mark(context.Context, *kvdv1.NamespaceInfo) error
}

// CreateNamespace creates a namespace, or names the unnamed one that has the same origin. It waits
// until this node has applied the change.
func (c *Client) CreateNamespace(
	ctx context.Context, req *kvdv1.CreateNamespaceRequest, origins Origins, releaser Releaser,
) (*kvdv1.CreateNamespaceResponse, error) {
	ns := &kvdv1.NamespaceInfo{
		Name:              req.GetName(),
		Immutable:         req.GetImmutable(),
		OneSided:          !req.GetTwoSidedOnly(),
		DefaultTtlMs:      req.GetDefaultTtlMs(),
		Origin:            req.GetOrigin(),
		Evict:             req.GetEvict(),
		MemoryQuotaBytes:  req.GetMemoryQuotaBytes(),
		StorageQuotaBytes: req.GetStorageQuotaBytes(),
		Writable:          req.GetWritable(),
		RollbackAfterMs:   req.GetRollbackAfterMs(),
		DirtyLimitBytes:   req.GetDirtyLimitBytes(),
		RequireTls:        req.GetRequireTls(),
		PlaintextReads:    req.GetPlaintextReads(),
		BucketDefault:     req.GetBucketDefault(),
	}
	if ns.GetOrigin() != "" {
		url, err := objecturl.ParseDir(ns.GetOrigin())
		if err != nil {
			return nil, rpcerr.Invalid("%v", err)
		}
		ns.Origin = url
		ns.Name = cmp.Or(ns.GetName(), url)
	}
	if err := c.validateNamespace(ns); err != nil {
		return nil, err
	}
	if ns.GetOrigin() != "" && c.Namespaces.ByName(ns.GetName()) == nil {
		change := func(b Boundaries) Boundaries { return b.withNamespace(ns) }
		if err := c.prepareBoundaries(ctx, releaser, change); err != nil {
			return nil, err
		}
	}
	// Check that the origin of a new namespace is usable. The check is not part of validateNamespace,
	// which also runs when a backup is restored and must then succeed even if the origin is
	// unreachable.
	exists := c.Namespaces.ByName(ns.GetName()) != nil || c.Namespaces.withSameOrigin(ns) != nil
	if ns.GetOrigin() != "" && !exists && !req.GetOriginChecked() {
		if err := origins.Check(ctx, ns); err != nil {
			return nil, err
		}
	}
	var resp *kvdv1.CreateNamespaceResponse
	// responseLost is set if a forwarded attempt failed without a response, and so may have created
	// the namespace.
	responseLost := false
	err := c.AtLeader(ctx, func(ctx context.Context) (err error) {
		resp, err = c.createNamespace(ctx, ns)
		return err
	}, func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
		resp, err = kvdv1.NewClusterClient(conn).CreateNamespace(ctx, req)
		responseLost = responseLost || (status.Code(err) == codes.Unavailable && rpcerr.DetailOf(err) == nil)
		return err
	})
	switch {
	case responseLost && rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_ALREADY_EXISTS:
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN,
			"namespace %s exists and may have been created by this request; check kvctl namespace ls", ns.GetName())
	case err != nil:
		return nil, err
	}
	isNew := resp.GetNamespace().GetAlias() == ""
	if isNew && ns.GetWritable() && !IsForwarded(ctx) {
		if err := origins.Mark(ctx, resp.GetNamespace()); err != nil {
			return nil, err
		}
	}
	// Wait until this node knows the new namespace, so that the caller can use it at once. The
	// creation is already committed, so the request succeeds even if the wait times out.
	_ = c.awaitNamespace(ctx, ns.GetName())
	return resp, nil
}

func (c *Client) validateNamespace(ns *kvdv1.NamespaceInfo) error {
	switch name := ns.GetName(); {
	case len(ns.GetOrigin()) > MaxURLBytes:
		return rpcerr.Invalid("the URL is %d bytes long; the limit is %d", len(ns.GetOrigin()), MaxURLBytes)
	case !namespaceName.MatchString(name) && !hasURLAsName(ns):
		return rpcerr.Invalid("invalid namespace name %q: use 1 to 63 lowercase letters, digits and .-_, "+
			"starting and ending with a letter or digit", name)
	case ns.GetPlaintextReads() && !ns.GetRequireTls():
		return rpcerr.Invalid("namespace %s: plaintext reads can be allowed only if TLS is required", name)
	case ns.GetRequireTls() && !c.TLSEnabled:
		return rpcerr.Invalid("namespace %s requires TLS; set --tls-cert and --tls-key on every node first", name)
	}
	return validateLimits(ns)
}

func validateLimits(ns *kvdv1.NamespaceInfo) error {
	for _, quota := range []uint64{ns.GetMemoryQuotaBytes(), ns.GetStorageQuotaBytes()} {
		if quota > 0 && quota < minQuotaBytes {
			return rpcerr.Invalid("namespace %s: a quota of %d bytes is too small; use at least 1MiB, or 0 for no limit",
				ns.GetName(), quota)
		}
	}
	switch {
	case ns.GetOrigin() != "" && (ns.GetEvict() || ns.GetImmutable() || ns.GetDefaultTtlMs() > 0):
		return rpcerr.Invalid("namespace %s: --evict, --immutable and --default-ttl cannot be used with an origin",
			ns.GetName())
	case ns.GetWritable() && ns.GetOrigin() == "":
		return rpcerr.Invalid("namespace %s: --writable requires an origin; a namespace without one always accepts writes",
			ns.GetName())
	case ns.GetDirtyLimitBytes() > 0 && ns.GetOrigin() == "":
		return rpcerr.Invalid("namespace %s: --dirty-limit requires an origin", ns.GetName())
	case ns.GetDirtyLimitBytes() > 0 && ns.GetDirtyLimitBytes() < minQuotaBytes:
		return rpcerr.Invalid("namespace %s: a dirty limit of %d bytes is too small; use at least 1MiB, or 0 for the default",
			ns.GetName(), ns.GetDirtyLimitBytes())
	case ns.GetRollbackAfterMs() > 0 && ns.GetOrigin() == "":
		return rpcerr.Invalid("namespace %s: --rollback-after requires an origin", ns.GetName())
	case ns.GetRollbackAfterMs() > 0 && (ns.GetRollbackAfterMs() < 1000 || ns.GetRollbackAfterMs() > 1<<40):
		return rpcerr.Invalid("namespace %s: --rollback-after must be between 1s and 30 years, or 0 for never", ns.GetName())
	case ns.GetEvict() && ns.GetStorageQuotaBytes() == 0:
		return rpcerr.Invalid("namespace %s: --evict requires a storage quota", ns.GetName())
	}
	return nil
}

// UpdateNamespace changes a namespace's settings.
func (c *Client) UpdateNamespace(
	ctx context.Context, req *kvdv1.UpdateNamespaceRequest,
) (*kvdv1.UpdateNamespaceResponse, error) {
	ns, err := c.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if err := validateLimits(withUpdate(ns, req)); err != nil {
		return nil, err
	}
	return Serve(ctx, c, kvdv1.Cluster_UpdateNamespace_FullMethodName, req,
		func(ctx context.Context, req *kvdv1.UpdateNamespaceRequest) (*kvdv1.UpdateNamespaceResponse, error) {
			r, err := c.proposeNamespace(ctx, &kvdv1.NamespaceOp{Update: req})
			if err == nil && r.Info == nil {
				err = errDropped(ns.GetId())
			}
			return &kvdv1.UpdateNamespaceResponse{Namespace: r.Info}, err
		})
}

// DropNamespace removes a namespace and waits until this node has applied the change.
func (c *Client) DropNamespace(
	ctx context.Context, req *kvdv1.DropNamespaceRequest,
) (*kvdv1.DropNamespaceResponse, error) {
	id := req.GetNamespaceId()
	if id <= defaultNamespaceID {
		return nil, rpcerr.Invalid("the default namespace cannot be dropped; delete its keys instead")
	}
	resp, err := Serve(ctx, c, kvdv1.Cluster_DropNamespace_FullMethodName, req,
		func(ctx context.Context, _ *kvdv1.DropNamespaceRequest) (*kvdv1.DropNamespaceResponse, error) {
			_, err := c.proposeNamespace(ctx, &kvdv1.NamespaceOp{Drop: id})
			return &kvdv1.DropNamespaceResponse{}, err
		})
	if err == nil {
		// Wait until this node has applied the drop, so that the caller no longer sees the
		// namespace. The drop is already committed, so the request succeeds even if the wait times
		// out.
		_ = c.Await(ctx, func() bool { return c.Namespaces.ByID(id) == nil })
	}
	return resp, err
}

func errDropped(id uint32) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE, "the namespace with ID %d was dropped", id)
}

func (c *Client) createNamespace(ctx context.Context, ns *kvdv1.NamespaceInfo) (*kvdv1.CreateNamespaceResponse, error) {
	if c.Namespaces.ByName(ns.GetName()) == nil && c.Namespaces.Count() >= MaxNamespaces {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED,
			"cluster has reached its limit of %d namespaces; "+
				"drop unused ones with kvctl namespace drop, or without a cluster, run kvd clean", MaxNamespaces)
	}
	if ns.GetOrigin() != "" {
		ns.CreatedUnixMs = c.Clock.Now().UnixMilli()
	}
	r, err := c.proposeNamespace(ctx, &kvdv1.NamespaceOp{Create: ns})
	if err != nil {
		return nil, err
	}
	if r.Existed {
		return nil, errExists(r.Info, ns)
	}
	return &kvdv1.CreateNamespaceResponse{Namespace: r.Info}, nil
}

// errExists returns the error for a namespace that was not created because of the existing one, have.
func errExists(have, want *kvdv1.NamespaceInfo) error {
	const reason = kvdv1.ErrorDetail_REASON_ALREADY_EXISTS
	switch {
	case IsUnnamed(want):
		return rpcerr.New(reason, "%s is already cached; see kvctl namespace ls", want.GetOrigin())
	case have.GetName() == want.GetName() || have.GetAlias() == want.GetName():
		return rpcerr.New(reason, "namespace %s already exists (ID %d, immutable %t)",
			want.GetName(), have.GetId(), have.GetImmutable())
	case !IsUnnamed(have):
		return rpcerr.Invalid("%s already has the name %s; use that, or the URL", want.GetOrigin(), PreferredName(have))
	}
	return rpcerr.New(reason, "%s is already cached with other settings for TLS or one-sided reads, which cannot "+
		"change; omit those, or first discard its cache and tags with kvctl namespace drop %s",
		have.GetOrigin(), shellword.Quote(have.GetName()))
}

func (c *Client) proposeNamespace(ctx context.Context, op *kvdv1.NamespaceOp) (NamespaceResult, error) {
	r, err := Propose[NamespaceResult](ctx, c, &kvdv1.Command{Op: &kvdv1.Command_Namespace{Namespace: op}},
		"the namespace change may or may not have been applied; check kvctl namespace ls")
	if r.conflict != nil {
		return r, errConflict(r.conflict)
	}
	return r, err
}

func (c *Client) awaitNamespace(ctx context.Context, name string) error {
	return c.Await(ctx, func() bool { return c.Namespaces.ByName(name) != nil })
}

// ListNamespaces returns all namespaces with a linearizable read. The caller owns the slice.
func (c *Client) ListNamespaces(ctx context.Context) ([]*kvdv1.NamespaceInfo, error) {
	resp, err := c.ReadNamespaces(ctx)
	return resp.GetNamespaces(), err
}

// ReadNamespaces is like ListNamespaces, but also returns the log index of the read.
func (c *Client) ReadNamespaces(ctx context.Context) (*kvdv1.ListNamespacesResponse, error) {
	return Serve(ctx, c, kvdv1.Cluster_ListNamespaces_FullMethodName, &kvdv1.ListNamespacesRequest{},
		func(ctx context.Context, _ *kvdv1.ListNamespacesRequest) (*kvdv1.ListNamespacesResponse, error) {
			err := c.Barrier(ctx)
			return &kvdv1.ListNamespacesResponse{Namespaces: c.Namespaces.List(), AppliedIndex: c.Machine.AppliedIndex()}, err
		})
}

// LatestList returns all namespaces as the meta group's leader knows them. If the leader does not
// respond within a second, it returns this node's own list, which may be stale.
func (c *Client) LatestList(ctx context.Context) []*kvdv1.NamespaceInfo {
	all, _ := c.ConfirmedList(ctx)
	return all
}

// ConfirmedList is like LatestList, and reports whether the result is the leader's.
func (c *Client) ConfirmedList(ctx context.Context) (all []*kvdv1.NamespaceInfo, confirmed bool) {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	all, err := c.ListNamespaces(ctx)
	if err != nil {
		return c.Namespaces.List(), false
	}
	return all, true
}

// Latest returns the current settings of ns, as found by [Client.LatestList]. It returns ns itself
// if the namespace has been dropped.
func (c *Client) Latest(ctx context.Context, ns *kvdv1.NamespaceInfo) *kvdv1.NamespaceInfo {
	all := c.LatestList(ctx)
	i := slices.IndexFunc(all, func(other *kvdv1.NamespaceInfo) bool { return other.GetId() == ns.GetId() })
	if i < 0 {
		return ns
	}
	return all[i]
}

// NamespaceByName returns a namespace. If only the leader has it so far, NamespaceByName waits for
// the local replica to catch up.
func (c *Client) NamespaceByName(ctx context.Context, name string) (*kvdv1.NamespaceInfo, error) {
	if ns := c.Namespaces.ByName(name); ns != nil {
		return ns, nil
	}
	all, err := c.ListNamespaces(ctx)
	if err != nil {
		return nil, err
	}
	for _, ns := range all {
		if ns.GetName() == name || ns.GetAlias() == name {
			return ns, c.awaitNamespace(ctx, name)
		}
	}
	return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE,
		"namespace %q does not exist; check the spelling with kvctl namespace ls; "+
			"if it is right, an operator can add it with kvctl namespace create", name)
}

// NamespaceByID returns a namespace. It consults the leader if the local replica does not have it.
func (c *Client) NamespaceByID(ctx context.Context, id uint32) (*kvdv1.NamespaceInfo, error) {
	if ns := c.Namespaces.ByID(id); ns != nil {
		return ns, nil
	}
	if id != 0 && c.Namespaces.Dropped(id) {
		return nil, errDropped(id)
	}
	all, err := c.ListNamespaces(ctx)
	if err != nil {
		return nil, err
	}
	for _, ns := range all {
		if ns.GetId() == id {
			return ns, nil
		}
	}
	return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE, "no namespace has ID %d", id)
}
