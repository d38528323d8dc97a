// Package rpcerr builds the gRPC status errors that a node returns. Each carries a
// kvdv1.ErrorDetail, whose reason lets a client decide whether and where to retry.
package rpcerr

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/engine"
)

// codeOf maps each reason to the gRPC code that generic clients understand.
var codeOf = map[kvdv1.ErrorDetail_Reason]codes.Code{
	kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE:   codes.Unavailable,
	kvdv1.ErrorDetail_REASON_ORIGIN_DENIED:        codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED: codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED:       codes.Aborted,
	kvdv1.ErrorDetail_REASON_ORIGIN_ARCHIVED:      codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT:      codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_ORIGIN_FULL:          codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_POSSIBLE_LOSS:        codes.DataLoss,
	kvdv1.ErrorDetail_REASON_VALUE_LOST:           codes.DataLoss,
	kvdv1.ErrorDetail_REASON_DIRTY_LIMIT:          codes.ResourceExhausted,
	kvdv1.ErrorDetail_REASON_DIRTY:                codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_NOT_SAVED:            codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_AWAITING_LEASE:       codes.ResourceExhausted,
	kvdv1.ErrorDetail_REASON_CLIENT_FENCED:        codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_REPLACED:             codes.FailedPrecondition,

	kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION: codes.NotFound,
	kvdv1.ErrorDetail_REASON_INVALID_TAG:      codes.InvalidArgument,
	kvdv1.ErrorDetail_REASON_DAMAGED_INDEX:    codes.DataLoss,
	kvdv1.ErrorDetail_REASON_JOB_CANCELED:     codes.Aborted,

	kvdv1.ErrorDetail_REASON_NOT_LEADER:        codes.Unavailable,
	kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE: codes.NotFound,
	kvdv1.ErrorDetail_REASON_WRONG_CLUSTER:     codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_INVALID_KEY:       codes.InvalidArgument,
	kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE:   codes.InvalidArgument,
	kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN:   codes.Unknown,
	kvdv1.ErrorDetail_REASON_GARBAGE_LIMIT:     codes.ResourceExhausted,
	kvdv1.ErrorDetail_REASON_EXHAUSTED:         codes.ResourceExhausted,
	kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED:    codes.ResourceExhausted,
	kvdv1.ErrorDetail_REASON_DENIED:            codes.PermissionDenied,
	kvdv1.ErrorDetail_REASON_SESSION_CLOSED:    codes.Unauthenticated,
	kvdv1.ErrorDetail_REASON_LAYOUT_VERSION:    codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_NO_REPLICA:        codes.NotFound,
	kvdv1.ErrorDetail_REASON_NOT_READY:         codes.Unavailable,
	kvdv1.ErrorDetail_REASON_CORRUPT:           codes.DataLoss,
	kvdv1.ErrorDetail_REASON_READ_ONLY:         codes.ResourceExhausted,
	kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT:  codes.InvalidArgument,
	kvdv1.ErrorDetail_REASON_ALREADY_EXISTS:    codes.AlreadyExists,
	kvdv1.ErrorDetail_REASON_DUPLICATE_NODE:    codes.FailedPrecondition,
	kvdv1.ErrorDetail_REASON_UNAUTHENTICATED:   codes.Unauthenticated,
	kvdv1.ErrorDetail_REASON_UNKNOWN_TOKEN:     codes.NotFound,
	kvdv1.ErrorDetail_REASON_PROTOCOL:          codes.FailedPrecondition,
}

var (
	// ErrStarting rejects a request that arrives before the node is ready.
	ErrStarting = RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond,
		"node is starting; retry later or on another node")
	// ErrShuttingDown rejects a request that arrives during shutdown. The request had no effect.
	ErrShuttingDown = RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 50*time.Millisecond,
		"node is shutting down; retry on another node")
)

// Code returns the gRPC code used for reason.
func Code(reason kvdv1.ErrorDetail_Reason) codes.Code { return codeOf[reason] }

// New returns a status error with the given reason.
func New(reason kvdv1.ErrorDetail_Reason, format string, args ...any) error {
	return Detailed(&kvdv1.ErrorDetail{Reason: reason}, format, args...)
}

// Invalid returns a status error with REASON_INVALID_ARGUMENT.
func Invalid(format string, args ...any) error {
	return New(kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, format, args...)
}

