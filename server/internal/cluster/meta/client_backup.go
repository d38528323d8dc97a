package meta

import (
	"context"
	"errors"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Export returns the namespaces and tokens at a single Raft log index that covers every
// acknowledged change. This node must be the leader.
func (c *Client) Export(ctx context.Context) (_ *kvdv1.BackupCluster, err error) {
	if err := c.Barrier(ctx); err != nil {
		return nil, err
	}
	snap, err := c.Store.OpenSnapshot()
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	defer func() { err = errors.Join(err, snap.Close()) }()
	md, err := readMetadata(snap.Meta().Applied, snap.Aux)
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	return &kvdv1.BackupCluster{
		Index:           snap.Meta().Applied,
		Term:            snap.Meta().AppliedTerm,
		TakenUnixMs:     c.Clock.Now().UnixMilli(),
		Namespaces:      md.GetNamespaces(),
		Tokens:          md.GetTokens(),
		LastNamespaceId: max(md.GetLastNamespaceId(), highestID(md.GetNamespaces())),
		Drops:           md.GetDrops(),
	}, nil
}

// Import restores namespaces and tokens. It validates all of them before creating any, and is
// idempotent. This node must be the leader.
func (c *Client) Import(ctx context.Context, req *kvdv1.ImportClusterRequest) (*kvdv1.ImportClusterResponse, error) {
	if err := c.Barrier(ctx); err != nil {
		return nil, err
	}
	var namespaces []*kvdv1.NamespaceInfo
	for _, ns := range req.GetNamespaces() {
		switch have := c.Namespaces.ByName(ns.GetName()); {
		case have != nil && !sameNamespace(have, ns):
			return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_ALREADY_EXISTS,
				"namespace %s exists with different settings than in the backup; restore into an empty cluster",
				ns.GetName())
		case have != nil && (have.GetId() != defaultNamespaceID || hasLimits(have) || !hasLimits(ns)):
			continue
		}
		if err := c.validateNamespace(ns); err != nil {
			return nil, err
		}
		namespaces = append(namespaces, ns)
	}
	if have := c.Namespaces.Count(); have+len(namespaces) > MaxNamespaces {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED,
			"cluster has %d namespaces and importing %d more would exceed the limit of %d", have, len(namespaces),
			MaxNamespaces)
	}
	tokens, err := c.tokensToImport(req.GetTokens())
	if err != nil {
		return nil, err
	}
	if err := c.checkImportedBoundaries(namespaces, tokens); err != nil {
		return nil, err
	}
	restored := &kvdv1.UpdateNamespaceRequest{NamespaceId: defaultNamespaceID, Restored: true}
	if _, err := c.proposeNamespace(ctx, &kvdv1.NamespaceOp{Update: restored}); err != nil {
		return nil, err
	}
	for _, ns := range namespaces {
		if err := c.importNamespace(ctx, ns); err != nil {
			return nil, err
		}
	}
	for _, rec := range tokens {
		if r, err := c.proposeToken(ctx, &kvdv1.TokenOp{Create: rec}); err != nil {
			return nil, err
		} else if r.Existed {
			return nil, tokenConflict(rec)
		}
	}
	return &kvdv1.ImportClusterResponse{Namespaces: c.Namespaces.List()}, nil
}

// checkImportedBoundaries returns an error unless the boundaries of a backup fit among the cluster's.
func (c *Client) checkImportedBoundaries(namespaces []*kvdv1.NamespaceInfo, tokens []*kvdv1.TokenRecord) error {
	infos := c.Tokens.Infos()
	for _, rec := range tokens {
		infos = append(infos, rec.GetInfo())
	}
	all := c.Namespaces.List()
	for _, ns := range namespaces {
		ns = proto.CloneOf(ns)
		ns.Ownership = nil // see importNamespace
		all = append(all, ns)
	}
	conflict := c.Boundaries().checkChange(NewBoundaries(all, infos))
	switch {
	case conflict == nil:
		return nil
	case conflict.nesting != nil:
		return rpcerr.Invalid("%v in the backup overlaps %v; restore into an empty cluster",
			conflict.nesting.added, conflict.nesting.other)
	}
	owned := conflict.unreleased[0]
	return rpcerr.Invalid("the backup gives %s%s its own namespace, but this cluster has written there; "+
		"restore into an empty cluster", owned.namespace.GetOrigin(), owned.dir)
}

// restoreCause is the NamespaceInfo.PossibleLoss after a restore.
const restoreCause = "a restore from a backup"

