package fsm

import (
	"cmp"
	"errors"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// The entry that changes a written key also queues a Change, which package writeback repeats in the
// origin. This file applies both kinds of entries; queue.go has the records.
//
// Invariants:
//
//  1. A queued write keeps its data, whatever happens to its key: inline data moves to an auxSuperseded
//     record, and the upload of a large value does not retire.
//  2. A key that has a queued change or an origin state has a record, if only a tombstone.
//  3. No queued change has an index at or below the watermark.

// enqueuePut queues a put that is about to store v.
func (s *Shard) enqueuePut(b *engine.Batch, now int64, op *kvdv1.PutOp, v engine.Value) error {
	c := &kvdv1.Change{Index: v.Version, UnixMs: now, Key: op.GetKey(), Size: int64(len(v.Data)), Attributes: v.Attributes}
	if m, ok := manifestOf(v); ok {
		c.Size = m.Size
		c.ValueId = m.ID[:]
		source, _, _, err := statWithManifest(b, op.GetNamespaceId(), op.GetSourceKey())
		if err != nil {
			return err
		}
		if other, ok := manifestOf(source); ok && layout.IsWrittenKey(op.GetSourceKey()) && other.ETag() == m.ETag() {
			c.SourceKey = op.GetSourceKey()
			c.SourceIndex = source.Version
		}
	}
	return s.enqueue(b, op, c)
}

// deleteWritten replaces a written key's value, which may exist only in the origin, by a tombstone.
func (s *Shard) deleteWritten(b *engine.Batch, index uint64, now int64, op *kvdv1.DeleteOp) error {
	c := &kvdv1.Change{Index: index, UnixMs: now, Key: op.GetKey(), Delete: true}
	if err := s.enqueue(b, op, c); err != nil {
		return err
	}
	tombstone := engine.Value{Data: layout.Tombstone().Encode(), Flags: layout.FlagManifest, Version: index, ModTime: now}
	return s.replace(b, index, op.GetNamespaceId(), op.GetKey(), tombstone)
}

// queuedWrite is a put or delete of a written key.
type queuedWrite interface {
	conditionalWrite
	GetArrival() *kvdv1.Arrival
}

// enqueue adds the change that op makes to the queue. Its key must still have the previous value.
func (s *Shard) enqueue(b *engine.Batch, op queuedWrite, c *kvdv1.Change) error {
	namespace := op.GetNamespaceId()
	// What was committed only after the write had arrived was concurrent with it. Another term's leader
	// may have acknowledged more than this node knew, so then the change waits for everything.
	c.After = c.Index - 1
	if op.GetArrival().GetTerm() == s.applyingTerm {
		c.After = min(c.After, op.GetArrival().GetCommit())
	}
	old, _, stored, err := b.Stat(namespace, c.Key)
	if err != nil {
		return err
	}
	if !stored {
		c.UnwrittenVersion = op.GetPrecondition().GetUnwrittenVersion()
	}
	if !stored && op.GetPrecondition().GetIfAbsent() { // the writer does not mean to replace any object
		if err := putRecord(b, auxOrigin, c.Key, &kvdv1.OriginState{}); err != nil {
			return err
		}
	}
	previous, err := loadChange(b, auxChange, namespace, old.Version)
	switch {
	case err != nil:
	case previous == nil:
		err = s.dropClean(b, namespace, old.Version)
	default:
		c.Previous = old.Version
		err = supersede(b, namespace, previous)
	}
	if err != nil {
		return err
	}
	s.usage.addChange(namespace, auxChange, c, +1)
	return putRecord(b, auxChange, changeKey(namespace, c.Index), c)
}

// supersede saves the data of a queued change whose key is about to get another value.
func supersede(b *engine.Batch, namespace uint32, c *kvdv1.Change) error {
	if c.Delete {
		return nil
	}
	v, _, err := b.Get(namespace, c.Key)
	if err != nil {
		return err
	}
	return b.PutAux(auxSuperseded, changeKey(namespace, c.Index), v.Data)
}

func (s *Shard) dequeue(b *engine.Batch, namespace uint32, c *kvdv1.Change) error {
	s.usage.addChange(namespace, auxChange, c, -1)
	key := changeKey(namespace, c.Index)
	if err := errors.Join(b.DeleteAux(auxChange, key), b.DeleteAux(auxSuperseded, key)); err != nil || len(c.ValueId) == 0 {
		return err
	}
	rec, err := loadUpload(b, auxUpload, c.ValueId)
	if rec == nil {
		return err
	}
	rec.Queued = false
	return s.saveUpload(b, c.ValueId, rec)
}

// dropClean ends the time in which the value with the given version can be evicted, if it could.
func (s *Shard) dropClean(b *engine.Batch, namespace uint32, version uint64) error {
	c, err := loadChange(b, auxClean, namespace, version)
	if c == nil {
		return err
	}
	s.usage.addChange(namespace, auxClean, c, -1)
	return b.DeleteAux(auxClean, changeKey(namespace, version))
}

// replace stores v under a key without a condition, and without queuing a change.
func (s *Shard) replace(b *engine.Batch, index uint64, namespace uint32, key []byte, v engine.Value) error {
	if err := s.releaseValue(b, namespace, key); err != nil {
		return err
	}
	_, err := s.store(b, index, namespace, key, v)
	return err
}

// dropWritten deletes all state of a written key other than its record, which the caller then removes.
// Only the key of a dropped namespace still has queued changes at that point.
func (s *Shard) dropWritten(b *engine.Batch, namespace uint32, key []byte) error {
	v, _, _, err := b.Stat(namespace, key)
	if err != nil {
		return err
	}
	changes, err := changesOf(b, namespace, key)
	if err != nil {
		return err
	}
	for _, c := range changes {
		if err := s.dequeue(b, namespace, c); err != nil {
			return err
		}
	}
	return errors.Join(s.dropClean(b, namespace, v.Version), b.DeleteAux(auxOrigin, key))
}

// applyWriteBack applies the steps of op. It reports a conflict if op is from an earlier term.
func (s *Shard) applyWriteBack(b *engine.Batch, index uint64, op *kvdv1.WriteBackOp) (WriteResult, error) {
	if op.GetTerm() != s.applyingTerm {
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT}, nil
	}
	if err := s.checkKey(layout.WatermarkKey(op.GetNamespaceId())); err != nil {
		return WriteResult{}, err
	}
	queued := s.Usage(op.GetNamespaceId()).DirtyChanges
	for _, step := range op.GetSteps() {
		if err := s.applyStep(b, index, op, step); err != nil {
			return WriteResult{}, err
		}
	}
	applied := WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}
	if s.Usage(op.GetNamespaceId()).DirtyChanges == queued {
		return applied, nil
	}
	return applied, s.advanceWatermark(b, index, op.GetNamespaceId())
}

