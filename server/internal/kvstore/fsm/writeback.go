package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"math"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// The replicated state of the upload queue
//
// A writable namespace acknowledges a write once the cluster has it, and uploads it later to the
// origin, the bucket behind the namespace. This file keeps the replicated state for that: the queue
// of changes, and what is known about the origin. The shard's leader runs an uploader, which
// commits its progress as the steps of a WriteBackOp. Package writeback describes that side: the
// order of uploads (doc.go), the steps of one upload (uploader.go), and requests that take effect
// late (task.go).
//
// A write-back key is the key under which the cluster stores a name of such a namespace. All
// write-back keys of a namespace hash to one shard, so one Raft log orders them. A change is a
// queued put or delete, identified by the index of its log entry. A value is dirty until the origin
// has it, and clean afterwards. The watermark is a log index up to which no change is queued any
// longer. It is stored as a key, so that clients can read it: a value counts as dirty if its
// version is above the watermark. A dirty flag in each value would mean writing each value twice.
// The key also has a watermark for each directory (order.go), which other jobs cannot hold back.
//
// Two kinds of values have no bytes in the cluster. A stub is a manifest that names a version of an
// object in the origin. A tombstone marks a deleted key, and hides the object that the origin or an
// older listing of it may still have.
//
// # Steps
//
//  1. The entry that puts or deletes a write-back key also queues the change (enqueue), so no crash
//     can separate the two. The change's After field says which earlier changes must reach the
//     origin first.
//  2. applyStep records the uploader's progress in the change: that its value is frozen (see
//     merge.go), and how many requests may have been sent for it. Steps take effect only in the
//     term whose leader decided on them.
//  3. When the origin has the change, finish removes it from the queue and records the object's
//     version. If an operator gives the change up, discard removes it instead, and the key reverts
//     to what the origin has. If a request is still unanswered (hasOutstandingRequests), the key's
//     OriginState records until when it may take effect.
//  4. advanceWatermark moves the watermark to just before the oldest remaining change.
//  5. A clean value stays in the cluster for reads until its space is needed. evictClean then
//     replaces it by a stub with the same version, attributes and ETag, so clients notice no
//     change.
//  6. correct replaces a clean record if another program has changed the origin's object.
//  7. forget removes a clean record to bound their number.
//
// # Invariants
//
//  1. A change keeps its data, whatever happens to its key, because the origin may need that
//     version before a later change. Inline data moves to an auxSuperseded record or is a prefix of
//     the next change's data, and the blob of a large value does not retire.
//  2. A key that has a queued change or an origin state has a record, if only a tombstone. Reads
//     thus never fall back to an outdated object, and deleting a namespace's keys finds all its
//     state.
//  3. No queued change has an index at or below the watermark of the namespace or its directory.
//  4. The changes of a key leave the queue in order, and only the first can be frozen. An older
//     value thus never replaces a newer one in the origin.

// enqueuePut adds a put that is about to store v to the queue of uploads to the origin.
func (s *Shard) enqueuePut(b *engine.Batch, now int64, op *kvdv1.PutOp, v engine.Value) error {
	c := &kvdv1.Change{
		Index:      v.Version,
		UnixMs:     now,
		Key:        op.GetKey(),
		Log:        op.GetLog(),
		Size:       int64(len(v.Data)),
		Attributes: v.Attributes,
	}
	m, isManifest := manifestOf(v)
	if m.Cached() {
		return s.enqueueServerSideCopy(b, op, c, m)
	}
	if isManifest {
		c.Size = m.Size
		c.ValueId = m.ID[:]
		c.Chunks = chunksOf(m)
		c.Opened = op.GetOpened()
	}
	if isManifest && c.Log {
		if err := setBase(b, op.GetNamespaceId(), c, m); err != nil {
			return err
		}
	}
	if layout.IsWriteBackKey(op.GetSourceKey()) {
		source, _, _, err := statWithManifest(b, op.GetNamespaceId(), op.GetSourceKey())
		if err != nil {
			return err
		}
		// A directory gives any copy the permissions of its source. Only a large value that is
		// unchanged is worth a server-side copy.
		c.SourceKey = op.GetSourceKey()
		if other, ok := manifestOf(source); ok && isManifest && other.ETag() == m.ETag() {
			c.SourceIndex = source.Version
		}
	}
	return s.enqueue(b, op, c, v.Data)
}

