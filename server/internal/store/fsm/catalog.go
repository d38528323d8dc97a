package fsm

import (
	"bytes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// replaceCatalog stores a cache namespace's catalog, the record of its dataset versions, if the
// catalog still has the version that op expects. The catalog's head is also stored under a key of
// its own. That key is rewritten only if the head has changed, so that the memory locations which
// readers have cached stay valid.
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
