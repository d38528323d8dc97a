package writeback

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// errSourceLost means that neither the cluster nor the origin has the bytes of a copy.
var errSourceLost = errors.New("was changed or deleted outside kvd before the origin had copied it")

// copyBorrowed fills the task's upload from the origin object that its change borrows.
func (t *task) copyBorrowed(ctx context.Context) error {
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