// RetryAfter is like New, but also suggests how long the client should wait before retrying.
func RetryAfter(reason kvdv1.ErrorDetail_Reason, delay time.Duration, format string, args ...any) error {
	return Detailed(&kvdv1.ErrorDetail{Reason: reason, RetryAfterMs: uint32(delay.Milliseconds())}, format, args...)
}

// Detailed returns a status error that carries d.
func Detailed(d *kvdv1.ErrorDetail, format string, args ...any) error {
	st := status.New(Code(d.GetReason()), fmt.Sprintf(format, args...))
	if detailed, err := st.WithDetails(d); err == nil {
		st = detailed
	}
	return st.Err()
}

// Item converts a status error to the failure of one item in a batch.
func Item(err error) *kvdv1.ItemError {
	return &kvdv1.ItemError{Detail: DetailOf(err), Message: strings.ToValidUTF8(status.Convert(err).Message(), "?")}
}

// FromItem is the inverse of Item. It returns nil if e is nil.
func FromItem(e *kvdv1.ItemError) error {
	if e == nil {
		return nil
	}
	// An unspecified reason would map to the code OK, which would turn the error into nil.
	if e.GetDetail().GetReason() == kvdv1.ErrorDetail_REASON_UNSPECIFIED {
		return status.Error(codes.Unknown, e.GetMessage())
	}
	return Detailed(e.GetDetail(), "%s", e.GetMessage())
}

// DetailOf returns the detail that err carries, or nil.
func DetailOf(err error) *kvdv1.ErrorDetail {
	for _, d := range status.Convert(err).Details() {
		if d, ok := d.(*kvdv1.ErrorDetail); ok {
			return d
		}
	}
	return nil
}

// ReasonOf returns the reason that err carries, or REASON_UNSPECIFIED.
func ReasonOf(err error) kvdv1.ErrorDetail_Reason { return DetailOf(err).GetReason() }

// Group is the part of a raft.Group needed to redirect a client to the leader.
type Group interface {
	Status() raft.Status
}

// FromRaft converts an error from the Raft group of a shard to a gRPC status error. It returns nil
// if err is nil.
func FromRaft(err error, shard uint32, g Group) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, raft.ErrNotLeader):
		return NotLeader(shard, g)
	case errors.Is(err, raft.ErrOutcomeUnknown):
		return New(kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN,
			"shard %d: the write may or may not have been applied: %v", shard, err)
	case errors.Is(err, raft.ErrOverloaded):
		return RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, 50*time.Millisecond,
			"shard %d: too many pending writes; retry later", shard)
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return status.FromContextError(err).Err()
	case errors.Is(err, engine.ErrCorrupt):
		return New(kvdv1.ErrorDetail_REASON_CORRUPT, "shard %d: %v", shard, err)
	default:
		return RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 20*time.Millisecond, "shard %d: %v", shard, err)
	}
}

// FromEngine converts a non-nil error from the storage engine to a gRPC status error.
func FromEngine(err error) error {
	if errors.Is(err, engine.ErrCorrupt) {
		return New(kvdv1.ErrorDetail_REASON_CORRUPT, "%v", err)
	}
	return New(kvdv1.ErrorDetail_REASON_NOT_READY, "%v", err)
}

// NotLeader reports that this node does not lead the shard, and names the leader if it is known.
func NotLeader(shard uint32, g Group) error {
	leader := uint64(g.Status().Leader)
	hint := "no leader is known"
	if leader != 0 {
		hint = fmt.Sprintf("the leader is node %d", leader)
	}
	d := &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_LEADER, LeaderNode: leader, RetryAfterMs: 20}
	return Detailed(d, "this node does not lead shard %d: %s", shard, hint)
}

// NoReplica reports that this node has no replica of the shard.
func NoReplica(shard uint32) error {
	return New(kvdv1.ErrorDetail_REASON_NO_REPLICA, "this node has no replica of shard %d", shard)
}

// Backoff sleeps for the retry delay that err suggests, if any, or until ctx is done. The delay is
// capped at one minute so that a peer cannot block the caller indefinitely.
func Backoff(ctx context.Context, err error) {
	if ms := DetailOf(err).GetRetryAfterMs(); ms > 0 {
		syncutil.Sleep(ctx, min(time.Duration(ms)*time.Millisecond, time.Minute))
	}
}

// Fenced returns the error for a change or flush by a client that was opened before an event in
// which writes may have been lost.
func Fenced(event string) error {
	return New(kvdv1.ErrorDetail_REASON_CLIENT_FENCED,
		"this client is fenced, because it was opened before %s; "+
			"restart the job from its last complete checkpoint, with a new client, mount or kvd-s3", event)
}
