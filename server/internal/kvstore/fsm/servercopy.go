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

// Server-side copies
//
// A client may copy or rename a key whose bytes only the origin has. Reading the object and writing
// it back would take minutes for a checkpoint. Instead, the destination key gets a stub that names
// the source's object and its version, and the origin is later asked for a server-side copy.
// writeback.go defines stubs and changes.
//
//  1. putFromSource checks that the source still has the version that the client saw, and stores
//     the stub. The destination is readable at once. It can never yield other bytes, because the
//     stub names a version.
//  2. enqueueServerSideCopy queues the change. If the source is itself waiting for a server-side
//     copy, the new stub names the same object as the source's stub, and the source's change lists
//     the new change in its Copies field.
//  3. Once the origin has made the object, finishServerSideCopy points the destination's stub to
//     it, and also the stubs of all changes that were copied from the destination.
//
// For example, a client renames a to b and then b to c while the origin is down. The stubs of b and
// c both name object a. When object b exists, both stubs are changed to name b, and only then may
// the queued delete of a proceed.
//
// Invariants:
//
//  1. A queued change with a stub names the object of its source key or, if that key is itself
//     waiting for a server-side copy, the object that the source's stub names. Every stub thus
//     names an object that the origin has.
//  2. No later change of the source key reaches the origin before the server-side copy, because it
//     would destroy the object that the copy's readers need. Package writeback enforces this order,
//     and protects the copy from other programs.

// Detach returns a source key that has the same name as key, but belongs to no namespace. It has no record and no
// changes, so a copy treats it like the object of another program: neither waits for the other's job, and
// they are not rolled back together.
func Detach(key []byte) []byte { return layout.WriteBackKey(0, layout.WriteBackName(key)) }

// IsDetached reports whether key is a result of Detach.
func IsDetached(key []byte) bool { return bytes.HasPrefix(key, layout.WriteBackKey(0, nil)) }

// putFromSource applies a put that copies op's source key, whose bytes only the origin has. If the
// source is the destination itself, the put only sets the modification time and uploads nothing.
// The outcome NOT_SHARED means that the source has changed since the client looked it up, or that
// the cluster stores the source's bytes rather than just a stub.
func (s *Shard) putFromSource(b *engine.Batch, index uint64, now int64, op *kvdv1.PutOp) (WriteResult, error) {
	source, stored, err := b.Get(op.GetNamespaceId(), op.GetSourceKey())
	if err != nil {
		return WriteResult{}, err
	}
	if !stored {
		source = s.placeholder(op.GetNamespaceId(), op.GetSourceKey(), originStateOf(op.GetSource()))
		m, _ := manifestOf(source)
		source.Version = m.ObjectVersion()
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

// withSourceStub returns a clone of op whose value is a stub. It names the same object as source,
// and has the same ETag.
func withSourceStub(op *kvdv1.PutOp, source engine.Value) *kvdv1.PutOp {
	m, _ := manifestOf(source)
	m.OriginKey = cmp.Or(m.OriginKey, string(layout.WriteBackName(op.GetSourceKey())))
	// Both sets of attributes were validated before they were proposed, so decoding cannot fail.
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

// rewrite replaces a key's stored value with v, which must represent the same contents, for example
// with another modification time or origin object. Unlike a put, it assigns no new version and does
// not release the old value's chunks.
func (s *Shard) rewrite(b *engine.Batch, index uint64, namespace uint32, key []byte, v engine.Value) error {
	old, size, _, err := b.Stat(namespace, key)
	if err != nil {
		return err
	}
	s.usage.add(namespace, key, chargedSize(old, size), -1)
	_, err = s.store(b, index, namespace, key, v)
	return err
}

// addStub stores under op's key a stub for an object that exists only in the origin. Clients regard
// a value as uploaded once the upload queue's watermark has reached its version. A stub needs no
// upload that would advance the watermark later, so addStub advances it now, as far as older
// changes allow.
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

// enqueueServerSideCopy queues change c for a put that asks the origin to copy another key's
// object, which m names. If the source key is itself waiting for such a copy, the source's change
// records c as depending on it.
func (s *Shard) enqueueServerSideCopy(b *engine.Batch, op *kvdv1.PutOp, c *kvdv1.Change, m layout.Manifest) error {
	c.Size = m.Size
	c.Stub = op.GetValue()
	c.SourceKey = op.GetSourceKey()
	c.SourceIndex = op.GetSource().GetVersion()
	// Find out whether the source key is itself waiting for the origin to copy an object. The
	// upload queue is keyed by Raft log index, but only the source's version is known. A change's
	// version equals its index unless a later put was merged into it, and puts are never merged
	// into server-side copies, so the version serves as the index.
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

// finishServerSideCopy is called when the origin has made the server-side copy that c asked for.
// Until now, c's key and all queued copies of that key, direct or indirect, have pointed to the
// source object. It points them to the new object, so that they stay readable once the source
// object is deleted.
func (s *Shard) finishServerSideCopy(
	b *engine.Batch, index uint64, namespace uint32, c *kvdv1.Change, state *kvdv1.OriginState,
) error {
	own := s.placeholder(namespace, c.Key, state)
	if err := s.setStub(b, index, namespace, c, own.Data); err != nil {
		return err
	}
	m, _ := manifestOf(own)
	m.OriginKey = string(layout.WriteBackName(c.Key))
	shared := m.Encode()
	for pending := c.Copies; len(pending) > 0; pending = pending[1:] {
		other, err := loadChange(b, auxChange, namespace, pending[0])
		if err != nil {
			return err
		}
		if other == nil {
			// This queued copy of the key was dropped from the upload queue, so it no longer needs
			// to be pointed to the new object.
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

// setStub replaces the value of c's key with manifest, which is a stub. It does nothing if the key
// has been written again since c.
func (s *Shard) setStub(b *engine.Batch, index uint64, namespace uint32, c *kvdv1.Change, manifest []byte) error {
	v, _, _, err := b.Stat(namespace, c.Key)
	if err != nil || v.Version != c.Version {
		return err
	}
	v.Data = manifest
	return s.rewrite(b, index, namespace, c.Key, v)
}

// guardSourceDelete is called when c is dropped without reaching the origin. A rename queues a
// server-side copy and then a delete of the source. If c is such a copy, it may have failed because
// another program replaced the source object. guardSourceDelete therefore makes the delete
// conditional on the version that the cluster knew, so that it cannot destroy the other program's
// object.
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
