package writeback

import (
	"context"
	"errors"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// errSourceLost means that a server-side copy is impossible, because its source object has changed
// and the cluster does not have the bytes either.
var errSourceLost = errors.New("was changed or deleted outside kvd before the origin had copied it")

// copyFromStub fills the task's multipart upload by having the origin copy one of its own objects.
// It is used when a client has copied or renamed a value whose bytes only the origin has, so that
// the queue holds a stub instead of data. It records all parts in one step (see awaitcopy.go).
func (t *task) copyFromStub(ctx context.Context) error {
	if t.parts != nil {
		return nil
	}
	m, err := layout.DecodeManifest(t.change.Stub)
	if err != nil {
		return err
	}
	source := origin.Object{Key: m.OriginKey, Version: m.OriginVersion, Size: m.Size}
	parts, err := t.origin.CopyParts(ctx, t.upload, source)
	if err != nil && ctx.Err() == nil {
		parts, err = t.relay(ctx, source, err)
	}
	if err != nil {
		return err
	}
	step := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_SET_PARTS, UploadId: t.upload.ID}
	for i, p := range parts {
		step.Parts = append(step.Parts, &kvdv1.WriteBackOp_Part{Number: uint32(i + 1), Tag: p.Tag})
	}
	if err := t.commit(ctx, step); err != nil {
		return err
	}
	t.parts = parts
	t.sent.Store(t.change.Size)
	return nil
}

// relay downloads an object and uploads it again as the task's parts, after a server-side copy has
// failed with copyErr. A store that cannot copy may give any reason, even that the source has
// changed, so relay inspects the source to find out whether it really has.
func (t *task) relay(ctx context.Context, source origin.Object, copyErr error) ([]origin.Part, error) {
	current, _, err := inspect(ctx, t.origin, source.Key)
	if err != nil {
		return nil, err
	}
	if string(current.Version) != source.Version {
		return nil, fmt.Errorf("%q is a copy of %q, which %w", t.key(), source.Key, errSourceLost)
	}
	t.log.Info("the origin failed to copy an object; will download and upload it", "key", t.key(), "err", copyErr)
	// The parts go to a new multipart upload, because a part of the failed server-side copy may
	// still arrive in the old one.
	if err := t.createUpload(ctx); err != nil {
		return nil, err
	}
	return t.origin.RelayParts(ctx, t.upload, source)
}

// isSourceLost reports whether the origin no longer has the object that c is to be copied from.
func (u *uploader) isSourceLost(ctx context.Context, c *kvdv1.Change) (bool, error) {
	m, err := layout.DecodeManifest(c.Stub)
	if err != nil {
		return false, err
	}
	current, _, err := inspect(ctx, u.origin, m.OriginKey)
	if err != nil {
		return false, err
	}
	return string(current.Version) != m.OriginVersion, nil
}

// checkDependentCopies returns a status error if dropping c from the upload queue would lose the
// value of another key. For example, c copies the origin object A to B, a later change copies B to
// C, and a delete of A is queued. Both copies need A's object, but the delete waits only for c.
// Without c, the object could be deleted before it has been copied to C.
func (u *uploader) checkDependentCopies(ctx context.Context, c *kvdv1.Change) error {
	dependent, err := u.dependentCopy(c)
	if dependent == nil {
		return err
	}
	sourceChanges, err := u.queue.ChangesOf(c.SourceKey)
	if len(sourceChanges) == 0 {
		return err
	}
	// c and another change both copy the same origin object. Dropping c from the upload queue is
	// refused only because that object could then be overwritten or deleted before the other change
	// has copied it. If the object is already gone, c may therefore be dropped. If the lookup
	// fails, the object is assumed to exist.
	if lost, _ := u.isSourceLost(ctx, c); lost {
		return nil
	}
	return rpcerr.Invalid("discarding %q would also lose %q, a copy of it that the origin has yet to make; "+
		"download that if you need it, and first run %s",
		layout.WriteBackName(c.Key), layout.WriteBackName(dependent.Key),
		kv.ResolveKeyCommand(u.url, string(layout.WriteBackName(dependent.Key)), "--discard"))
}

// dependentCopy returns a change whose value was copied from c's and refers to the same origin
// object, or nil. The operator has to discard that change's key before c's. Keys that also have a
// queued change older than c are ignored, or two keys could each have to be discarded first.
func (u *uploader) dependentCopy(c *kvdv1.Change) (*kvdv1.Change, error) {
	for _, index := range c.Copies {
		other, err := u.queue.Change(index)
		if err != nil {
			return nil, err
		}
		if other == nil {
			continue
		}
		changes, err := u.queue.ChangesOf(other.Key)
		if err != nil {
			return nil, err
		}
		if len(changes) > 0 && changes[0].Index > c.Index {
			return other, nil
		}
	}
	return nil, nil
}
