package grpcapi

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// newOrigins implements meta.Origins. It checks that the origin of a new namespace is usable and
// overlaps neither the cluster's saved state nor another writable origin, and writes the
// namespace's marker object there.
type newOrigins struct {
	backend *Backend
}

func (o newOrigins) Check(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	if err := o.backend.State.CheckOrigin(ns); err != nil {
		return err
	}
	if err := o.backend.Cache.CheckOrigin(ctx, ns); err != nil {
		return err
	}
	// Only a writable namespace needs the search for another namespace with an overlapping origin.
	// The search can be slow, so skip it for a forwarded request: the node that first received the
	// request has already done it.
	if !ns.GetWritable() || meta.IsForwarded(ctx) {
		return nil
	}
	all, err := o.backend.Meta.ListNamespaces(ctx)
	if err != nil {
		return err
	}
	alias, err := o.backend.Cache.FindAlias(ctx, ns, all)
	if alias != nil {
		return rpcerr.Invalid("%s overlaps %s of writable namespace %s, and neither would see the other's writes; "+
			"write inside that URL or beside it, or flush and drop that namespace",
			ns.GetOrigin(), alias.GetOrigin(), meta.PreferredName(alias))
	}
	return err
}

func (o newOrigins) Mark(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	if err := o.backend.Cache.MarkOrigin(ctx, ns); err != nil {
		return err
	}
	o.backend.WriteBack.AnnounceMark(ctx, ns)
	return nil
}
