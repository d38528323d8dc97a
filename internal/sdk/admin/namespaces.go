package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// NamespaceSpec describes a namespace to be created.
type NamespaceSpec struct {
	// Name may be empty if Origin is set, and is then derived from that.
	Name string
	// Immutable forbids overwriting keys, so reading an existing key needs no leadership check.
	Immutable bool
	// TwoSidedOnly disables one-sided reads.
	TwoSidedOnly bool
	DefaultTTL   time.Duration // zero means no expiry
	// Origin, if set, makes the namespace a read-through cache of this URL.
	Origin string
	// Writable lets every token with write permission on the namespace write to its Origin, without setting
	// kvd.Config.Writable. Otherwise that takes a grant on a URL.
	Writable bool
	// DirtyLimit is the size in bytes of the writes that the origin may lack before further ones wait.
	// Values that the origin has stay replicated in the rest of that space. Zero means a quarter of the
	// nodes' drives, and at least 64 GiB.
	DirtyLimit uint64
	// RollbackAfter makes a Writable namespace roll back by itself once a write has counted as lost for
	// that long. See "kvctl resolve --rollback". Zero means never.
	RollbackAfter time.Duration
	// MemoryQuota limits the namespace's memory on each node, in bytes. Zero means no limit.
	MemoryQuota uint64
	// StorageQuota limits the total size of keys and values, in bytes and before replication. With
	// an Origin, it limits the disk tier and, separately, the write-back values. Zero means no limit.
	StorageQuota uint64
	// Evict makes the namespace a cache for values that can be computed again. A large value has one copy, in the
	// cache tier, and any value may be evicted to meet StorageQuota, which is required. A get returns the latest
	// value or ErrNotFound, but Stat and List may name one that is lost. Backups keep only the settings.
	Evict bool
	// RequireTLS rejects plaintext RPCs and, unless PlaintextReads is set, unencrypted one-sided
	// reads.
	RequireTLS, PlaintextReads bool
}

// Namespace describes an existing namespace. See [NamespaceSpec] for its settings.
type Namespace struct {
	ID         uint32
	Name       string // the Origin, unless an operator has chosen one
	Immutable  bool
	OneSided   bool
	DefaultTTL time.Duration
	Origin     string
	Writable   bool
	// BucketDefault means that the namespace serves the URLs of its bucket that no grant or named namespace
	// contains. Its Origin, unlike any other namespace's, may have such URLs inside it.
	BucketDefault bool
	// Written means that the namespace is Writable, or that a client has opened it for writing.
	Written                    bool
	DirtyLimit                 uint64
	RollbackAfter              time.Duration
	MemoryQuota, StorageQuota  uint64
	Evict                      bool
	RequireTLS, PlaintextReads bool
	// PossibleLoss names the event that may have lost writes before they reached the origin. It is
	// empty if there was none, or after "kvctl resolve --acknowledge".
	PossibleLoss string
}

// originCheckTime is how long the nodes may take to check the origin of a new namespace.
const originCheckTime = 8 * time.Second

// CreateNamespace creates a namespace. If a client has already opened the URL spec.Origin, it instead
// names that URL's namespace, which keeps its cached data and tags. It returns [kvd.ErrAlreadyExists]
// if the name is taken and [kvd.ErrOutcomeUnknown] if the result could not be determined.
//
// An origin follows the rule for the URL of a [Grant].
func (a *Client) CreateNamespace(ctx context.Context, spec NamespaceSpec) (Namespace, error) {
	if (spec.Name == "" && spec.Origin == "") || spec.DefaultTTL < 0 {
		return Namespace{}, fmt.Errorf("create namespace: %w: the name must be set and the TTL must not be negative",
			kvd.ErrInvalid)
	}
	if spec.Origin != "" {
		url, err := objecturl.ParseDir(spec.Origin)
		if err != nil {
			return Namespace{}, fmt.Errorf("create namespace: %w origin: %w", kvd.ErrInvalid, err)
		}
		spec.Origin = url
	}
	var created Namespace
	err := a.awaitUploads(ctx, "create namespace", func() (err error) {
		created, err = a.createNamespace(ctx, spec)
		return err
	})
	return created, err
}

