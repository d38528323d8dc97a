package origin

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
)

// Ignored conditions
//
// Some buckets accept the condition of a request and ignore it, for some kinds of request. No
// response shows that. So before the first write of each kind that relies on its condition, an
// Origin tries to change a hidden object under conditions that do not hold.

// falseVersion is well formed in every bucket, but no object has it.
const falseVersion = "1"

// A changeKind is a kind of request that changes a key.
type changeKind int

const (
	putChange changeKind = iota
	completeChange
	deleteChange
)

func (k changeKind) String() string { return [...]string{"a put", "a multipart upload", "a delete"}[k] }

// checkEnforced returns [ErrNotAtomic] if w requires a condition that the bucket would not enforce.
// An append that completes an upload goes ahead, but is told through [Write.ConditionDropped].
// So does a delete, because moves end with one, and few services enforce its condition.
func (o *Origin) checkEnforced(ctx context.Context, kind changeKind, w Write) error {
	relies := w.RequireCondition || (w.AtMostOnce && kind == completeChange)
	if !relies || o.location.Bucket == "" || IsHidden(w.Key) {
		return nil
	}
	enforced, err := o.enforces(ctx, kind, dirPrefix(w.Key))
	switch {
	case err != nil:
		return fmt.Errorf("test whether the store enforces conditions: %w", err)
	case enforced:
	case w.RequireCondition && kind != deleteChange:
		return fmt.Errorf("%w: it does not enforce that of %v; omit the condition, or use a cluster", ErrNotAtomic, kind)
	case w.ConditionDropped != nil:
		w.ConditionDropped()
	}
	return nil
}

// enforces reports whether the bucket enforces the conditions of a kind of change. If that is not
// known yet, it finds out in dir, where the caller may write. Concurrent first calls each do so.
func (o *Origin) enforces(ctx context.Context, kind changeKind, dir string) (bool, error) {
	if enforced, ok := o.enforced.Load(kind); ok {
		return enforced.(bool), nil
	}
	probe := Write{Key: dir + NewTempKey(), ID: rand.Text(), Approve: func(Object, string) error { return nil }}
	mayDelete, err := o.mayDelete(ctx, probe.Key)
	if err != nil {
		return false, err
	}
	if mayDelete {
		defer func() { _ = o.delete(ctx, probe) }() // a probe that remains is hidden and empty
		_, err = o.put(ctx, probe, InMemory())
	} else {
		probe.Key = dir + markKey(probeMarkID)
		err = o.putMark(ctx, dir, probeMarkID)
	}
	if err != nil {
		return false, err
	}
	enforced, err := o.refusesChange(ctx, kind, probe.Key, falseVersion)
	if enforced && kind != deleteChange {
		enforced, err = o.refusesChange(ctx, kind, probe.Key, "")
	}
	if err == nil {
		o.enforced.Store(kind, enforced)
	}
	return enforced, err
}

// refusesChange reports whether the bucket refuses to change a hidden object because it does not
// have the given version.
func (o *Origin) refusesChange(ctx context.Context, kind changeKind, key, version string) (bool, error) {
	w := Write{Key: key, ID: rand.Text(), Replaces: version, RequireCondition: true}
	var err error
	switch kind {
	case putChange:
		err = o.invisibleWrite(ctx, key, func(ctx context.Context) error {
			_, err := o.putRequest(InMemory())(ctx, w)
			return err
		})
	case completeChange:
		err = o.uploadProbe(ctx, w)
	case deleteChange:
		err = o.invisibleWrite(ctx, key, func(ctx context.Context) error { return o.driver.Delete(ctx, w) })
	}
	tookEffect := errors.Is(err, ErrNoUpload) || errors.Is(err, ErrNotFound) // in an earlier attempt
	switch {
	case errors.Is(err, ErrChanged), errors.Is(err, ErrOvertaken):
		return true, nil
	case errors.Is(err, ErrNotAtomic): // the driver reports each rejection
		return true, nil
	case tookEffect:
		return false, nil
	}
	return false, err
}

// uploadProbe writes a hidden object as an upload of one part, without inspecting its key.
func (o *Origin) uploadProbe(ctx context.Context, w Write) error {
	upload, err := o.CreateAnyUpload(ctx, w)
	if err != nil {
		return err
	}
	defer func() { _ = o.Abort(ctx, upload) }() // the outcome is known without it
	part, err := o.PutPart(ctx, upload, Part{Number: 1}, []byte(markContents))
	if err != nil {
		return err
	}
	return o.invisibleWrite(ctx, w.Key, func(ctx context.Context) error {
		_, err := o.driver.Complete(ctx, w, upload, []Part{part})
		return err
	})
}
