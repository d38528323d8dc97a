package fsm

import (
	"bytes"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Batches and prefix deletes
//
// Most of the cost of a small write lies in its log entry. A client therefore sends its writes to
// the keys of one shard as a batch, which is one entry with one sequence number and one stored result
// (writers.go). Each write is applied by the code that applies a single one, and has its own outcome.
//
// A prefix is deleted in pages, with these steps for each shard:
//
//  1. The client requests a page, with a new sequence number and the key at which to resume.
//  2. The leader lists the next keys and proposes to delete them (kv.Service.DeletePage).
//  3. The stored result says how many keys were deleted, and where the next page begins.
//
// # Example
//
// A page of the keys a to m commits, but the leader crashes before it answers. The client repeats the
// request, and the new leader lists n to z. Its entry has the same sequence number, so it deletes
// nothing and returns the first result: 13 keys, resume after m. If the new leader finds no keys at
// all, it must still propose an entry, or those 13 would not be counted.
//
// # Invariants
//
//   - The version of a write is the index of its entry, so the keys of a batch share one. Only a key
//     and a version together identify a value.
//   - A key occurs at most once in an entry (layout.DecodeWrites), so its versions still increase
//     with each write.
//   - Namespaces with an origin have neither batches nor pages. Their upload queues identify a change
//     by its version, and the order of the changes protects completion markers.

// applyBatch applies the writes of op, unless it is a retry.
func (s *Shard) applyBatch(b *engine.Batch, index uint64, now int64, op *kvdv1.BatchOp) (any, error) {
	writes, err := s.decodeWrites(op.GetWrites())
	if err != nil {
		return nil, err
	}
	var template sequencedWrite
	var apply func(layout.Write) (WriteResult, error)
	switch put, del := op.GetPut(), op.GetDelete(); {
	case put != nil:
		template = put
		apply = func(w layout.Write) (WriteResult, error) {
			put.Key = w.Key
			put.Value = w.Value
			put.Manifest = w.Manifest
			return s.applyPut(b, index, now, put)
		}
	case del != nil:
		template = del
		apply = func(w layout.Write) (WriteResult, error) {
			del.Key = w.Key
			return s.delete(b, index, now, del)
		}
	default:
		return nil, fmt.Errorf("%w: a batch has neither puts nor deletes", engine.ErrCorrupt)
	}
	return s.deduplicate(b, index, now, template, func() (WriteResult, error) {
		results := &kvdv1.BatchResult{
			Outcomes: make([]kvdv1.WriteOutcome, len(writes)),
			Versions: make([]uint64, len(writes)),
		}
		for i, w := range writes {
			r, err := apply(w)
			if err != nil {
				return WriteResult{}, err
			}
			results.Outcomes[i] = r.Outcome
			results.Versions[i] = r.Version
		}
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: index, Batch: results}, nil
	})
}

// deletePage deletes the keys of op, unless it is a retry. The outcome is CONFLICT if they are
// immutable. That is a property of the namespace, so no key has been deleted in that case.
func (s *Shard) deletePage(b *engine.Batch, index uint64, now int64, op *kvdv1.DeletePageOp) (any, error) {
	writes, err := s.decodeWrites(op.GetWrites())
	if err != nil {
		return nil, err
	}
	del := op.GetTemplate()
	if del == nil {
		return nil, fmt.Errorf("%w: a page of deletes has no template", engine.ErrCorrupt)
	}
	return s.deduplicate(b, index, now, del, func() (WriteResult, error) {
		page := &kvdv1.DeletePageResult{}
		for _, w := range writes {
			s.assumeFromArena(b, del.GetNamespaceId(), w.Key)
			old, stored, _, err := statWithManifest(b, del.GetNamespaceId(), w.Key)
			if err != nil {
				return WriteResult{}, err
			}
			del.Key = w.Key
			r, err := s.deleteKnown(b, index, now, del)
			if err != nil || r.Outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT {
				return r, err
			}
			if r.Outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
				page.Keys++
				page.Bytes += ValueSize(old, stored)
			}
		}
		if op.GetMore() {
			page.ResumeAfter = bytes.Clone(del.GetKey()) // the stored result must not retain the entry
		}
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: index, Page: page}, nil
	})
}

// decodeWrites returns the writes of an entry, or engine.ErrCorrupt if no leader would have proposed them.
func (s *Shard) decodeWrites(encoded []byte) ([]layout.Write, error) {
	writes, err := layout.DecodeWrites(encoded)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", engine.ErrCorrupt, err)
	}
	for _, w := range writes {
		if err := s.checkKey(w.Key); err != nil {
			return nil, err
		}
		if layout.IsReservedKey(w.Key) {
			return nil, fmt.Errorf("%w: a batch has the reserved key %q", engine.ErrCorrupt, w.Key)
		}
	}
	return writes, nil
}
