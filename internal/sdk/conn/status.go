package conn

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/tuning"
)

// classes maps the reason codes in a node's error responses to error classes.
var classes = map[kvdv1.ErrorDetail_Reason]error{
	kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE:   ErrOriginUnavailable,
	kvdv1.ErrorDetail_REASON_ORIGIN_DENIED:        ErrOriginDenied,
	kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED: ErrOrigin,
	kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED:       ErrChanged,
	kvdv1.ErrorDetail_REASON_ORIGIN_ARCHIVED:      ErrOriginArchived,
	kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT:      ErrOriginConflict,
	kvdv1.ErrorDetail_REASON_ORIGIN_FULL:          ErrOriginFull,
	kvdv1.ErrorDetail_REASON_DIRTY_LIMIT:          ErrDirtyLimit,
	kvdv1.ErrorDetail_REASON_DIRTY:                ErrDirty,
	kvdv1.ErrorDetail_REASON_POSSIBLE_LOSS:        ErrPossibleLoss,
	kvdv1.ErrorDetail_REASON_VALUE_LOST:           ErrValueLost,
	kvdv1.ErrorDetail_REASON_NOT_SAVED:            ErrNotSaved,
	kvdv1.ErrorDetail_REASON_AWAITING_LEASE:       ErrAwaitingLease,
	kvdv1.ErrorDetail_REASON_REPLACED:             ErrReplaced,
	kvdv1.ErrorDetail_REASON_CLIENT_FENCED:        ErrFenced,

	kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION: ErrUnknownRevision,
	kvdv1.ErrorDetail_REASON_INVALID_TAG:      ErrInvalidTag,
	kvdv1.ErrorDetail_REASON_DAMAGED_INDEX:    ErrDamagedIndex,
	kvdv1.ErrorDetail_REASON_JOB_CANCELED:     context.Canceled,

	kvdv1.ErrorDetail_REASON_NOT_LEADER:        ErrUnavailable,
	kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE: ErrUnknownNamespace,
	kvdv1.ErrorDetail_REASON_WRONG_CLUSTER:     ErrWrongCluster,
	kvdv1.ErrorDetail_REASON_INVALID_KEY:       ErrInvalid,
	kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE:   ErrValueTooLarge,
	kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN:   ErrOutcomeUnknown,
	kvdv1.ErrorDetail_REASON_EXHAUSTED:         ErrExhausted,
	kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED:    ErrQuotaExceeded,
	kvdv1.ErrorDetail_REASON_DENIED:            ErrDenied,
	kvdv1.ErrorDetail_REASON_SESSION_CLOSED:    ErrUnavailable,
	kvdv1.ErrorDetail_REASON_LAYOUT_VERSION:    ErrIncompatible,
	kvdv1.ErrorDetail_REASON_NO_REPLICA:        ErrUnavailable,
	kvdv1.ErrorDetail_REASON_NOT_READY:         ErrUnavailable,
	kvdv1.ErrorDetail_REASON_CORRUPT:           ErrCorrupt,
	kvdv1.ErrorDetail_REASON_READ_ONLY:         ErrReadOnly,
	kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT:  ErrInvalid,
	kvdv1.ErrorDetail_REASON_ALREADY_EXISTS:    ErrAlreadyExists,
	kvdv1.ErrorDetail_REASON_DUPLICATE_NODE:    ErrUnavailable,
	kvdv1.ErrorDetail_REASON_UNAUTHENTICATED:   ErrUnauthenticated,
	kvdv1.ErrorDetail_REASON_UNKNOWN_TOKEN:     ErrNotFound,
	kvdv1.ErrorDetail_REASON_PROTOCOL:          compat.ErrVersion,
}