// chunksOf returns the distinct blobs whose chunks hold the bytes of the large value m.
func chunksOf(m layout.Manifest) (chunks []*kvdv1.Change_Chunks) {
	seen := map[layout.ValueID]bool{}
	for _, e := range m.Slice(0, m.Size) {
		if !seen[e.ID] {
			seen[e.ID] = true
			chunks = append(chunks, &kvdv1.Change_Chunks{BlobId: e.ID[:], Bytes: e.BlobSize})
		}
	}
	return chunks
}

// deleteWriteBack queues the deletion of a key from the origin. It replaces the key's value by a
// tombstone, which hides the origin's object from reads.
func (s *Shard) deleteWriteBack(b *engine.Batch, index uint64, now int64, op *kvdv1.DeleteOp) error {
	c := &kvdv1.Change{Index: index, UnixMs: now, Key: op.GetKey(), Delete: true}
	if err := s.enqueue(b, op, c, nil); err != nil {
		return err
	}
	tombstone := engine.Value{Data: layout.Tombstone().Encode(), Flags: layout.FlagManifest, Version: index, ModTime: now}
	return s.replace(b, index, op.GetNamespaceId(), op.GetKey(), tombstone)
}

// queuedWrite is a put or delete that is queued for upload to the origin.
type queuedWrite interface {
	conditionalWrite
	GetArrival() *kvdv1.Arrival
	GetGeneration() uint64
	GetDirectory() []byte
}

// enqueue adds c, the change that op makes, to the upload queue. data is the value that the key is
// about to store. enqueue reads the key's previous value, so it must be called before that value is
// replaced.
func (s *Shard) enqueue(b *engine.Batch, op queuedWrite, c *kvdv1.Change, data []byte) error {
	namespace := op.GetNamespaceId()
	c.Version = c.Index
	c.Directory = op.GetDirectory()
	c.Generation = op.GetGeneration()
	c.Condition = conditionOf(op.GetPrecondition(), c)
	s.noteWrite(namespace, c)
	// Queued writes with a Raft log index up to c.After must reach the origin before this write
	// does. Only writes that were committed when this one reached the leader need to precede it,
	// because the rest were concurrent with it. c.After is therefore the commit index that the
	// leader noted at that time. An index noted in another term may omit writes that a different
	// leader had acknowledged, so in that case this write waits for all earlier entries.
	c.After = c.Index - 1
	if op.GetArrival().GetTerm() == s.applyingTerm {
		c.After = min(c.After, op.GetArrival().GetCommit())
	}
	old, _, stored, err := statWithManifest(b, namespace, c.Key)
	if err != nil {
		return err
	}
	// If the cluster stores nothing under the key, the precondition refers to the origin's object.
	if p := op.GetPrecondition(); p != nil && !stored {
		if err := recordSeen(b, c.Key, p.GetUnwrittenVersion()); err != nil {
			return err
		}
	}
	last, err := s.Queue(namespace).lastChange(b, c.Key)
	switch {
	case err != nil:
		return err
	case last != nil:
		return s.enqueueAfter(b, namespace, last, c, data)
	}
	// A small file that is created exclusively is rarely rewritten at once, and programs such as tar
	// create many. Freezing it now saves the uploader a log entry, and costs at most one upload.
	c.Frozen = op.GetPrecondition().GetIfAbsent() && isInline(c) && !c.Log
	return errors.Join(
		s.dropClean(b, namespace, old.Version),
		putRecord(b, auxKeyChanges, c.Key, &kvdv1.KeyChanges{First: c.Index, Last: c.Index}),
		s.saveChange(b, namespace, c),
	)
}

// recordSeen records which version of the origin's object a client saw before it changed a key.
func recordSeen(b *engine.Batch, key []byte, version uint64) error {
	known, err := loadOriginState(b, key)
	if err != nil {
		return err
	}
	state := nextOriginState(known, nil)
	state.Seen = version
	return putRecord(b, auxOrigin, key, state)
}

