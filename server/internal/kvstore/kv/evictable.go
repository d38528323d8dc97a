package kv

import (
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// An Evictor keeps the namespaces that evict within their limits. evictable.Service implements it.
type Evictor interface {
	// CheckPut returns a status error if a record that counts for the given bytes cannot be put.
	CheckPut(ns *kvdv1.NamespaceInfo, size int64) error
	// NoteWrite records the put of a key, and calls acknowledge after any eviction that this makes necessary, or a
	// brief wait for it. It does not block.
	NoteWrite(ns *kvdv1.NamespaceInfo, key []byte, acknowledge func())
	// NoteRead records that a key was looked up in a replica with the given applied index.
	NoteRead(ns *kvdv1.NamespaceInfo, key []byte, found bool, appliedIndex uint64)
}

// concernsEvictor reports whether a put's response must wait for Evictor.NoteWrite.
func concernsEvictor(ns *kvdv1.NamespaceInfo, resp *kvdv1.WriteResponse) bool {
	return ns.GetEvict() && resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED
}

// bindManifest returns the manifest of an evictable value with the value's ID in place of the write ID. op has the
// options with which w is put.
func (s *Service) bindManifest(op *kvdv1.PutOp, w layout.Write) []byte {
	m, _ := layout.DecodeManifest(w.Value) // validated by checkContents
	scope := layout.CacheScope{Seed: s.spec.GetHashSeed(), Namespace: op.GetNamespaceId()}
	m.ID = scope.EvictableID(op.GetOwner(), w.Key, m.ID)
	return m.Encode()
}

// errEvicts refuses a request that would store durable data in a namespace that evicts.
func errEvicts(ns *kvdv1.NamespaceInfo, what string) error {
	return rpcerr.Invalid("namespace %s evicts, so it cannot hold %s; use one without --evict", ns.GetName(), what)
}