func (s *Shard) applyStep(b *engine.Batch, index uint64, op *kvdv1.WriteBackOp, step *kvdv1.WriteBackOp_Step) error {
	namespace := op.GetNamespaceId()
	switch step.GetAction() {
	case kvdv1.WriteBackOp_ACTION_EVICT:
		return s.evictClean(b, index, namespace, step.GetIndex())
	case kvdv1.WriteBackOp_ACTION_FORGET:
		return s.forget(b, index, namespace, step.GetKey(), step.GetIndex())
	}
	c, err := loadChange(b, auxChange, namespace, step.GetIndex())
	if c == nil {
		return err
	}
	known, err := loadOriginState(b, c.Key)
	if err != nil {
		return err
	}
	origin := step.GetOrigin()
	state := &kvdv1.OriginState{
		Version: origin.GetVersion(), Size: origin.GetSize(), ModifiedUnixMs: origin.GetModifiedUnixMs(),
		UnsettledUntilUnixMs: known.GetUnsettledUntilUnixMs(),
	}
	switch step.GetAction() {
	case kvdv1.WriteBackOp_ACTION_LEARN:
		return putRecord(b, auxOrigin, c.Key, cmp.Or(known, state))
	case kvdv1.WriteBackOp_ACTION_OVERWRITE:
		return putRecord(b, auxOrigin, c.Key, state)
	case kvdv1.WriteBackOp_ACTION_FINISH:
		state.Index = c.Index
		if strayRequests(c, 1) {
			state.UnsettledUntilUnixMs = op.GetSettledUnixMs()
		}
		return s.finish(b, namespace, c, state)
	case kvdv1.WriteBackOp_ACTION_DISCARD:
		if strayRequests(c, 0) {
			state.UnsettledUntilUnixMs = op.GetSettledUnixMs()
		}
		return s.discard(b, index, namespace, c, state)
	case kvdv1.WriteBackOp_ACTION_STAGE:
		c.UploadId = step.GetUploadId()
	case kvdv1.WriteBackOp_ACTION_ATTEMPT:
		c.Attempts++
	case kvdv1.WriteBackOp_ACTION_REFUSED:
		c.Attempts = max(c.Attempts, 1) - 1
	default:
		return fmt.Errorf("%w: unknown write-back action %v; upgrade kvd on this node", engine.ErrCorrupt, step.GetAction())
	}
	return putRecord(b, auxChange, changeKey(namespace, c.Index), c)
}

// strayRequests reports whether the origin may yet apply a request for c, given how many it has applied.
// A request to complete a multipart upload cannot outlive the upload, which has ended by then.
func strayRequests(c *kvdv1.Change, applied uint32) bool {
	return c.Attempts > applied && c.UploadId == ""
}

