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
// response shows that. So before the first write that relies on a condition, an Origin tries to
// change a hidden object although that condition does not hold. Each condition has its own verdict,
// because many services gained If-None-Match long before If-Match.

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

// A condition is what a kind of request requires of its key.
type condition struct {
	kind    changeKind
	creates bool // the key must be absent, instead of having a certain version
}

func (c condition) String() string {
	if c.creates {
		return fmt.Sprintf("If-None-Match on %v", c.kind)
	}
	return fmt.Sprintf("If-Match on %v", c.kind)
}

// conditionOf returns the condition on which a write relies. If Approve decides what the write may
// replace, only ProbablyNew shows in advance that the key must be absent.
func conditionOf(kind changeKind, w Write) condition {
	expectsAbsent := w.ProbablyNew || (w.Approve == nil && w.Replaces == "")
	return condition{kind: kind, creates: expectsAbsent && kind != deleteChange}
}

// checkEnforced returns [ErrNotAtomic] if w requires a condition that the bucket would not enforce.
// An append that completes an upload goes ahead, but is told through [Write.ConditionDropped].
// So does a delete, because moves end with one, and few services enforce its condition.
func (o *Origin) checkEnforced(ctx context.Context, kind changeKind, w Write) error {
	relies := w.RequireCondition || (w.AtMostOnce && kind == completeChange)
	if !relies || o.location.Bucket == "" || IsHidden(w.Key) {
		return nil
	}
	c := conditionOf(kind, w)
	enforced, err := o.enforces(ctx, c, dirPrefix(w.Key))
	switch {
	case err != nil:
		return fmt.Errorf("test whether the store enforces conditions: %w", err)
	case enforced:
	case w.RequireCondition && kind != deleteChange:
		return fmt.Errorf("%w: it does not enforce %v; omit the condition, or use a cluster", ErrNotAtomic, c)
	case w.ConditionDropped != nil:
		w.ConditionDropped()
	}
	return nil
}

// enforces reports whether the bucket enforces a condition. If that is not known yet, it finds out
// in dir, where the caller may write. Concurrent first calls each do so.
func (o *Origin) enforces(ctx context.Context, c condition, dir string) (enforced bool, err error) {
	if known, ok := o.enforced.Load(c); ok {
		return known.(bool), nil
	}
	err = o.withScratchObject(ctx, dir, func(key string) (err error) {
		enforced, err = o.testCondition(ctx, c, key)
		return err
	})
	if err == nil {
		o.enforced.Store(c, enforced)
	}
	return enforced, err
}

// withScratchObject calls f with the key of a hidden object in dir, which f may change freely.
func (o *Origin) withScratchObject(ctx context.Context, dir string, f func(key string) error) error {
	probe := replaceAnything(dir + NewTempKey())
	mayDelete, err := o.mayDelete(ctx, probe.Key)
	if err != nil {
		return err
	}
	if mayDelete {
		defer func() { _ = o.delete(ctx, probe) }() // a probe that remains is hidden and small
		_, err = o.put(ctx, probe, InMemory())
	} else {
		probe.Key = dir + markKey(probeMarkID)
		err = o.putMark(ctx, dir, probeMarkID)
	}
	if err != nil {
		return err
	}
	return f(probe.Key)
}

func replaceAnything(key string) Write {
	return Write{Key: key, ID: rand.Text(), Approve: func(Object, string) error { return nil }}
}

// testCondition reports whether the bucket enforces a condition for a hidden object that exists.
func (o *Origin) testCondition(ctx context.Context, c condition, key string) (bool, error) {
	if c.creates {
		return o.refusesChange(ctx, c.kind, key, "")
	}
	refused, err := o.refusesChange(ctx, c.kind, key, falseVersion)
	if !refused || c.kind != putChange {
		return refused, err
	}
	// The service may refuse every If-Match. Other writes find that out from their own request, but
	// a lease would be granted long before its first renewal.
	w := replaceAnything(key)
	w.RequireCondition = true
	_, err = o.put(ctx, w, InMemory([]byte(markContents)))
	if errors.Is(err, ErrNotAtomic) {
		return false, nil
	}
	return err == nil, err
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
