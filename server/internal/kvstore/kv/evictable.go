package kv

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// An Evictor keeps the namespaces that evict within their limits. evictable.Service implements it.
type Evictor interface {
	// CheckPut returns a status error if a record that counts for the given bytes cannot be put.
	CheckPut(ns *kvdv1.NamespaceInfo, size int64) error
	// NoteWrite records the put of a key, and waits briefly for the eviction that it makes necessary.
	NoteWrite(ctx context.Context, ns *kvdv1.NamespaceInfo, key []byte)
	// NoteRead records that a key was read.
	NoteRead(ns *kvdv1.NamespaceInfo, key []byte)
}

// bindManifest replaces the write ID in the manifest of an evictable value by the value's ID.
func (s *Service) bindManifest(op *kvdv1.PutOp) {
	m, _ := layout.DecodeManifest(op.GetValue()) // validated by checkContents
	scope := layout.CacheScope{Seed: s.spec.GetHashSeed(), Namespace: op.GetNamespaceId()}
	m.ID = scope.EvictableID(op.GetOwner(), op.GetKey(), m.ID)
	op.Value = m.Encode()
}

// errEvicts refuses a request that would store durable data in a namespace that evicts.
func errEvicts(ns *kvdv1.NamespaceInfo, what string) error {
	return rpcerr.Invalid("namespace %s evicts, so it cannot hold %s; use one without --evict", ns.GetName(), what)
}