// finish records that the origin has a change, even if the key has been changed again since.
func (s *Shard) finish(b *engine.Batch, namespace uint32, c *kvdv1.Change, state *kvdv1.OriginState) error {
	if err := errors.Join(s.dequeue(b, namespace, c), putRecord(b, auxOrigin, c.Key, state)); err != nil {
		return err
	}
	current, _, _, err := b.Stat(namespace, c.Key)
	if err != nil || current.Version != c.Index || len(state.Version) == 0 {
		return err
	}
	clean := &kvdv1.Change{Index: c.Index, Key: c.Key, Size: c.Size}
	s.usage.addChange(namespace, auxClean, clean, +1)
	return putRecord(b, auxClean, changeKey(namespace, c.Index), clean)
}

// discard drops a change. If it is the key's latest, the key becomes what the origin has. Removing the
// record instead would bring back whatever older version the revision lists.
func (s *Shard) discard(b *engine.Batch, index uint64, namespace uint32, c *kvdv1.Change, state *kvdv1.OriginState) error {
	if err := errors.Join(s.dequeue(b, namespace, c), putRecord(b, auxOrigin, c.Key, state)); err != nil {
		return err
	}
	current, _, stored, err := b.Stat(namespace, c.Key) // a recovery can have lost the record
	if err != nil || stored && current.Version != c.Index {
		return err
	}
	v := s.placeholder(namespace, c.Key, state)
	v.Version = index
	v.ModTime = state.ModifiedUnixMs
	return s.replace(b, index, namespace, c.Key, v)
}

// placeholder returns the stub or tombstone for a key's state in the origin.
func (s *Shard) placeholder(namespace uint32, key []byte, state *kvdv1.OriginState) engine.Value {
	m := layout.Tombstone()
	if len(state.GetVersion()) > 0 {
		scope := layout.CacheScope{Seed: s.cfg.HashSeed, Namespace: namespace}
		m = scope.Manifest(layout.WrittenName(key), string(state.GetVersion()), state.GetSize())
	}
	return engine.Value{Data: m.Encode(), Flags: layout.FlagManifest}
}

// evictClean replaces a clean value by a stub with the same version, time, attributes and ETag.
func (s *Shard) evictClean(b *engine.Batch, index uint64, namespace uint32, version uint64) error {
	c, err := loadChange(b, auxClean, namespace, version)
	if c == nil {
		return err
	}
	state, err := loadOriginState(b, c.Key)
	if err != nil {
		return err
	}
	old, _, _, err := statWithManifest(b, namespace, c.Key)
	if err != nil {
		return err
	}
	attributes, _ := layout.DecodeAttributes(old.Attributes) // validated before they were stored
	attributes.ETag = layout.ETag(old.Digest)
	if m, ok := manifestOf(old); ok {
		attributes.ETag = m.ETag()
	}
	stub := s.placeholder(namespace, c.Key, state)
	stub.Version = old.Version
	stub.ModTime = old.ModTime
	stub.Attributes = attributes.Encode()
	return errors.Join(s.dropClean(b, namespace, version), s.replace(b, index, namespace, c.Key, stub))
}

// forget removes a written key's record if it still has the given version, which must not be queued.
func (s *Shard) forget(b *engine.Batch, index uint64, namespace uint32, key []byte, version uint64) error {
	v, _, stored, err := b.Stat(namespace, key)
	if !stored || v.Version != version || !layout.IsWrittenKey(key) {
		return err
	}
	if changes, err := changesOf(b, namespace, key); len(changes) > 0 || err != nil {
		return err
	}
	return s.remove(b, index, namespace, key, 0, layout.StateDeleted)
}

// advanceWatermark moves the watermark to just before the oldest queued change, or else to this entry.
func (s *Shard) advanceWatermark(b *engine.Batch, index uint64, namespace uint32) error {
	old, err := loadWatermark(b, namespace)
	if err != nil {
		return err
	}
	watermark := index
	err = scanChanges(b, auxChange, namespace, old, func(oldest *kvdv1.Change) bool {
		watermark = oldest.Index - 1
		return false
	})
	if err != nil || watermark == old {
		return err
	}
	v := engine.Value{Data: layout.EncodeWatermark(watermark), Version: index}
	return s.replace(b, index, namespace, layout.WatermarkKey(namespace), v)
}

// withoutWritten subtracts a snapshot's written keys from the counts in m.
func withoutWritten(snap *engine.Snapshot, m *engine.Meta) (err error) {
	// Seek to the written keys of one namespace after another.
	for next := new(engine.Position); next != nil && err == nil; {
		from := &engine.Position{Namespace: next.Namespace, Key: []byte(layout.WrittenPrefix)}
		next = nil
		err = snap.KeyValues(from, func(namespace uint32, key []byte, v engine.Value) (bool, error) {
			if namespace == from.Namespace && layout.IsWrittenKey(key) {
				m.Keys--
				m.Bytes -= uint64(len(key) + len(v.Data))
				return true, nil
			}
			next = &engine.Position{Namespace: max(namespace, from.Namespace+1)}
			return false, nil
		})
	}
	return err
}
