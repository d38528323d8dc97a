package meta

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

// StateLease records whether this cluster waits for, holds or has lost the lease that lets one
// cluster at a time save its state in a bucket. Package state describes the protocol. The zero
// value has no record.
type StateLease struct {
	known atomic.Pointer[kvdv1.StateLease]
}

// Get returns whether this cluster waits for, holds or has lost the lease that lets it save its
// metadata in a bucket. It returns nil if no status has been recorded.
func (l *StateLease) Get() *kvdv1.StateLease { return l.known.Load() }

func decodeLease(_, value []byte) (*kvdv1.StateLease, error) {
	lease := &kvdv1.StateLease{}
	if err := proto.Unmarshal(value, lease); err != nil {
		return nil, fmt.Errorf("%w: decode the status of the state's lease: %w", engine.ErrCorrupt, err)
	}
	return lease, nil
}

// applyState applies op, which loads namespaces and tokens that were saved in a bucket and records
// whether this cluster holds the lease to write them there. It does nothing and returns false if
// the recorded lease status has changed since op was proposed. It sets the lease status last,
// because a node starts to serve clients as soon as there is one, and would otherwise report
// namespaces and tokens as missing.
func (s State) applyState(b *engine.Batch, op *kvdv1.StateOp) (applied bool, err error) {
	if !proto.Equal(op.GetPrevious(), s.StateLease.Get()) {
		return false, nil
	}
	if err := s.Namespaces.load(b, op); err != nil {
		return false, err
	}
	if op.GetReplaceTokens() {
		if err := s.Tokens.replace(b, op.GetTokens()); err != nil {
			return false, err
		}
	}
	s.StateLease.known.Store(op.GetLease())
	return true, putRecord(b, auxLease, nil, op.GetLease())
}

// load stores and drops the namespaces that op names, and makes all the changes visible at once.
// Dropped returns true for any missing ID below the highest one, so if namespaces were added one by
// one, a concurrent reader could conclude that one not yet added had been dropped.
func (n *Namespaces) load(b *engine.Batch, op *kvdv1.StateOp) error {
	byID := map[uint32]*kvdv1.NamespaceInfo{}
	for _, ns := range n.List() {
		byID[ns.GetId()] = ns
	}
	for _, id := range op.GetDropped() {
		delete(byID, id)
		if err := b.DeleteAux(auxNamespace, uint32Key(id)); err != nil {
			return err
		}
	}
	for _, ns := range op.GetNamespaces() {
		byID[ns.GetId()] = ns
		if err := putRecord(b, auxNamespace, uint32Key(ns.GetId()), ns); err != nil {
			return err
		}
	}
	all := slices.SortedFunc(maps.Values(byID), func(a, b *kvdv1.NamespaceInfo) int {
		return cmp.Compare(a.GetId(), b.GetId())
	})
	drops := n.known.Load().drops
	if lastDrop(op.GetDrops()) > lastDrop(drops) {
		drops = op.GetDrops()
		if err := putRecord(b, auxDrops, nil, drops); err != nil {
			return err
		}
	}
	n.set(all, max(n.LastID(), op.GetLastNamespaceId()), drops)
	return putRecord(b, auxLastID, nil, &kvdv1.NamespaceInfo{Id: n.LastID()})
}

// LastID returns the highest namespace ID that has been issued.
func (n *Namespaces) LastID() uint32 { return n.known.Load().lastID }

func (t *Tokens) replace(b *engine.Batch, recs []*kvdv1.TokenRecord) error {
	for _, rec := range t.Records() {
		if err := b.DeleteAux(auxToken, []byte(rec.GetInfo().GetId())); err != nil {
			return err
		}
	}
	for _, rec := range recs {
		if err := putRecord(b, auxToken, []byte(rec.GetInfo().GetId()), rec); err != nil {
			return err
		}
	}
	t.set(recs)
	return nil
}

// ProposeState commits op, which loads the cluster state saved in a bucket or updates the lease on
// it, and reports whether op had any effect. This node must be the leader.
func (c *Client) ProposeState(ctx context.Context, op *kvdv1.StateOp) (applied bool, err error) {
	return Propose[bool](ctx, c, &kvdv1.Command{Op: &kvdv1.Command_State{State: op}},
		"the state may or may not have been loaded")
}

// Restored reports whether the cluster has loaded the metadata that was saved in a bucket, or is
// configured to load none. Until then, a node must not tell a client that a token, namespace or
// dataset revision does not exist, because it may be about to be loaded.
func (l *StateLease) Restored(spec *kvdv1.ClusterSpec) bool {
	lease := l.Get()
	// A recovered cluster starts with the metadata of the old one, whose listings of the origins
	// would hide the files that a successor has uploaded since.
	if lease.GetName() != "" && spec.GetRecoveredFrom() != "" {
		return lease.GetClusterId() == spec.GetClusterId()
	}
	return lease != nil || spec.GetState() == ""
}