func (a *Client) createNamespace(ctx context.Context, spec NamespaceSpec) (Namespace, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	ambiguous := false
	var created *kvdv1.NamespaceInfo
	limit := a.cfg.ConnectTimeout
	if spec.Origin != "" {
		limit += originCheckTime
	}
	if deadline, _ := ctx.Deadline(); spec.Writable { // the first write to a store can take long
		limit = max(limit, time.Until(deadline))
	}
	err := a.callOnce(ctx, "create namespace", 0, limit, func(ctx context.Context, r *conn.Remote) error {
		resp, err := r.Cluster.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{
			Name: spec.Name, Immutable: spec.Immutable, TwoSidedOnly: spec.TwoSidedOnly,
			DefaultTtlMs: uint64(spec.DefaultTTL / time.Millisecond), Origin: spec.Origin,
			MemoryQuotaBytes: spec.MemoryQuota, StorageQuotaBytes: spec.StorageQuota, Evict: spec.Evict,
			Writable: spec.Writable, DirtyLimitBytes: spec.DirtyLimit,
			RollbackAfterMs: uint64(spec.RollbackAfter.Milliseconds()),
			RequireTls:      spec.RequireTLS, PlaintextReads: spec.PlaintextReads,
		})
		created = resp.GetNamespace()
		err = conn.FromRPC(r.Addr, err)
		ambiguous = ambiguous || conn.MayHaveApplied(err)
		return conn.Idempotent(err)
	})
	switch {
	case err == nil:
		return decodeNamespace(created), nil
	case ambiguous && errors.Is(err, kvd.ErrAlreadyExists):
		return a.matchExistingNamespace(ctx, spec, err)
	case ambiguous:
		return Namespace{}, fmt.Errorf("create namespace: %w (%v)", kvd.ErrOutcomeUnknown, err)
	}
	return Namespace{}, err
}

// matchExistingNamespace returns the existing namespace if it matches spec, on the assumption that
// an earlier attempt created it and lost the response. Otherwise it returns the "already exists"
// error passed by the caller.
func (a *Client) matchExistingNamespace(ctx context.Context, spec NamespaceSpec, exists error) (Namespace, error) {
	all, err := a.Namespaces(ctx)
	if err != nil {
		return Namespace{}, err
	}
	for _, n := range all {
		if (n.Name == spec.Name || spec.Name == "") && n.Immutable == spec.Immutable && n.OneSided == !spec.TwoSidedOnly &&
			n.DefaultTTL == spec.DefaultTTL.Truncate(time.Millisecond) && n.Origin == spec.Origin &&
			n.MemoryQuota == spec.MemoryQuota && n.StorageQuota == spec.StorageQuota && n.Evict == spec.Evict &&
			n.Writable == spec.Writable && n.DirtyLimit == spec.DirtyLimit &&
			n.RollbackAfter == spec.RollbackAfter.Truncate(time.Millisecond) &&
			n.RequireTLS == spec.RequireTLS && n.PlaintextReads == spec.PlaintextReads {
			if n.Origin == "" {
				return n, nil
			}
			return a.UpdateNamespace(ctx, n.Name, NamespaceUpdate{}) // that attempt may not have saved it
		}
	}
	return Namespace{}, exists
}

// Namespaces returns all namespaces, sorted by name.
func (a *Client) Namespaces(ctx context.Context) ([]Namespace, error) {
	infos, err := a.NamespaceInfos(ctx)
	var list []Namespace
	for _, n := range infos {
		list = append(list, decodeNamespace(n))
	}
	slices.SortFunc(list, func(x, y Namespace) int { return strings.Compare(x.Name, y.Name) })
	return list, err
}

// NamespaceInfos is like Namespaces, but returns the namespaces as the nodes describe them, in any order.
func (a *Client) NamespaceInfos(ctx context.Context) ([]*kvdv1.NamespaceInfo, error) {
	var infos []*kvdv1.NamespaceInfo
	err := a.callMeta(ctx, "list namespaces", func(ctx context.Context, r *conn.Remote) error {
		resp, err := r.Cluster.ListNamespaces(ctx, &kvdv1.ListNamespacesRequest{})
		infos = resp.GetNamespaces()
		return conn.FromRPC(r.Addr, err)
	})
	return infos, err
}

// Namespace returns the namespace that has the given name, or [kvd.ErrUnknownNamespace]. Like all
// methods that take a name, it also accepts the URL of a namespace's origin.
func (a *Client) Namespace(ctx context.Context, name string) (Namespace, error) {
	if strings.Contains(name, "/") {
		url, err := objecturl.ParseDir(name)
		if err != nil {
			return Namespace{}, fmt.Errorf("%w namespace: %w", kvd.ErrInvalid, err)
		}
		name = url
	}
	all, err := a.Namespaces(ctx)
	if err != nil {
		return Namespace{}, err
	}
	var found Namespace
	for _, n := range all {
		matches := name != "" && slices.Contains([]string{n.Name, n.Origin}, name)
		if matches {
			found = n
		}
	}
	if found.ID == 0 {
		return Namespace{}, fmt.Errorf("%w %q; check the spelling with kvctl namespace ls", kvd.ErrUnknownNamespace, name)
	}
	return found, nil
}

// NamespaceUpdate holds the settings of [NamespaceSpec] that can be changed. Nil fields keep their
// current values.
type NamespaceUpdate struct {
	DefaultTTL                *time.Duration // applies to later writes
	MemoryQuota, StorageQuota *uint64
	DirtyLimit                *uint64
	RollbackAfter             *time.Duration
}