// FromRPC classifies the error from an RPC to addr. It returns nil if err is nil.
func FromRPC(addr string, err error) error {
	if err == nil {
		return nil
	}
	if awaited, ok := errors.AsType[awaitedError](err); ok {
		e, _ := errors.AsType[*Error](FromRPC(addr, awaited.error))
		e.Class = ErrUnavailable
		return e
	}
	st, ok := status.FromError(err)
	if !ok {
		return &Error{Class: ErrUnavailable, Message: fmt.Sprintf("node at %s: %v", addr, err), Ambiguous: true}
	}
	for _, d := range st.Details() {
		if detail, ok := d.(*kvdv1.ErrorDetail); ok {
			return FromDetail(addr, detail, st.Message())
		}
	}
	return fromCode(addr, st)
}

// nodeName returns what an error calls the node at addr.
func nodeName(addr string) string {
	if addr == tuning.LocalEndpoint {
		return "local cache"
	}
	return "node at " + addr
}

// FromDetail classifies an error that the node at addr reported. detail may be nil.
func FromDetail(addr string, detail *kvdv1.ErrorDetail, message string) error {
	class := classes[detail.GetReason()]
	if class == nil {
		class = ErrUnavailable
	}
	return &Error{
		Class: class, Detail: detail, Message: fmt.Sprintf("%s: %s", nodeName(addr), message),
		Ambiguous: errors.Is(class, ErrOutcomeUnknown), reported: message,
	}
}

// FromJob classifies the error with which a job ended on a node.
func FromJob(node uint64, e *kvdv1.ItemError) error {
	class := cmp.Or(classes[e.GetDetail().GetReason()], ErrUnavailable)
	return &Error{Class: class, Detail: e.GetDetail(), Message: fmt.Sprintf("node %d: %s", node, e.GetMessage())}
}

func fromCode(addr string, st *status.Status) error {
	fail := func(class error, format string, args ...any) *Error {
		return &Error{Class: class, Message: fmt.Sprintf(format, args...), Ambiguous: ambiguous(st)}
	}
	msg := st.Message()
	switch st.Code() {
	case codes.Canceled:
		return fail(context.Canceled, "%s: canceled", nodeName(addr))
	case codes.DeadlineExceeded:
		err := timedOut(addr)
		err.Ambiguous = true
		return err
	case codes.Unavailable:
		failure := classifyConnFailure(msg)
		_, alert, alerted := strings.Cut(msg, "remote error: tls: ")
		if alerted && failedDuringSetup(msg) && failure != prefaceInvalid {
			return fail(ErrUnauthenticated, "node at %s rejected the TLS connection: %s", addr, strings.Trim(alert, `"`))
		}
		switch failure {
		case prefaceTimeout:
			return fail(ErrUnavailable, "node at %s did not respond in time; check that this is a kvd gRPC port", addr)
		case prefaceInvalid:
			return fail(ErrIncompatible, "server at %s does not speak gRPC; check the port", addr)
		case prefaceClosed, connReset:
			return fail(ErrUnavailable,
				"node at %s closed the connection; if it is not restarting or overloaded, check the port and TLS settings",
				addr)
		}
		cause := shortDialError(msg)
		if strings.Contains(msg, "does not look like a TLS handshake") {
			cause += "; check the port, and that the node was started with --credentials or --tls-cert"
		}
		err := fail(ErrUnavailable, "node at %s cannot be reached: %s", addr, cause)
		_, systemError, _ := strings.Cut(cause, ": connect: ")
		err.cause = cmp.Or(systemError, cause)
		if strings.Contains(msg, "x509: ") {
			err.Class = ErrNodeCertificate
		}
		err.Refused = strings.Contains(msg, "connection refused")
		err.Misconfigured = err.Refused || containsAny(msg, "no such host", "handshake failed: tls:")
		return err
	case codes.Unimplemented:
		return fail(ErrIncompatible, "server at %s is not a kvd node or does not support this RPC (%s)", addr, msg)
	case codes.Unauthenticated, codes.PermissionDenied:
		return fail(ErrDenied, "%s: %s", nodeName(addr), msg)
	case codes.ResourceExhausted:
		return fail(ErrExhausted, "%s: %s", nodeName(addr), msg)
	case codes.InvalidArgument, codes.OutOfRange:
		return fail(ErrInvalid, "%s: %s", nodeName(addr), msg)
	case codes.DataLoss:
		return fail(ErrCorrupt, "%s: %s", nodeName(addr), msg)
	case codes.Internal, codes.Unknown:
		if strings.Contains(msg, "HTTP status code") || strings.Contains(msg, "content-type") {
			return fail(ErrIncompatible, "server at %s is not a kvd node (%s)", addr, msg)
		}
		return fail(ErrUnavailable, "%s: %s", nodeName(addr), msg)
	default:
		return fail(ErrUnavailable, "node at %s: %s: %s", addr, st.Code(), msg)
	}
}

