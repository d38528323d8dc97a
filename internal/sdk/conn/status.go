package conn

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
)

// ErrGarbageLimit means that a large write has to wait until the chunks of earlier values are collected.
var ErrGarbageLimit = fmt.Errorf("%w: garbage limit", kvd.ErrExhausted)

// AwaitsRoom reports whether a write was refused until uploads or garbage collection have made room.
func AwaitsRoom(err error) bool {
	return errors.Is(err, kvd.ErrDirtyLimit) || errors.Is(err, ErrGarbageLimit)
}

// classes maps the reason codes in a node's error responses to error classes.
var classes = map[kvdv1.ErrorDetail_Reason]error{
	kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE:   kvd.ErrOriginUnavailable,
	kvdv1.ErrorDetail_REASON_ORIGIN_DENIED:        kvd.ErrOriginDenied,
	kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED: kvd.ErrOrigin,
	kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED:       kvd.ErrChanged,
	kvdv1.ErrorDetail_REASON_ORIGIN_ARCHIVED:      kvd.ErrOriginArchived,
	kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT:      kvd.ErrOriginConflict,
	kvdv1.ErrorDetail_REASON_ORIGIN_FULL:          kvd.ErrOriginFull,
	kvdv1.ErrorDetail_REASON_DIRTY_LIMIT:          kvd.ErrDirtyLimit,
	kvdv1.ErrorDetail_REASON_DIRTY:                kvd.ErrConflict,
	kvdv1.ErrorDetail_REASON_POSSIBLE_LOSS:        kvd.ErrPossibleLoss,
	kvdv1.ErrorDetail_REASON_VALUE_LOST:           kvd.ErrValueLost,
	kvdv1.ErrorDetail_REASON_NOT_SAVED:            kvd.ErrNotSaved,
	kvdv1.ErrorDetail_REASON_AWAITING_LEASE:       kvd.ErrAwaitingLease,
	kvdv1.ErrorDetail_REASON_REPLACED:             kvd.ErrReplaced,
	kvdv1.ErrorDetail_REASON_CLIENT_FENCED:        kvd.ErrFenced,

	kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION: kvd.ErrUnknownRevision,
	kvdv1.ErrorDetail_REASON_INVALID_TAG:      kvd.ErrInvalidTag,
	kvdv1.ErrorDetail_REASON_DAMAGED_INDEX:    kvd.ErrDamagedIndex,
	kvdv1.ErrorDetail_REASON_JOB_CANCELED:     context.Canceled,

	kvdv1.ErrorDetail_REASON_NOT_LEADER:        kvd.ErrUnavailable,
	kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE: kvd.ErrUnknownNamespace,
	kvdv1.ErrorDetail_REASON_WRONG_CLUSTER:     kvd.ErrWrongCluster,
	kvdv1.ErrorDetail_REASON_INVALID_KEY:       kvd.ErrInvalid,
	kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE:   kvd.ErrValueTooLarge,
	kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN:   kvd.ErrOutcomeUnknown,
	kvdv1.ErrorDetail_REASON_GARBAGE_LIMIT:     ErrGarbageLimit,
	kvdv1.ErrorDetail_REASON_EXHAUSTED:         kvd.ErrExhausted,
	kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED:    kvd.ErrQuotaExceeded,
	kvdv1.ErrorDetail_REASON_DENIED:            kvd.ErrDenied,
	kvdv1.ErrorDetail_REASON_SESSION_CLOSED:    kvd.ErrUnavailable,
	kvdv1.ErrorDetail_REASON_LAYOUT_VERSION:    kvd.ErrIncompatible,
	kvdv1.ErrorDetail_REASON_NO_REPLICA:        kvd.ErrUnavailable,
	kvdv1.ErrorDetail_REASON_NOT_READY:         kvd.ErrUnavailable,
	kvdv1.ErrorDetail_REASON_CORRUPT:           kvd.ErrCorrupt,
	kvdv1.ErrorDetail_REASON_READ_ONLY:         kvd.ErrReadOnly,
	kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT:  kvd.ErrInvalid,
	kvdv1.ErrorDetail_REASON_ALREADY_EXISTS:    kvd.ErrAlreadyExists,
	kvdv1.ErrorDetail_REASON_DUPLICATE_NODE:    kvd.ErrUnavailable,
	kvdv1.ErrorDetail_REASON_UNAUTHENTICATED:   kvd.ErrUnauthenticated,
	kvdv1.ErrorDetail_REASON_UNKNOWN_TOKEN:     kvd.ErrNotFound,
	kvdv1.ErrorDetail_REASON_PROTOCOL:          compat.ErrVersion,
}

