package conn

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/outage"
)

// ErrWriterLost means that a write was begun in a cluster that has since been replaced.
var ErrWriterLost = fmt.Errorf("%w: the cluster was replaced by a successor; start the write again", kvd.ErrUnavailable)

// Retryable reports whether a call that failed with err is safe to repeat and may succeed.
func Retryable(err error) bool {
	if errors.Is(err, kvd.ErrNoRDMA) { // its causes need an operator
		return false
	}
	return errors.Is(err, kvd.ErrUnavailable) || errors.Is(err, kvd.ErrExhausted)
}

// NodeFault reports whether a cache request failed because of the node, so that another may serve
// it. An error from the origin is not the node's fault: it still serves what it has cached.
func NodeFault(err error) bool {
	if errors.Is(err, kvd.ErrOrigin) || errors.Is(err, kvd.ErrReadOnly) {
		return false
	}
	return Retryable(err) || errors.Is(err, kvd.ErrWrongCluster)
}

// Error is a classified RPC failure. It unwraps to Class.
type Error struct {
	Class     error
	Detail    *kvdv1.ErrorDetail // nil if the node sent none
	Message   string
	Ambiguous bool // the request may have taken effect
	TimedOut  bool // no response arrived before the deadline
	// Misconfigured is set if the connection failure suggests a configuration error rather than an
	// overloaded node: the connection was refused, the host name does not exist or TLS negotiation
	// failed.
	Misconfigured bool
	Refused       bool // nothing listens at the address

	reported string // the node's own message, without its address
	cause    string // why the node could not be reached, likewise
}

func (e *Error) Error() string { return e.Message }
func (e *Error) Unwrap() error { return e.Class }

// Is matches kvd.ErrOriginCredentials, which is independent of the class.
func (e *Error) Is(target error) bool {
	return target == kvd.ErrOriginCredentials && e.Detail.GetOriginCredentials()
}

// WithContextError returns err, which then also matches the error of a context if cause does. It is for an error
// that must not wrap all of its cause, or that reports something more useful than a timeout. cause may be nil.
func WithContextError(err, cause error) error {
	for _, ended := range []error{context.Canceled, context.DeadlineExceeded} {
		if errors.Is(cause, ended) {
			return &contextError{err, ended}
		}
	}
	return err
}

type contextError struct {
	error
	ended error
}

func (e *contextError) Unwrap() error        { return e.error }
func (e *contextError) Is(target error) bool { return target == e.ended }

// Cause describes err without the address of the node, if it came from one.
func Cause(err error) string {
	if e, ok := errors.AsType[*Error](err); ok {
		return cmp.Or(e.reported, e.cause, err.Error())
	}
	return err.Error()
}

// ReasonOf returns the reason that the node attached to err, if any.
func ReasonOf(err error) kvdv1.ErrorDetail_Reason {
	var e *Error
	if errors.As(err, &e) {
		return e.Detail.GetReason()
	}
	return kvdv1.ErrorDetail_REASON_UNSPECIFIED
}

// ReportOutage passes err to [outage.Report] if the node has attributed it to an outage of the origin. Each loop
// that waits for an origin calls it.
func ReportOutage(ctx context.Context, err error) {
	if e, ok := errors.AsType[*Error](err); ok && e.Detail.GetOriginOutage() {
		outage.Report(ctx, err)
	}
}

// LeaderHint returns the node ID named by a NOT_LEADER error, or zero.
func LeaderHint(err error) uint64 {
	var e *Error
	if errors.As(err, &e) && e.Detail.GetReason() == kvdv1.ErrorDetail_REASON_NOT_LEADER {
		return e.Detail.GetLeaderNode()
	}
	return 0
}

// RetryAfter returns the backoff that the node requested, or zero.
func RetryAfter(err error) time.Duration {
	var e *Error
	if errors.As(err, &e) {
		return time.Duration(e.Detail.GetRetryAfterMs()) * time.Millisecond
	}
	return 0
}

// Overloaded reports whether a node rejected a request temporarily to apply backpressure.
func Overloaded(err error) bool { return errors.Is(err, kvd.ErrExhausted) && RetryAfter(err) > 0 }

// DeadlineReached reports whether a call ended at or just before ctx's deadline. The margin allows
// for the server timing out first.
func DeadlineReached(ctx context.Context, took time.Duration) bool {
	end, ok := ctx.Deadline()
	return ok && time.Until(end) <= took/10 && !errors.Is(ctx.Err(), context.Canceled)
}

// MayHaveApplied reports whether the failed request may have taken effect.
func MayHaveApplied(err error) bool {
	var e *Error
	return errors.As(err, &e) && e.Ambiguous
}

// Permanent reports whether a request that failed with err would fail again on any node.
func Permanent(err error) bool {
	for _, class := range []error{
		kvd.ErrInvalid, kvd.ErrDenied, kvd.ErrUnknownNamespace, kvd.ErrWrongCluster, kvd.ErrIncompatible, kvd.ErrCorrupt,
		kvd.ErrAlreadyExists, kvd.ErrQuotaExceeded, ErrWriterLost, kvd.ErrNotSaved, kvd.ErrFenced, kvd.ErrPossibleLoss,
	} {
		if errors.Is(err, class) {
			return true
		}
	}
	return ReasonOf(err) == kvdv1.ErrorDetail_REASON_DIRTY
}

// Idempotent converts an "outcome unknown" error into a retryable one. Use it only for requests
// that are safe to repeat.
func Idempotent(err error) error {
	if ReasonOf(err) == kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN {
		return fmt.Errorf("%w: %v", kvd.ErrUnavailable, err)
	}
	return err
}

// NotSent marks err as having had no effect, for a request that never left the client.
func NotSent(err error) error {
	var e *Error
	if !errors.As(err, &e) || !e.Ambiguous {
		return err
	}
	known := *e
	known.Ambiguous = false
	return &known
}

// Join combines the errors from several nodes. Unlike errors.Join, the result has a single-line
// message and matches only the most informative class. If several nodes report the same
// error, the message names only the first of them.
func Join(errs []error) *Error {
	joined := &Error{Class: kvd.ErrUnavailable}
	for _, class := range []error{
		kvd.ErrUnknownNamespace, kvd.ErrWrongCluster, kvd.ErrUnauthenticated, kvd.ErrDenied, kvd.ErrInvalid,
		compat.ErrVersion, kvd.ErrIncompatible, kvd.ErrNoLeader,
		kvd.ErrOriginUnavailable, kvd.ErrOriginDenied, kvd.ErrOriginFull, kvd.ErrOrigin, // of the first use of a URL
	} {
		if errors.Is(errors.Join(errs...), class) {
			joined.Class = class
			break
		}
	}
	var messages []string
	seen := map[string]bool{}
	for _, err := range errs {
		cause := err.Error()
		if e, ok := errors.AsType[*Error](err); ok && e.reported != "" {
			cause = e.reported
		}
		if !seen[cause] {
			seen[cause] = true
			messages = append(messages, err.Error())
		}
	}
	joined.Message = strings.Join(messages, "; ")
	if len(messages) == 1 {
		joined.cause = Cause(errs[0])
	}
	return joined
}
