package writeback

import (
	"context"
	"errors"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// errSourceLost means that neither the cluster nor the origin has the bytes of a copy.
var errSourceLost = errors.New("was changed or deleted outside kvd before the origin had copied it")

// copyFromStub fills the task's upload from the origin object that its change borrows.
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
	t.parts = parts
	t.sent.Store(t.change.Size)
	return nil
}

// relay downloads and uploads a source that the store has failed to copy. Stores that cannot copy give all
// kinds of reasons, even that the source has changed, so only an inspection decides that.
func (t *task) relay(ctx context.Context, source origin.Object, copyErr error) ([]origin.Part, error) {
	current, _, err := inspect(ctx, t.origin, source.Key)
	if err != nil {
		return nil, err
	}
	if string(current.Version) != source.Version {
		return nil, fmt.Errorf("%q is a copy of %q, which %w", t.key(), source.Key, errSourceLost)
	}
	t.log.Info("the origin failed to copy an object; will download and upload it", "key", t.key(), "err", copyErr)
	if err := t.createUpload(ctx); err != nil { // a part of the failed copy may still arrive
		return nil, err
	}
	return t.origin.RelayParts(ctx, t.upload, source)
}

// isSourceLost reports whether the origin no longer has the object that c borrows.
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

// checkDependentCopies returns a status error if discarding c would lose the value of another key. A copy of c
// borrows the same object, and only c keeps the queued changes of its source from replacing that.
func (u *uploader) checkDependentCopies(ctx context.Context, c *kvdv1.Change) error {
	dependent, err := u.dependentCopy(c)
	if dependent == nil {
		return err
	}
	sourceChanges, err := u.queue.ChangesOf(c.SourceKey)
	if len(sourceChanges) == 0 {
		return err
	}
	if lost, _ := u.isSourceLost(ctx, c); lost { // in doubt, it is not
		return nil
	}
	return rpcerr.Invalid("discarding %q would also lose %q, a copy of it that the origin has yet to make; "+
		"download that if you need it, and first run kvctl -n %s resolve %[2]q --discard",
		layout.WrittenName(c.Key), layout.WrittenName(dependent.Key), u.name)
}

// dependentCopy returns a queued copy of c, or nil. It ignores the keys that have a change before c, so
// that two keys never wait for each other to be discarded.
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