// FromRPC classifies the error from an RPC to addr. It returns nil if err is nil.
func FromRPC(addr string, err error) error {
	if err == nil || errors.Is(err, ErrDropped) {
		return err
	}
	if awaited, ok := errors.AsType[awaitedError](err); ok {
		e, _ := errors.AsType[*Error](FromRPC(addr, awaited.error))
		e.Class = kvd.ErrUnavailable
		return e
	}
	if unsent, ok := errors.AsType[unsentError](err); ok {
		return unsent.failure.classify(addr)
	}
	st, ok := status.FromError(err)
	if !ok {
		return &Error{Class: kvd.ErrUnavailable, Message: fmt.Sprintf("%s: %v", NodeName(addr), err), Ambiguous: true}
	}
	for _, d := range st.Details() {
		if detail, ok := d.(*kvdv1.ErrorDetail); ok {
			return FromDetail(addr, detail, st.Message())
		}
	}
	return fromCode(addr, st)
}

// LocalEndpoint stands for the address of the local cache, which has only a Unix socket.
const LocalEndpoint = "127.0.0.1:1"

// NodeName returns what an error calls the node at addr.
func NodeName(addr string) string {
	if addr == LocalEndpoint {
		return "local cache"
	}
	return "node at " + addr
}

// FromDetail classifies an error that the node at addr reported. detail may be nil.
func FromDetail(addr string, detail *kvdv1.ErrorDetail, message string) error {
	class := classes[detail.GetReason()]
	if class == nil {
		class = kvd.ErrUnavailable
	}
	return &Error{
		Class: class, Detail: detail, Message: fmt.Sprintf("%s: %s", NodeName(addr), message),
		Ambiguous: errors.Is(class, kvd.ErrOutcomeUnknown), reported: message,
	}
}

// FromJob classifies the error with which a job ended on a node.
func FromJob(node uint64, e *kvdv1.ItemError) error {
	class := cmp.Or(classes[e.GetDetail().GetReason()], kvd.ErrUnavailable)
	return &Error{Class: class, Detail: e.GetDetail(), Message: fmt.Sprintf("node %d: %s", node, e.GetMessage())}
}

func fromCode(addr string, st *status.Status) error {
	fail := func(class error, format string, args ...any) *Error {
		return &Error{Class: class, Message: fmt.Sprintf(format, args...), Ambiguous: ambiguous(st)}
	}
	msg := st.Message()
	switch st.Code() {
	case codes.Canceled:
		return fail(context.Canceled, "%s: canceled", NodeName(addr))
	case codes.DeadlineExceeded:
		err := timedOut(addr)
		err.Ambiguous = true
		return err
	case codes.Unavailable:
		err := fail(kvd.ErrUnavailable, "%s closed the connection or cannot be reached: %s", NodeName(addr), msg)
		err.cause = msg
		return err
	case codes.Unimplemented:
		return fail(kvd.ErrIncompatible, "server at %s is not a kvd node or does not support this RPC (%s)", addr, msg)
	case codes.Unauthenticated, codes.PermissionDenied:
		return fail(kvd.ErrDenied, "%s: %s", NodeName(addr), msg)
	case codes.ResourceExhausted:
		return fail(kvd.ErrExhausted, "%s: %s", NodeName(addr), msg)
	case codes.InvalidArgument, codes.OutOfRange:
		return fail(kvd.ErrInvalid, "%s: %s", NodeName(addr), msg)
	case codes.DataLoss:
		return fail(kvd.ErrCorrupt, "%s: %s", NodeName(addr), msg)
	case codes.Internal, codes.Unknown:
		return fail(kvd.ErrUnavailable, "%s: %s", NodeName(addr), msg)
	default:
		return fail(kvd.ErrUnavailable, "%s: %s: %s", NodeName(addr), st.Code(), msg)
	}
}

// ambiguous reports whether an RPC that failed without an ErrorDetail may have taken effect.
func ambiguous(st *status.Status) bool {
	switch st.Code() {
	case codes.Unimplemented, codes.Unauthenticated, codes.PermissionDenied, codes.ResourceExhausted,
		codes.InvalidArgument, codes.OutOfRange, codes.FailedPrecondition:
		return false
	}
	return true
}

func timedOut(addr string) *Error {
	const cause = "did not respond in time"
	return &Error{Class: kvd.ErrUnavailable, Message: NodeName(addr) + " " + cause, TimedOut: true, cause: cause}
}
