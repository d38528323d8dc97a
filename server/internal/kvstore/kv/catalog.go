package kv

import (
	"bytes"
	"context"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// This file lets nodes read and write, on their own behalf, the listing indexes of cache namespaces
// and the catalogs that name them. Its exported methods perform no authorization.

// ReadRecord reads a key's whole stored value from the engine. Unlike Service.Get, it performs no
// authorization and does not load the value into memory.
func (s *Shards) ReadRecord(ctx context.Context, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	r, err := s.replica(s.ShardOf(req.GetKey()))
	if err != nil {
		return nil, err
	}
	term, err := readBarrier(ctx, r, req.GetConsistency())
	if err != nil {
		return nil, err
	}
	v, ok, err := r.Store.Get(req.GetNamespaceId(), req.GetKey())
	if err != nil {
		return nil, readError(r, err)
	}
	if err := validateRead(r, term); err != nil {
		return nil, err
	}
	if v.Flags&layout.FlagManifest != 0 {
		return &kvdv1.GetResponse{Found: true, Version: v.Version, Manifest: v.Data}, nil
	}
	return &kvdv1.GetResponse{Found: ok, Version: v.Version, Value: v.Data}, nil
}

// WriteRecord commits a command in a shard that this node leads. It sets the command's time, and
// the deadline of a blob.
func (s *Shards) WriteRecord(ctx context.Context, req *kvdv1.WriteRecordRequest) (*kvdv1.WriteResponse, error) {
	cmd := &kvdv1.Command{LeaderUnixMs: s.nowMs(), Op: req.GetCommand().GetOp()}
	if cmd.GetCatalog() == nil && cmd.GetBlob() == nil && cmd.GetPut() == nil && cmd.GetDelete() == nil {
		return nil, rpcerr.Invalid("command %T does not write a catalog or an index", cmd.GetOp())
	}
	if op := proto.CloneOf(cmd.GetBlob()); op != nil {
		op.DeadlineUnixMs = s.deadlineMs(s.blobTTL.Milliseconds())
		cmd.Op = &kvdv1.Command_Blob{Blob: op}
	}
	return s.writeShard(ctx, req.GetShard(), cmd)
}

// Leads reports whether this node leads the shard of a key. The answer may be outdated.
func (s *Shards) Leads(key []byte) bool {
	r := s.replicas.Get(s.ShardOf(key))
	return r != nil && r.ServedTerm() != 0
}

// LedIndexes returns the IDs of a cache namespace's listing indexes (its stored listings of the
// origin) in the shards that this node leads.
func (s *Shards) LedIndexes(namespace uint32) ([]uint64, error) {
	var ids []uint64
	for _, r := range s.replicas.All() {
		if r.ServedTerm() == 0 || r.Usage(namespace).Keys == 0 {
			continue
		}
		options := engine.ListOptions{Prefix: layout.IndexKeyPrefix(namespace), KeysOnly: true, Limit: listMaxLimit}
		items, _, err := r.Store.List(namespace, options)
		if err != nil {
			return nil, rpcerr.FromEngine(err)
		}
		for _, it := range items {
			if id, ok := layout.ParseIndexKey(namespace, it.Key); ok {
				ids = append(ids, id)
			}
		}
	}
	return ids, nil
}

// isCatalogItem reports whether an item of a backup is a cache namespace's catalog or its
// separately stored head.
func isCatalogItem(ns *kvdv1.NamespaceInfo, it *kvdv1.BackupItem) bool {
	key := it.GetKey()
	id := ns.GetId()
	return ns.GetOrigin() != "" && (bytes.Equal(key, layout.CatalogKey(id)) || bytes.Equal(key, layout.HeadKey(id)))
}

// importCatalog restores a namespace's catalog from a backup, and adds the outcome to counts. It
// does not overwrite a catalog that has already recorded a job, such as a listing of the origin.
// It ignores the item that holds the separately stored head of the catalog, because restoring the
// catalog writes that key too.
func (s *Service) importCatalog(ctx context.Context, it *kvdv1.BackupItem, counts *kvdv1.ImportResponse) error {
	if !bytes.Equal(it.GetKey(), layout.CatalogKey(it.GetNamespaceId())) {
		return nil
	}
	var restored, current kvdv1.Catalog
	if err := proto.Unmarshal(it.GetValue(), &restored); err != nil {
		return rpcerr.Invalid("decode the catalog of a cache namespace: %v", err)
	}
	head, err := proto.Marshal(restored.GetHead())
	if err != nil {
		return rpcerr.Invalid("encode the head of a cache namespace: %v", err)
	}
	stored, err := s.ReadRecord(ctx, &kvdv1.GetRequest{NamespaceId: it.GetNamespaceId(), Key: it.GetKey()})
	if err != nil {
		return err
	}
	if bytes.Equal(stored.GetValue(), it.GetValue()) {
		counts.Identical++
		return nil
	}
	if proto.Unmarshal(stored.GetValue(), &current) != nil || current.GetSequence() > 0 ||
		len(current.GetHead().GetWritten()) > 0 {
		counts.Conflicting++
		return nil
	}
	op := &kvdv1.CatalogOp{
		NamespaceId: it.GetNamespaceId(),
		IfVersion:   stored.GetVersion(),
		Catalog:     it.GetValue(),
		Head:        head,
	}
	w, err := s.write(ctx, it.GetKey(), &kvdv1.Command{LeaderUnixMs: s.nowMs(), Op: &kvdv1.Command_Catalog{Catalog: op}})
	if err != nil {
		return err
	}
	if w.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		counts.Applied++
	} else {
		counts.Conflicting++
	}
	return nil
}
