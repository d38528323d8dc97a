package client

import (
	"errors"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Errors about a request or its key.
var (
	// ErrNotFound means that the key does not exist. It matches fs.ErrNotExist.
	ErrNotFound = kvd.ErrNotFound
	// ErrConflict means that a precondition such as IfVersion failed, that a write would change an
	// immutable key, or that a tag already names another revision. The conflicting write had no
	// effect, although DeletePrefix may have removed other keys before the conflict. If the key or
	// tag to be written exists, the error also matches fs.ErrExist. See ConflictVersion.
	ErrConflict = kvd.ErrConflict
	// ErrInvalid means that an argument or the configuration is invalid, or that the Client cannot
	// write. It matches fs.ErrInvalid.
	ErrInvalid = kvd.ErrInvalid
	// ErrDenied means that the token or certificate is missing, unknown, revoked or expired, or
	// lacks permission. It matches fs.ErrPermission.
	ErrDenied = kvd.ErrDenied
	// ErrClosed means that the Client has been closed. It matches fs.ErrClosed.
	ErrClosed = kvd.ErrClosed
	// ErrTooSmall means that a value does not fit in the buffer dst that was passed to a batch read
	// such as GetMany.
	ErrTooSmall = kvd.ErrTooSmall
	// ErrChanged means that the version being read was replaced or deleted and is no longer
	// available. Open the key again to read its current value.
	ErrChanged = kvd.ErrChanged
	// ErrLocked means that someone else holds the lock that TryLock has asked for.
	ErrLocked = kvd.ErrLocked
	// ErrLockLost means that another Client may have taken over one of this Client's locks. A write
	// that fails with ErrLockLost had no effect.
	ErrLockLost = kvd.ErrLockLost
	// ErrSourceRemains means that a rename wrote its destination but may not have deleted its
	// source. The value may then exist under both keys.
	ErrSourceRemains = kvd.ErrSourceRemains
	// ErrUnknownNamespace means that the namespace does not exist.
	ErrUnknownNamespace = kvd.ErrUnknownNamespace
	// ErrUnknownRevision means that no revision has the given ID or tag. The revision may have been
	// garbage collected.
	ErrUnknownRevision = kvd.ErrUnknownRevision
	// ErrNotListed means that a key or prefix is outside the prefix that a revision lists. For
	// example, reading "test/a.jpg" in a revision of "train/" returns ErrNotListed. The error does
	// not match ErrNotFound, because the revision does not say whether the origin had that object.
	ErrNotListed = kvd.ErrNotListed
)

// Errors about the cluster.
var (
	// ErrUnavailable means that the request had no effect and may succeed later. For example, no
	// node has responded, or a shard has no leader.
	ErrUnavailable = kvd.ErrUnavailable
	// ErrReadOnly means that the cluster rejects writes, because its servers' disks are full or
	// failing, or because a successor has replaced the cluster. It matches ErrUnavailable. If the
	// cluster has been replaced, the error is not Retryable.
	ErrReadOnly = kvd.ErrReadOnly
	// ErrOutcomeUnknown means that a write may or may not have been applied.
	ErrOutcomeUnknown = kvd.ErrOutcomeUnknown
	// ErrExhausted means that memory, a disk or a queue is full, or that a write timed out while it
	// waited for earlier writes to reach the origin. The request had no effect, and may succeed
	// later.
	ErrExhausted = kvd.ErrExhausted
	// ErrQuotaExceeded means that a write was rejected because of the namespace's storage quota, or
	// because the unfinished writes to a namespace with an origin have reached their limit. Unlike
	// ErrExhausted, this error is not Retryable.
	ErrQuotaExceeded = kvd.ErrQuotaExceeded
	// ErrNoRDMA means that Config.RequireRDMA is set but a node cannot be read through an RDMA
	// device. It matches ErrUnavailable, but is not Retryable.
	ErrNoRDMA = kvd.ErrNoRDMA
	// ErrWrongCluster means that a node belongs to a different cluster than the client is bound to.
	ErrWrongCluster = kvd.ErrWrongCluster
	// ErrIncompatible means that the server is not kvd, or that the server or a file has a version
	// that this client does not support.
	ErrIncompatible = kvd.ErrIncompatible
	// ErrCorrupt means that a node detected data corruption.
	ErrCorrupt = kvd.ErrCorrupt
	// ErrNotSaved means that a change to a tag has taken effect, but that the cluster has not yet
	// saved the change in the state that it keeps with "kvd start --state". The cluster keeps
	// trying to save the change.
	ErrNotSaved = kvd.ErrNotSaved
)

// Errors about the origin of a URL, and the writes that are on their way there.
var (
	// ErrOrigin means that kvd could not use the origin. ErrOriginDenied, ErrOriginUnavailable,
	// ErrOriginConflict, ErrOriginArchived and ErrOriginFull all match ErrOrigin. If an error
	// matches ErrOrigin but none of these five, the origin is misconfigured.
	ErrOrigin = kvd.ErrOrigin
	// ErrOriginDenied means that the origin rejected kvd's credentials. It matches
	// fs.ErrPermission.
	ErrOriginDenied = kvd.ErrOriginDenied
	// ErrOriginUnavailable means that the origin is unreachable, throttling or failing. It matches
	// ErrUnavailable.
	ErrOriginUnavailable = kvd.ErrOriginUnavailable
	// ErrOriginConflict means that someone else has changed an object in the origin while the
	// cluster had a conditional change to the same key waiting for its upload. See "kvctl resolve".
	ErrOriginConflict = kvd.ErrOriginConflict
	// ErrOriginArchived means that an object must be restored in the origin before it can be read.
	ErrOriginArchived = kvd.ErrOriginArchived
	// ErrOriginFull means that the origin has no space for a write.
	ErrOriginFull = kvd.ErrOriginFull
	// ErrValueLost means that a written value has not reached the origin, and that no responding
	// node has the whole value. Reads of the value fail with this error, and so do the writes and
	// flushes that would have to wait for the value's upload. The failures continue until a node
	// with a copy returns, or until a writer runs "kvctl resolve --rollback". The error matches
	// ErrCorrupt.
	ErrValueLost = kvd.ErrValueLost
	// ErrPossibleLoss means that the origin may lack acknowledged writes, because a rollback has
	// discarded them, or because the cluster was lost or restored. kvd reports this error until
	// someone runs "kvctl resolve --acknowledge", or until the discarded keys have been replaced.
	ErrPossibleLoss = kvd.ErrPossibleLoss
	// ErrFenced means that writes under the Client's URL may have been lost since the Client was
	// opened. The Client can still read, but it can no longer write, delete or flush. Otherwise,
	// for example, rank 0 could mark a checkpoint as complete although the file of rank 1 was lost.
	// Restart the job from its last complete checkpoint, with a new Client.
	ErrFenced = kvd.ErrFenced
)

// Retryable reports whether a call that failed with err is safe to repeat and may then succeed. For
// example, it returns true for [ErrExhausted]. It returns false for [ErrOutcomeUnknown], because
// repeating the write could apply the write twice.
func Retryable(err error) bool {
	return core.Retryable(err) && !errors.Is(err, kvd.ErrReplaced)
}

// ConflictVersion returns the version that the key had when a write failed with [ErrConflict]. The
// version is zero if the key was absent. If the failed condition was [IfSourceVersion], the result
// is the version of the source key. ok is false for any other error, and for a conflict that
// concerns a tag.
func ConflictVersion(err error) (version uint64, ok bool) {
	conflict, ok := errors.AsType[*kvd.ConflictError](err)
	if !ok {
		return 0, false
	}
	return conflict.Current, true
}