// conditionOf returns which version of an object in the origin the upload of a change with
// precondition p may replace. A client that made a conditional write relied on the previous version,
// so the upload must not replace an object that another program has written since. An Implicit
// precondition is that of a step in a read-modify-write, such as an edit or the delete that ends a
// rename. It tolerates an object that is gone, and does not restrict the creation of a key other than
// a log.
func conditionOf(p *kvdv1.Precondition, c *kvdv1.Change) kvdv1.Change_Condition {
	conditional := p.GetIfAbsent() || p.GetIfVersion() != 0
	switch {
	case conditional && !p.GetImplicit():
		return kvdv1.Change_CONDITION_KNOWN
	case conditional && c.Log, p.GetIfVersion() != 0:
		return kvdv1.Change_CONDITION_KNOWN_OR_GONE
	}
	return kvdv1.Change_CONDITION_UNTIL_STALE
}

// saveChange creates or updates the record of c, and adjusts the namespace's counts of queued
// changes and bytes.
func (s *Shard) saveChange(b *engine.Batch, namespace uint32, c *kvdv1.Change) error {
	old, err := loadChange(b, auxChange, namespace, c.Index)
	if err != nil {
		return err
	}
	// Add the new record to the namespace's usage before subtracting the old one. In the other
	// order, a concurrent reader of the usage could briefly miss this change.
	s.usage.addChange(namespace, auxChange, c, +1)
	if old != nil {
		s.usage.addChange(namespace, auxChange, old, -1)
	}
	s.queueIndex.save(namespace, c)
	return putRecord(b, auxChange, changeKey(namespace, c.Index), c)
}

// deleteChange deletes the record of c and subtracts it from the namespace's usage. c must equal
// the stored record, or the wrong amount would be subtracted.
func (s *Shard) deleteChange(b *engine.Batch, namespace uint32, c *kvdv1.Change) error {
	s.usage.addChange(namespace, auxChange, c, -1)
	s.queueIndex.delete(namespace, c, s.AppliedIndex())
	return b.DeleteAux(auxChange, changeKey(namespace, c.Index))
}

// dequeue removes c from the upload queue, and frees the data that was kept for its upload. c must
// be the oldest change of its key, because dequeue makes the next one the head of the key's list
// of changes.
func (s *Shard) dequeue(b *engine.Batch, namespace uint32, c *kvdv1.Change) error {
	if err := errors.Join(s.deleteChange(b, namespace, c), s.releaseData(b, namespace, c)); err != nil {
		return err
	}
	if c.Next == 0 {
		return b.DeleteAux(auxKeyChanges, c.Key)
	}
	return updateKeyChanges(b, c.Key, func(ends *kvdv1.KeyChanges) { ends.First = c.Next })
}

// releaseData frees what was kept only so that change c could be uploaded to the origin. It deletes
// the data of c that was set aside when its key was overwritten, and allows a large value's chunks
// to be garbage collected.
func (s *Shard) releaseData(b *engine.Batch, namespace uint32, c *kvdv1.Change) error {
	if err := b.DeleteAux(auxSuperseded, changeKey(namespace, c.Version)); err != nil || len(c.ValueId) == 0 {
		return err
	}
	rec, err := loadBlob(b, auxBlob, c.ValueId)
	if rec == nil {
		return err
	}
	rec.Queued = false
	return s.saveBlob(b, c.ValueId, rec)
}

// dropClean removes the value with the given version from the list of values that can be evicted
// because the origin has them, if it is listed.
func (s *Shard) dropClean(b *engine.Batch, namespace uint32, version uint64) error {
	c, err := loadChange(b, auxClean, namespace, version)
	if c == nil {
		return err
	}
	s.usage.addChange(namespace, auxClean, c, -1)
	return b.DeleteAux(auxClean, changeKey(namespace, version))
}

// replace stores v under a key without a condition, and without queuing an upload to the origin.
func (s *Shard) replace(b *engine.Batch, index uint64, namespace uint32, key []byte, v engine.Value) error {
	if err := s.releaseValue(b, namespace, key); err != nil {
		return err
	}
	_, err := s.store(b, index, namespace, key, v)
	return err
}

// dropWritten deletes what the upload queue has recorded about a key that the caller is about to
// remove. That includes the key's queued changes, of which there can be some only if the namespace
// has been dropped.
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
	return errors.Join(s.dropClean(b, namespace, v.Version), b.DeleteAux(auxOrigin, key),
		b.DeleteAux(auxReplacements, key), b.DeleteAux(auxLosses, key))
}