// inheritRestore gives the new namespace ns a possible loss if the cluster was restored from a backup. The old
// cluster went on after the backup, and may have accepted writes under any URL. An acknowledgment in a namespace
// that contains ns covers ns too.
func inheritRestore(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo) {
	ns.Restored = slices.ContainsFunc(all, (*kvdv1.NamespaceInfo).GetRestored)
	if !ns.Restored || ns.GetOrigin() == "" {
		return
	}
	for _, other := range all {
		contains := other.GetOrigin() != "" && strings.HasPrefix(ns.GetOrigin(), other.GetOrigin())
		if contains && other.GetPossibleLoss() == "" {
			return
		}
	}
	ns.PossibleLoss = restoreCause
}

// withoutLimits returns a copy of ns without the settings that UpdateNamespace can change.
func withoutLimits(ns *kvdv1.NamespaceInfo) *kvdv1.NamespaceInfo {
	ns = proto.CloneOf(ns)
	ns.DefaultTtlMs = 0
	ns.MemoryQuotaBytes = 0
	ns.StorageQuotaBytes = 0
	ns.DirtyLimitBytes = 0
	ns.RollbackAfterMs = 0
	ns.CollectionId = 0
	ns.PossibleLoss = ""
	ns.RolledBack = false
	ns.Restored = false
	return ns
}

func hasLimits(ns *kvdv1.NamespaceInfo) bool { return !proto.Equal(ns, withoutLimits(ns)) }

// sameNamespace reports whether two namespaces have the same name and immutable settings. It
// ignores their IDs and creation times, which an import reassigns.
func sameNamespace(a, b *kvdv1.NamespaceInfo) bool {
	a = withoutLimits(a)
	b = withoutLimits(b)
	a.Id, b.Id = 0, 0
	a.Ownership, b.Ownership = nil, nil
	a.CreatedUnixMs, b.CreatedUnixMs = 0, 0
	return proto.Equal(a, b)
}

func tokenConflict(rec *kvdv1.TokenRecord) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_ALREADY_EXISTS,
		"a different token with name %s or ID %s already exists; revoke it first", rec.GetInfo().GetName(),
		rec.GetInfo().GetId())
}

// tokensToImport validates recs and returns those that are neither present nor expired.
func (c *Client) tokensToImport(recs []*kvdv1.TokenRecord) (out []*kvdv1.TokenRecord, err error) {
	for _, rec := range recs {
		raw, err := proto.Marshal(rec)
		if err == nil {
			_, err = decodeToken([]byte(rec.GetInfo().GetId()), raw)
		}
		if err != nil || rec.GetInfo().GetName() == "" {
			return nil, rpcerr.Invalid("backup contains an invalid token (ID %q, name %q)", rec.GetInfo().GetId(),
				rec.GetInfo().GetName())
		}
		same, other := false, false
		for _, have := range c.Tokens.Records() {
			switch {
			case proto.Equal(have, rec):
				same = true
			case have.GetInfo().GetId() == rec.GetInfo().GetId() || have.GetInfo().GetName() == rec.GetInfo().GetName():
				other = true
			}
		}
		if other {
			return nil, tokenConflict(rec)
		}
		if !same && !(&Token{Record: rec}).Expired(c.Clock.Now().UnixMilli()) {
			out = append(out, rec)
		}
	}
	if have := len(c.Tokens.Records()); have+len(out) > maxTokens {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED,
			"cluster has %d tokens and importing %d more would exceed the limit of %d", have, len(out), maxTokens)
	}
	return out, nil
}

func (c *Client) importNamespace(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	if ns.HasQueue() {
		// A backup omits the writes that were still waiting to be uploaded to the origin, so mark the
		// namespace as having possibly lost some.
		ns = withUpdate(ns, &kvdv1.UpdateNamespaceRequest{PossibleLoss: new(restoreCause)})
		ns.RolledBack = false // a backup has no record of losses
		// This cluster has a mark of its own, which the first acquisition writes.
		ns.Ownership = &kvdv1.WriteOwnership{}
	}
	r, err := c.proposeNamespace(ctx, &kvdv1.NamespaceOp{Create: ns})
	if err == nil && !sameNamespace(r.Info, ns) {
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_ALREADY_EXISTS,
			"namespace %s was created concurrently with different settings", ns.GetName())
	}
	// The default namespace exists in every cluster, so proposing its creation has no effect. Its
	// TTL and quotas from the backup must be applied with an update instead.
	if err == nil && r.Info.GetId() == defaultNamespaceID {
		_, err = c.proposeNamespace(ctx, &kvdv1.NamespaceOp{Update: &kvdv1.UpdateNamespaceRequest{
			NamespaceId: defaultNamespaceID, DefaultTtlMs: &ns.DefaultTtlMs,
			MemoryQuotaBytes: &ns.MemoryQuotaBytes, StorageQuotaBytes: &ns.StorageQuotaBytes,
		}})
	}
	return err
}