// connFailure describes how a connection failed. No request is sent until the HTTP/2 prefaces have
// been exchanged.
type connFailure uint8

const (
	otherFailure   connFailure = iota // includes dial errors
	prefaceTimeout                    // the server sent nothing
	prefaceClosed                     // the server closed the connection during setup
	prefaceInvalid                    // the server does not speak HTTP/2
	connReset                         // the connection broke, possibly after a request was sent
)

// prefaceMessages identify the errors that gRPC reports while exchanging HTTP/2 connection
// prefaces.
var prefaceMessages = []string{"server preface", "client preface", "not a settings frame"}

// failedDuringSetup reports whether the connection failed before it could carry a request.
func failedDuringSetup(msg string) bool {
	return containsAny(msg, "Error while dialing", "authentication handshake failed") ||
		containsAny(msg, prefaceMessages...)
}

// invalidPrefaceMessages are the errors that gRPC reports for a server that does not speak HTTP/2.
var invalidPrefaceMessages = []string{
	"frame too large", "looked like an HTTP/1.1 header", "PROTOCOL_ERROR", "FRAME_SIZE_ERROR", "not a settings frame",
}

// classifyConnFailure parses a gRPC error message, since gRPC has no structured form of this
// information. Unrecognized preface errors are treated as retryable.
func classifyConnFailure(msg string) connFailure {
	switch {
	case containsAny(msg, "Error while dialing"):
		return otherFailure
	case containsAny(msg, "tls: no application protocol"): // such as a node's other ports
		return prefaceInvalid
	case !containsAny(msg, prefaceMessages...):
		if containsAny(msg, "broken pipe", "closed pipe", "connection reset by peer") {
			return connReset
		}
		return otherFailure
	case containsAny(msg, invalidPrefaceMessages...):
		return prefaceInvalid
	case containsAny(msg, "deadline exceeded", "timeout", "use of closed network connection"):
		return prefaceTimeout // gRPC closes the connection itself on timeout
	}
	return prefaceClosed
}

// ambiguous reports whether an RPC that failed without an ErrorDetail may have taken effect.
func ambiguous(st *status.Status) bool {
	switch st.Code() {
	case codes.Unimplemented, codes.Unauthenticated, codes.PermissionDenied, codes.ResourceExhausted,
		codes.InvalidArgument, codes.OutOfRange, codes.FailedPrecondition:
		return false
	case codes.Unavailable:
		// Only the text of the gRPC error reveals whether the request was never sent. If gRPC
		// changes its wording, the client assumes that the request may have taken effect, which is
		// safe.
		return !failedDuringSetup(st.Message())
	}
	return true
}

// shortDialError strips gRPC's prefixes from a connection error.
func shortDialError(msg string) string {
	msg = strings.TrimPrefix(msg, "connection error: desc = ")
	msg = strings.Trim(msg, `"`)
	msg = strings.TrimPrefix(msg, "transport: ")
	return strings.TrimPrefix(msg, "Error while dialing: ")
}

func timedOut(addr string) *Error {
	const cause = "did not respond in time"
	return &Error{Class: ErrUnavailable, Message: "node at " + addr + " " + cause, TimedOut: true, cause: cause}
}

func containsAny(s string, substrings ...string) bool {
	return slices.ContainsFunc(substrings, func(sub string) bool { return strings.Contains(s, sub) })
}
