package meta

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

// This file has the meta group's part in dropping idle namespaces. Package cleanup has the protocol.

// IsImplicit reports whether opening the URL of ns would create an equivalent namespace, so that its record has
// no setting, loss or acknowledgment of a loss to keep. A field that is not named here counts as a setting.
func IsImplicit(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo) bool {
	implicit := &kvdv1.NamespaceInfo{
		Id:            ns.GetId(),
		Name:          ns.GetOrigin(),
		Origin:        ns.GetOrigin(),
		OneSided:      true,
		BucketDefault: ns.GetBucketDefault(),
		CreatedUnixMs: ns.GetCreatedUnixMs(),
		Ownership:     ns.GetOwnership(),
		CollectionId:  ns.GetCollectionId(),
		RolledBack:    ns.GetRolledBack(), // The drop fences all the clients that a rollback has.
	}
	if ns.GetRestored() {
		isSame := func(other *kvdv1.NamespaceInfo) bool { return other.GetId() == ns.GetId() }
		inheritRestore(slices.DeleteFunc(slices.Clone(all), isSame), implicit)
	}
	return ns.GetPossibleLoss() == "" && proto.Equal(ns, implicit)
}

// ChangeCollection commits an operation, which can be repeated.
func (c *Client) ChangeCollection(
	ctx context.Context, op *kvdv1.CollectionOp,
) (*kvdv1.ChangeCollectionResponse, error) {
	return Serve(ctx, c, kvdv1.Cleanup_ChangeCollection_FullMethodName, op,
		func(ctx context.Context, op *kvdv1.CollectionOp) (*kvdv1.ChangeCollectionResponse, error) {
			r, err := c.proposeNamespace(ctx, &kvdv1.NamespaceOp{Collection: op})
			return &kvdv1.ChangeCollectionResponse{Dropped: r.Info == nil}, err
		})
}

// CancelCollection keeps any collection that has begun from dropping a namespace. It fails with
// REASON_UNKNOWN_NAMESPACE if it comes too late.
func (c *Client) CancelCollection(ctx context.Context, id uint32) error {
	resp, err := c.ChangeCollection(ctx, &kvdv1.CollectionOp{Action: kvdv1.CollectionOp_ACTION_CANCEL, NamespaceId: id})
	if resp.GetDropped() {
		return errDropped(id)
	}
	return err
}

// CancelKnownCollection is like CancelCollection, but needs no quorum unless this node knows of a collection.
func (c *Client) CancelKnownCollection(ctx context.Context, id uint32) error {
	ns, err := c.NamespaceByID(ctx, id)
	if err != nil || ns.GetCollectionId() == 0 {
		return err
	}
	return c.CancelCollection(ctx, id)
}

func (n *Namespaces) changeCollection(b *engine.Batch, op *kvdv1.CollectionOp) (NamespaceResult, error) {
	have := n.ByID(op.GetNamespaceId())
	if have == nil {
		return NamespaceResult{}, nil
	}
	ns := proto.CloneOf(have)
	ns.CollectionId = 0
	switch op.GetAction() {
	case kvdv1.CollectionOp_ACTION_BEGIN:
		ns.CollectionId = op.GetCollectionId()
	case kvdv1.CollectionOp_ACTION_FINISH:
		isCurrent := have.GetCollectionId() != 0 && have.GetCollectionId() == op.GetCollectionId()
		if isCurrent && IsImplicit(n.List(), have) && !OwnsAny(have, "") {
			return n.drop(b, have.GetId(), false)
		}
	}
	return NamespaceResult{Info: ns}, n.store(b, ns)
}