// UpdateNamespace changes a namespace's settings and returns the result. An empty update only waits until the
// saved cluster state, if there is one, has all earlier changes of namespaces and tokens, or returns
// [kvd.ErrNotSaved].
func (a *Client) UpdateNamespace(ctx context.Context, name string, u NamespaceUpdate) (Namespace, error) {
	req := &kvdv1.UpdateNamespaceRequest{
		MemoryQuotaBytes: u.MemoryQuota, StorageQuotaBytes: u.StorageQuota, DirtyLimitBytes: u.DirtyLimit,
	}
	if u.RollbackAfter != nil {
		req.RollbackAfterMs = new(uint64(u.RollbackAfter.Milliseconds()))
	}
	if u.DefaultTTL != nil {
		if *u.DefaultTTL < 0 {
			return Namespace{}, fmt.Errorf("update namespace: %w: the TTL must not be negative", kvd.ErrInvalid)
		}
		req.DefaultTtlMs = new(uint64(u.DefaultTTL.Milliseconds()))
	}
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	ns, err := a.Namespace(ctx, name)
	if err != nil {
		return Namespace{}, err
	}
	req.NamespaceId = ns.ID
	err = a.callChange(ctx, "update namespace", func(ctx context.Context, r *conn.Remote) error {
		resp, err := r.Cluster.UpdateNamespace(ctx, req)
		ns = decodeNamespace(resp.GetNamespace())
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	})
	return ns, err
}

// DropNamespace permanently deletes a namespace and its keys, but never the objects in its origin.
// The name can be reused at once. Nodes close its sessions and free its memory and disk space in
// the background. It returns [kvd.ErrConflict] if the origin lacks some of the namespace's writes.
// The grants on its name stay, unless [Client.RemoveGrants] has been called first.
func (a *Client) DropNamespace(ctx context.Context, name string) error {
	return a.dropNamespace(ctx, name, false)
}

// ForceDropNamespace is like [Client.DropNamespace], but discards the writes that the origin lacks.
func (a *Client) ForceDropNamespace(ctx context.Context, name string) error {
	return a.dropNamespace(ctx, name, true)
}

func (a *Client) dropNamespace(ctx context.Context, name string, force bool) error {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	ns, err := a.Namespace(ctx, name)
	if err != nil {
		return err
	}
	return a.callChange(ctx, "drop namespace", func(ctx context.Context, r *conn.Remote) error {
		_, err := r.Cluster.DropNamespace(ctx, &kvdv1.DropNamespaceRequest{NamespaceId: ns.ID, Force: force})
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	})
}

func decodeNamespace(n *kvdv1.NamespaceInfo) Namespace {
	return Namespace{
		ID:             n.GetId(),
		Name:           cmp.Or(n.GetAlias(), n.GetName()),
		Immutable:      n.GetImmutable(),
		OneSided:       n.GetOneSided(),
		DefaultTTL:     time.Duration(n.GetDefaultTtlMs()) * time.Millisecond,
		Origin:         n.GetOrigin(),
		MemoryQuota:    n.GetMemoryQuotaBytes(),
		StorageQuota:   n.GetStorageQuotaBytes(),
		Evict:          n.GetEvict(),
		Writable:       n.GetWritable(),
		BucketDefault:  n.GetBucketDefault(),
		Written:        n.HasQueue(),
		DirtyLimit:     n.GetDirtyLimitBytes(),
		RollbackAfter:  time.Duration(n.GetRollbackAfterMs()) * time.Millisecond,
		PossibleLoss:   n.GetPossibleLoss(),
		RequireTLS:     n.GetRequireTls(),
		PlaintextReads: n.GetPlaintextReads(),
	}
}

// RotateResult is the outcome of RotateKeys on one node.
type RotateResult struct {
	NodeID   uint64
	Address  string
	Sessions int // number of sessions closed
	Err      error
}

// RotateKeys replaces a namespace's memory access keys and closes its sessions on every node. If
// any node fails, RotateKeys returns an error along with the results; that node may still accept
// the old keys.
func (a *Client) RotateKeys(ctx context.Context, namespace string) ([]RotateResult, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	if objecturl.Is(namespace) {
		ns, err := a.Namespace(ctx, namespace)
		if err != nil {
			return nil, fmt.Errorf("rotate keys: %w", err)
		}
		namespace = ns.Name
	}
	nodes, err := a.Status(ctx)
	if err != nil {
		return nil, fmt.Errorf("rotate keys: %w", err)
	}
	var list []RotateResult
	var failed []error
	for _, n := range nodes {
		k := RotateResult{NodeID: n.NodeID, Address: n.Address, Err: n.Err}
		if k.Err == nil {
			k.Err = a.call(ctx, n.Address, func(ctx context.Context, r *conn.Remote) error {
				resp, err := r.Cluster.RotateKeys(ctx, &kvdv1.RotateKeysRequest{Namespace: namespace})
				k.Sessions = int(resp.GetSessions())
				return conn.FromRPC(r.Addr, err)
			})
		}
		if k.Err != nil {
			failed = append(failed, k.Err)
		}
		list = append(list, k)
	}
	if len(failed) > 0 {
		return list, fmt.Errorf("rotate keys: failed on some nodes: %w", retriesExhausted(ctx, failed))
	}
	return list, nil
}
