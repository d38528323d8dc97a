package fsm

import (
	"bytes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// replaceCatalog stores a cache namespace's catalog if it still has the version that op expects. It
// also stores op.Head, the part of the catalog that readers consult, under a separate key. Clients
// cache that value's location in memory, and a rewrite would invalidate the location, so the key is
// written only if the value has changed.
func (s *Shard) replaceCatalog(b *engine.Batch, index uint64, now int64, op *kvdv1.CatalogOp) (WriteResult, error) {
	namespace := op.GetNamespaceId()
	key := layout.CatalogKey(namespace)
	if err := s.checkKey(key); err != nil {
		return WriteResult{}, err
	}
	unchanged := &kvdv1.Precondition{IfAbsent: op.GetIfVersion() == 0, IfVersion: op.GetIfVersion()}
	r, err := s.put(b, index, now, &kvdv1.PutOp{
		NamespaceId:  namespace,
		Key:          key,
		Value:        op.GetCatalog(),
		Precondition: unchanged,
	})
	if err != nil || r.Outcome != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		return r, err
	}
	headKey := layout.HeadKey(namespace)
	head, _, err := b.Get(namespace, headKey)
	if err != nil || bytes.Equal(head.Data, op.GetHead()) {
		return r, err
	}
	_, err = s.put(b, index, now, &kvdv1.PutOp{NamespaceId: namespace, Key: headKey, Value: op.GetHead()})
	return r, err
}
