package kv

import (
	"cmp"
	"context"
	"errors"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// MaxImportItems limits the number of items in one Import request.
	MaxImportItems    = 1 << 14
	importConcurrency = 128
)

// Snapshot returns a linearizable snapshot of a shard. p must be an operator. The caller must close
// the snapshot.
func (s *Service) Snapshot(ctx context.Context, p auth.Principal, shard uint32) (*engine.Snapshot, error) {
	if err := p.RequireOperator(); err != nil {
		return nil, err
	}
	r, err := s.replica(shard)
	if err != nil {
		return nil, err
	}
	term, err := readBarrier(ctx, r, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
	if err != nil {
		return nil, err
	}
	snap, err := r.Store.OpenSnapshot()
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	if err := validateRead(r, term); err != nil {
		return nil, errors.Join(err, snap.Close())
	}
	return snap, nil
}

// Import restores keys from a backup. p must be an operator. Import validates all items first and
// writes only absent keys, so a request that failed partway can be repeated.
func (s *Service) Import(
	ctx context.Context, p auth.Principal, req *kvdv1.ImportRequest,
) (*kvdv1.ImportResponse, error) {
	release, err := s.admit(p, proto.Size(req))
	if err != nil {
		return nil, err
	}
	defer release()
	if err := p.RequireOperator(); err != nil {
		return nil, err
	}
	if n := len(req.GetItems()); n > MaxImportItems {
		return nil, rpcerr.Invalid("import request has %d keys; the limit is %d", n, MaxImportItems)
	}
	var ops []*kvdv1.PutOp
	var catalogs []*kvdv1.BackupItem
	for _, it := range req.GetItems() {
		if ns, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightWrite, it.GetNamespaceId()); err == nil &&
			isCatalogItem(ns, it) {
			catalogs = append(catalogs, it)
			continue
		}
		ns, err := s.checkKey(ctx, p, meta.RightWrite, it)
		if err := cmp.Or(err, s.checkContents(ns, it)); err != nil {
			return nil, err
		}
		if ns.GetEvict() {
			return nil, errEvicts(ns, "restored keys")
		}
		if layout.IsWriteBackKey(it.GetKey()) {
			return nil, rpcerr.Invalid("a backup cannot contain the write-back keys of a namespace with an origin")
		}
		if _, err := checkAttributes(it); err != nil {
			return nil, err
		}
		ops = append(ops, &kvdv1.PutOp{
			NamespaceId:    ns.GetId(),
			Key:            it.GetKey(),
			Value:          it.GetValue(),
			ExpiresUnixMs:  it.GetExpiresUnixMs(),
			Precondition:   &kvdv1.Precondition{IfAbsent: true},
			Immutable:      ns.GetImmutable(),
			Owner:          p.Owner(),
			Manifest:       it.GetManifest(),
			Attributes:     it.GetAttributes(),
			ModifiedUnixMs: it.GetModifiedUnixMs(),
		})
	}
	resp := &kvdv1.ImportResponse{}
	var puts errgroup.Group
	puts.SetLimit(importConcurrency)
	for _, op := range ops {
		puts.Go(func() error { return s.importKey(ctx, op, resp) })
	}
	if err := puts.Wait(); err != nil {
		return nil, err
	}
	for _, it := range catalogs {
		if err := s.importCatalog(ctx, it, resp); err != nil {
			return nil, err
		}
	}
	return resp, nil
}

// importKey writes one key and atomically increments the counter for its outcome.
func (s *Service) importKey(ctx context.Context, op *kvdv1.PutOp, counts *kvdv1.ImportResponse) error {
	if s.expired(op.GetExpiresUnixMs()) {
		atomic.AddUint64(&counts.Expired, 1)
		return nil
	}
	w, err := s.write(ctx, op.GetKey(), putCommand(op, s.nowMs()))
	if err != nil {
		return err
	}
	if w.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		atomic.AddUint64(&counts.Applied, 1)
		return nil
	}
	r, err := s.replica(s.ShardOf(op.GetKey()))
	if err != nil {
		return err
	}
	// Compare the item with the existing value. This needs no read barrier, because this replica
	// has just applied the rejected write, so its engine has the value that caused the conflict.
	switch v, ok, err := r.Store.Get(op.GetNamespaceId(), op.GetKey()); {
	case err != nil:
		return rpcerr.FromEngine(err)
	case !ok && w.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED:
		return rpcerr.Invalid("cannot import key %q: its blob is no longer open", op.GetKey())
	case ok && fsm.SameContents(v, op) && v.Expiry == op.GetExpiresUnixMs():
		atomic.AddUint64(&counts.Identical, 1)
	default:
		atomic.AddUint64(&counts.Conflicting, 1)
	}
	return nil
}