// applyWriteBack records the progress of uploads to the origin that the leader reports in op. If
// the leader built op in a term other than that of op's log entry, another leader may have changed
// the upload queue in between, so applyWriteBack applies nothing and reports a conflict.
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

// applyStep applies one progress report from the leader's task that uploads changes to the origin.
// A report about a change that has left the queue does nothing, so the task can repeat a report
// whose outcome it does not know.
func (s *Shard) applyStep(b *engine.Batch, index uint64, op *kvdv1.WriteBackOp, step *kvdv1.WriteBackOp_Step) error {
	namespace := op.GetNamespaceId()
	switch step.GetAction() {
	case kvdv1.WriteBackOp_ACTION_EVICT:
		return s.evictClean(b, index, namespace, step.GetIndex())
	case kvdv1.WriteBackOp_ACTION_FORGET:
		return s.forget(b, index, namespace, step.GetKey(), step.GetIndex())
	case kvdv1.WriteBackOp_ACTION_CORRECT:
		return s.correct(b, index, namespace, step)
	case kvdv1.WriteBackOp_ACTION_ROLLBACK:
		return s.rollBack(b, index, op, step)
	case kvdv1.WriteBackOp_ACTION_ACKNOWLEDGE_LOSS:
		return s.acknowledgeLosses(b, namespace, step.GetKey())
	case kvdv1.WriteBackOp_ACTION_RESTORE_LOSSES:
		return s.restoreLosses(b, index, namespace, step)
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
	state := nextOriginState(known, origin)
	switch step.GetAction() {
	case kvdv1.WriteBackOp_ACTION_LEARN:
		return putRecord(b, auxOrigin, c.Key, cmp.Or(known, state))
	case kvdv1.WriteBackOp_ACTION_FREEZE:
		return s.freeze(b, namespace, c)
	case kvdv1.WriteBackOp_ACTION_FINISH:
		state.Index = c.Version
		if hasOutstandingRequests(c, 1) {
			state.UnsettledUntilUnixMs = op.GetSettledUnixMs()
		}
		return s.finish(b, index, namespace, c, state)
	case kvdv1.WriteBackOp_ACTION_DISCARD:
		if err := s.guardSourceDelete(b, namespace, c); err != nil {
			return err
		}
		if origin == nil && (known == nil || known.Seen != 0) {
			return s.discardUnknown(b, index, namespace, c)
		}
		if origin == nil {
			state = known
		}
		if hasOutstandingRequests(c, 0) {
			state.UnsettledUntilUnixMs = op.GetSettledUnixMs()
		}
		return s.discard(b, index, namespace, c, state)
	case kvdv1.WriteBackOp_ACTION_OVERWRITE:
		c.Condition = kvdv1.Change_CONDITION_NONE
	case kvdv1.WriteBackOp_ACTION_SET_UPLOAD_ID:
		c.UploadId = step.GetUploadId()
		c.PartTags = nil
	case kvdv1.WriteBackOp_ACTION_SET_PARTS:
		if c.UploadId == step.GetUploadId() {
			setPartTags(c, step.GetParts())
		}
	case kvdv1.WriteBackOp_ACTION_ATTEMPT:
		c.Attempts++
		c.ReplacesOutside = c.ReplacesOutside || step.GetReplacesOutside()
		if known == nil || known.Seen != 0 || !bytes.Equal(known.Version, state.Version) {
			if err := putRecord(b, auxOrigin, c.Key, state); err != nil {
				return err
			}
		}
	case kvdv1.WriteBackOp_ACTION_ANSWERED:
		// c.Attempts counts the requests that may have been sent to store this write in the origin,
		// and the origin has just rejected the latest. If that was the only one, none can still
		// take effect, so reset the count. Otherwise do not decrement it: once the origin has the
		// write, a count of one is taken to mean that no request is in flight, but an earlier,
		// unanswered request may still arrive and overwrite a later write.
		if c.Attempts == 1 {
			c.Attempts = 0
		}
	default:
		return fmt.Errorf("%w: unknown write-back action %v; upgrade kvd on this node", engine.ErrFormat, step.GetAction())
	}
	return s.saveChange(b, namespace, c)
}

// setPartTags records that the origin has the given parts of c's multipart upload.
func setPartTags(c *kvdv1.Change, parts []*kvdv1.WriteBackOp_Part) {
	for _, p := range parts {
		number := int(p.GetNumber())
		for len(c.PartTags) < number {
			c.PartTags = append(c.PartTags, "")
		}
		c.PartTags[number-1] = p.GetTag()
	}
}

// hasOutstandingRequests reports whether the origin may still apply a request that was sent to
// upload c. applied is the number of those requests that are known to have taken effect. The result
// is false if c was sent as a multipart upload, because such an upload is completed or aborted
// before c leaves the queue, after which a delayed request has no effect.
func hasOutstandingRequests(c *kvdv1.Change, applied uint32) bool {
	return c.Attempts > applied && c.UploadId == ""
}

// finish removes the write c from the upload queue because it has reached the origin, and records
// state as the description of the origin's object. If the key still has the value that c wrote,
// finish adds that value to the list of those that can be evicted from the cluster.
func (s *Shard) finish(
	b *engine.Batch, index uint64, namespace uint32, c *kvdv1.Change, state *kvdv1.OriginState,
) error {
	if err := errors.Join(s.dequeue(b, namespace, c), putRecord(b, auxOrigin, c.Key, state)); err != nil {
		return err
	}
	if err := s.resolveReplaced(b, namespace, c); err != nil {
		return err
	}
	if c.ReplacesOutside {
		if err := countReplacement(b, namespace, c.Key); err != nil {
			return err
		}
	}
	if len(c.Stub) > 0 {
		return s.finishServerSideCopy(b, index, namespace, c, state)
	}
	current, _, _, err := b.Stat(namespace, c.Key)
	if err != nil || current.Version != c.Version || len(state.Version) == 0 {
		return err
	}
	clean := &kvdv1.Change{Index: c.Version, Key: c.Key, Size: c.Size}
	s.usage.addChange(namespace, auxClean, clean, +1)
	return putRecord(b, auxClean, changeKey(namespace, clean.Index), clean)
}

func countReplacement(b *engine.Batch, namespace uint32, key []byte) error {
	r, err := loadReplacements(b, namespace)
	if err != nil {
		return err
	}
	r.Objects++
	r.LastKey = layout.WriteBackName(key)
	return putRecord(b, auxReplacements, layout.WatermarkKey(namespace), r)
}

// discard removes the write c from the upload queue without uploading it. If c is its key's latest
// write, the key is set to point to the origin's object, which state describes, or to a tombstone
// if there is no object. Simply deleting the key would make reads fall back to cached metadata of
// the origin, which may name an older version of the object.
func (s *Shard) discard(
	b *engine.Batch, index uint64, namespace uint32, c *kvdv1.Change, state *kvdv1.OriginState,
) error {
	if c.Next == 0 {
		state.Index = cmp.Or(state.Index, index)
	}
	if err := errors.Join(s.dequeue(b, namespace, c), putRecord(b, auxOrigin, c.Key, state)); err != nil {
		return err
	}
	if c.Next != 0 {
		return nil
	}
	return s.storePlaceholder(b, index, namespace, c.Key, state)
}

// storePlaceholder gives a key a new version that stands for what the origin has.
func (s *Shard) storePlaceholder(
	b *engine.Batch, index uint64, namespace uint32, key []byte, state *kvdv1.OriginState,
) error {
	v := s.placeholder(namespace, key, state)
	v.Version = index
	v.ModTime = state.ModifiedUnixMs
	return s.replace(b, index, namespace, key, v)
}

// discardUnknown removes the write c from the upload queue without uploading it, for a key whose
// version in the origin is not known. If c is the key's latest write, it also deletes the key from
// the shard, so that reads see the origin as they did before the key was written. That is safe
// because no request to modify the origin's object has been sent.
func (s *Shard) discardUnknown(b *engine.Batch, index uint64, namespace uint32, c *kvdv1.Change) error {
	if err := s.dequeue(b, namespace, c); err != nil || c.Next != 0 {
		return err
	}
	return s.remove(b, index, namespace, c.Key, 0, layout.StateDeleted)
}

// placeholder returns a value that stands for what the origin has under a key: a stub that points
// to the object, or a tombstone if there is no object.
func (s *Shard) placeholder(namespace uint32, key []byte, state *kvdv1.OriginState) engine.Value {
	m := layout.Tombstone()
	if len(state.GetVersion()) > 0 {
		scope := layout.CacheScope{Seed: s.cfg.HashSeed, Namespace: namespace}
		m = scope.Manifest(layout.WriteBackName(key), string(state.GetVersion()), state.GetSize())
	}
	return engine.Value{Data: m.Encode(), Flags: layout.FlagManifest}
}

// evictClean frees a value that the origin has too. It leaves a stub with the same version, time,
// attributes and ETag.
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

// forget removes the cluster's record of a key, so that reads of the key go to the origin again. It
// does nothing if the key no longer has the given version or has changes.
func (s *Shard) forget(b *engine.Batch, index uint64, namespace uint32, key []byte, version uint64) error {
	if clean, err := isCleanAt(b, namespace, key, version); !clean {
		return err
	}
	return s.remove(b, index, namespace, key, 0, layout.StateDeleted)
}

// correct replaces a key's record by one that stands for the step's origin state. It does nothing
// if the key no longer has the step's version or has changes.
func (s *Shard) correct(b *engine.Batch, index uint64, namespace uint32, step *kvdv1.WriteBackOp_Step) error {
	key := step.GetKey()
	if clean, err := isCleanAt(b, namespace, key, step.GetIndex()); !clean {
		return err
	}
	known, err := loadOriginState(b, key)
	if err != nil {
		return err
	}
	state := nextOriginState(known, step.GetOrigin())
	state.Index = index
	return errors.Join(
		s.dropClean(b, namespace, step.GetIndex()),
		putRecord(b, auxOrigin, key, state),
		s.storePlaceholder(b, index, namespace, key, state),
		s.advanceWatermark(b, index, namespace),
	)
}

// isCleanAt reports whether a key has a clean record with the given version.
func isCleanAt(r stateReader, namespace uint32, key []byte, version uint64) (bool, error) {
	// The watermark's key is no record, and the namespace's losses would be forgotten with it.
	if !layout.IsWriteBackKey(key) || bytes.Equal(key, layout.WatermarkKey(namespace)) {
		return false, nil
	}
	record, err := loadKeyRecord(r, namespace, key)
	return err == nil && version != 0 && record.Version == version && !record.Dirty, err
}

// nextOriginState returns a key's origin state after the leader has found an object there. That
// does not settle earlier requests.
func nextOriginState(known, found *kvdv1.OriginState) *kvdv1.OriginState {
	return &kvdv1.OriginState{
		Version:              found.GetVersion(),
		Size:                 found.GetSize(),
		ModifiedUnixMs:       found.GetModifiedUnixMs(),
		UnsettledUntilUnixMs: known.GetUnsettledUntilUnixMs(),
	}
}

// advanceWatermark moves the watermarks of a namespace and its directories to just before their
// oldest queued changes. Where there is none, the watermark becomes index, the index of the entry
// that is being applied.
func (s *Shard) advanceWatermark(b *engine.Batch, index uint64, namespace uint32) error {
	var behind []layout.DirectoryWatermark
	for _, d := range s.Queue(namespace).Directories("", math.MaxUint64) {
		behind = append(behind, layout.DirectoryWatermark{Directory: d.Name, Index: d.Oldest - 1})
	}
	v := engine.Value{Data: layout.EncodeWatermarks(behind, index), Version: index}
	return s.replace(b, index, namespace, layout.WatermarkKey(namespace), v)
}

// subtractWriteBackKeys subtracts a snapshot's write-back keys, those that are uploaded to an
// origin, from the key and byte counts in m.
func subtractWriteBackKeys(snap *engine.Snapshot, m *engine.Meta) (err error) {
	// Write-back keys are adjacent within each namespace, so each iteration seeks to those of one
	// namespace and stops at the first other key.
	for next := new(engine.Position); next != nil && err == nil; {
		from := &engine.Position{Namespace: next.Namespace, Key: []byte(layout.WriteBackPrefix)}
		next = nil
		err = snap.KeyValues(from, func(namespace uint32, key []byte, v engine.Value) (bool, error) {
			if namespace == from.Namespace && layout.IsWriteBackKey(key) {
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
