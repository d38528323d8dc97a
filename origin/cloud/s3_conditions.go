package cloud

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/kvd-io/kvd/origin"
)

// Conditions
//
// Services that imitate S3 mishandle the conditions of writes in several ways, and differently for
// each kind of request. Some answer that they do not implement them, or that the request is invalid.
// Ceph 16 compares If-Match with an ETag that has no quotes, so the standard form never holds.
//
// A refusal is therefore believed only once the service has accepted a condition of that kind. Until
// then, the driver looks at the key. If the condition holds, it repeats the request with a bare ETag
// and, after another such refusal, without the condition. The service is then like one that ignores
// conditions: only origin.Origin's inspection protects other writers. A write that requires its
// condition fails instead.
//
// Another writer that changes a key and changes it back can make a correct refusal look wrong. So
// later writes go without a condition only if the service has called it unimplemented or invalid.

// A writeKind is a kind of request with a condition.
type writeKind int

const (
	putIfAbsent writeKind = iota
	putIfMatch
	completeIfAbsent
	completeIfMatch
	deleteIfMatch
	writeKinds
)

// A conditionForm is a way to put the condition of a write into a request.
type conditionForm int32

const (
	unknownForm conditionForm = iota
	quotedETag
	bareETag
	noCondition
)

// headers returns the condition that a key has a version or, if that is empty, does not exist.
func (f conditionForm) headers(version string) (ifMatch, ifNoneMatch *string) {
	switch {
	case f == noCondition:
		return nil, nil
	case version == "":
		return nil, new("*")
	case f == bareETag:
		return &version, nil
	}
	return quote(version), nil
}

// conditionForms holds the form that a service has accepted for each kind of request.
type conditionForms [writeKinds]atomic.Int32

func (f *conditionForms) load(kind writeKind) conditionForm        { return conditionForm(f[kind].Load()) }
func (f *conditionForms) store(kind writeKind, form conditionForm) { f[kind].Store(int32(form)) }

// A conditionalRequest sends a request with the given headers, which may be nil.
type conditionalRequest func(ifMatch, ifNoneMatch *string) error

// conditionally sends a request with the condition of w, in a form that the service accepts.
func (b *s3Bucket) conditionally(ctx context.Context, kind writeKind, w origin.Write, send conditionalRequest) error {
	if w.Unconditional {
		return send(nil, nil)
	}
	switch form := b.conditions.load(kind); form {
	case quotedETag, bareETag:
		return send(form.headers(w.Replaces))
	case noCondition:
		return sendUnconditionally(w, send, errRejectedBefore)
	case unknownForm:
	}
	var refusal error
	for _, form := range []conditionForm{quotedETag, bareETag} {
		refusal = send(form.headers(w.Replaces))
		if refusal == nil {
			b.conditions.store(kind, form)
			return nil
		}
		if errors.Is(refusal, errNotImplemented) {
			break
		}
		if !errors.Is(refusal, origin.ErrChanged) && !errors.Is(refusal, errInvalidRequest) {
			return refusal
		}
		if err := b.checkCondition(ctx, w, refusal); err != nil {
			return err
		}
	}
	err := sendUnconditionally(w, send, refusal) // this fails too if the service has rejected something else
	if err == nil && !errors.Is(refusal, origin.ErrChanged) {
		b.conditions.store(kind, noCondition)
	}
	return err
}

// checkCondition returns [origin.ErrChanged] unless the condition of a refused write holds. The
// error also wraps the refusal, which may have had another cause.
func (b *s3Bucket) checkCondition(ctx context.Context, w origin.Write, refusal error) error {
	current, _, err := b.head(ctx, w.Key, "")
	if errors.Is(err, origin.ErrDenied) {
		return refusal // a role that may not read has to believe it
	}
	if err != nil && !errors.Is(err, origin.ErrNotFound) {
		return origin.Answered(err)
	}
	if current.Version != w.Replaces {
		return errors.Join(origin.ErrChanged, refusal)
	}
	return nil
}

var errRejectedBefore = errors.New("it has accepted such a request only without one")

func sendUnconditionally(w origin.Write, send conditionalRequest, refusal error) error {
	if w.Exclusive || w.RequireCondition {
		// The refusal is not wrapped, because it may claim that the key has changed.
		return fmt.Errorf("%w: it rejects a request with a condition (%v)", origin.ErrNotAtomic, refusal)
	}
	err := send(noCondition.headers(""))
	if err == nil && w.ConditionDropped != nil {
		w.ConditionDropped()
	}
	return err
}
