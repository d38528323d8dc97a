package fsm

import (
	"bytes"
	"cmp"
	"errors"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// A copy of a value that only the origin has is a stub that borrows its source's object, until the origin
// has made the copy. See docs/adr/0034-attributes.md.
//
// Invariants:
//
//  1. A queued change with a stub borrows the object of its source key or, if that key's value was itself
//     borrowed and is still queued, the object which that value borrows.
//  2. No later change of the source key reaches the origin before the copy. Package writeback sees to that.

// putFromSource applies a put that has no value of its own.
func (s *Shard) putFromSource(b *engine.Batch, index uint64, now int64, op *kvdv1.PutOp) (WriteResult, error) {
	source, stored, err := b.Get(op.GetNamespaceId(), op.GetSourceKey())
	if err != nil {
		return WriteResult{}, err
	}
	if !stored {
		source = s.placeholder(op.GetNamespaceId(), op.GetSourceKey(), originStateOf(op.GetSource()))
		m, _ := manifestOf(source)
		source.Version = m.ID.ObjectVersion()
	}
	onItself := bytes.Equal(op.GetKey(), op.GetSourceKey())
	switch {
	case source.Version != op.GetSource().GetVersion(), IsTombstone(source), !onItself && !IsPlaceholder(source):
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_SHARED}, nil
	case !onItself:
		return s.put(b, index, now, withSourceStub(op, source))
	case conflicts(op.GetPrecondition(), source, true):
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT, Version: source.Version}, nil
	}
	source.ModTime = cmp.Or(op.GetModifiedUnixMs(), now)
	if stored {
		err = s.rewrite(b, index, op.GetNamespaceId(), op.GetKey(), source)
	} else {
		source.Version = index
		err = s.addStub(b, op, source)
	}
	return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: source.Version}, err
}

func originStateOf(source *kvdv1.CopySource) *kvdv1.OriginState {
	return &kvdv1.OriginState{Version: source.GetOriginVersion(), Size: source.GetSize()}
}

// borrowing returns op with a value that borrows the object of the given stub, and has its ETag.
func withSourceStub(op *kvdv1.PutOp, source engine.Value) *kvdv1.PutOp {
	m, _ := manifestOf(source)
	m.OriginKey = cmp.Or(m.OriginKey, string(layout.WrittenName(op.GetSourceKey())))
	// Both were validated before they were proposed.
	inherited, _ := layout.DecodeAttributes(source.Attributes)
	attributes, _ := layout.DecodeAttributes(op.GetAttributes())
	attributes.ETag = cmp.Or(inherited.ETag, m.ETag())

	op = proto.CloneOf(op)
	op.Value = m.Encode()
	op.Manifest = true
	op.Attributes = attributes.Encode()
	op.Log = false
	return op
}

// rewrite stores another form of a key's value, which keeps its version and its chunks.
func (s *Shard) rewrite(b *engine.Batch, index uint64, namespace uint32, key []byte, v engine.Value) error {
	old, size, _, err := b.Stat(namespace, key)
	if err != nil {
		return err
	}
	s.usage.add(namespace, key, chargedSize(old, size), -1)
	_, err = s.store(b, index, namespace, key, v)
	return err
}

// addStub gives an origin object, the source of op, a record that is clean from the start.
func (s *Shard) addStub(b *engine.Batch, op *kvdv1.PutOp, stub engine.Value) error {
	if _, err := s.store(b, stub.Version, op.GetNamespaceId(), op.GetKey(), stub); err != nil {
		return err
	}
	state := originStateOf(op.GetSource())
	state.Index = stub.Version
	if err := putRecord(b, auxOrigin, op.GetKey(), state); err != nil {
		return err
	}
	return s.advanceWatermark(b, stub.Version, op.GetNamespaceId())
}

// enqueueBorrowed completes and queues the change of a put that borrowing has returned.
func (s *Shard) enqueueServerSideCopy(b *engine.Batch, op *kvdv1.PutOp, c *kvdv1.Change, m layout.Manifest) error {
	c.Size = m.Size
	c.Stub = op.GetValue()
	c.SourceKey = op.GetSourceKey()
	c.SourceIndex = op.GetSource().GetVersion()
	// A change with a stub is never merged, so its index is its version.
	source, err := loadChange(b, auxChange, op.GetNamespaceId(), c.SourceIndex)
	if err != nil {
		return err
	}
	if len(source.GetStub()) > 0 {
		source.Copies = append(source.Copies, c.Index)
		if err := s.saveChange(b, op.GetNamespaceId(), source); err != nil {
			return err
		}
	}
	return s.enqueue(b, op, c, c.Stub)
}

// finishBorrowed moves the value of a change, and all copies of that, to the object that it has become.
func (s *Shard) finishServerSideCopy(
	b *engine.Batch, index uint64, namespace uint32, c *kvdv1.Change, state *kvdv1.OriginState,
) error {
	own := s.placeholder(namespace, c.Key, state)
	if err := s.setStub(b, index, namespace, c, own.Data); err != nil {
		return err
	}
	m, _ := manifestOf(own)
	m.OriginKey = string(layout.WrittenName(c.Key))
	shared := m.Encode()
	for pending := c.Copies; len(pending) > 0; pending = pending[1:] {
		other, err := loadChange(b, auxChange, namespace, pending[0])
		if err != nil {
			return err
		}
		if other == nil { // it was discarded
			continue
		}
		other.Stub = shared
		if err := errors.Join(
			s.saveChange(b, namespace, other), s.setStub(b, index, namespace, other, shared),
		); err != nil {
			return err
		}
		pending = append(pending, other.Copies...)
	}
	return nil
}

// setStub replaces the manifest of a change's key, if that still has the change's value.
func (s *Shard) setStub(b *engine.Batch, index uint64, namespace uint32, c *kvdv1.Change, manifest []byte) error {
	v, _, _, err := b.Stat(namespace, c.Key)
	if err != nil || v.Version != c.Version {
		return err
	}
	v.Data = manifest
	return s.rewrite(b, index, namespace, c.Key, v)
}

// spareSource is called when c is discarded. If it was half of a rename that failed because another program
// had replaced the source, the other half must not delete that program's object unasked.
func (s *Shard) guardSourceDelete(b *engine.Batch, namespace uint32, c *kvdv1.Change) error {
	if len(c.Stub) == 0 {
		return nil
	}
	changes, err := changesOf(b, namespace, c.SourceKey)
	if err != nil || len(changes) == 0 {
		return err
	}
	first := changes[0]
	if !first.Delete || first.Condition != kvdv1.Change_CONDITION_UNTIL_STALE {
		return nil
	}
	first.Condition = kvdv1.Change_CONDITION_KNOWN_OR_GONE
	return s.saveChange(b, namespace, first)
}
