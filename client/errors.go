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
	// ErrConflict means that a precondition failed, that an immutable key would change, or that a tag
	// names another revision. The write that conflicted had no effect, but DeletePrefix may have removed other
	// keys. The error also matches fs.ErrExist if the key or tag to be written exists. See ConflictVersion.
	ErrConflict = kvd.ErrConflict
	// ErrInvalid means that an argument or the configuration is invalid, or that the Client cannot write. It
	// matches fs.ErrInvalid.
	ErrInvalid = kvd.ErrInvalid
	// ErrDenied means that the token or certificate is missing, unknown, revoked or expired, or lacks
	// permission. It matches fs.ErrPermission.
	ErrDenied = kvd.ErrDenied
	// ErrClosed means that the Client has been closed. It matches fs.ErrClosed.
	ErrClosed = kvd.ErrClosed
	// ErrTooSmall means that a value does not fit in the destination of a batch.
	ErrTooSmall = kvd.ErrTooSmall
	// ErrChanged means that the version being read was replaced or deleted and is no longer
	// available. Open the key again to read its current value.
	ErrChanged = kvd.ErrChanged
	// ErrLocked means that someone else holds the lock that TryLock has asked for.
	ErrLocked = kvd.ErrLocked
	// ErrLockLost means that another Client may have taken over a lock of this one. A write that fails
	// with it had no effect.
	ErrLockLost = kvd.ErrLockLost
	// ErrSourceRemains means that a rename wrote its destination but may not have deleted its source.
	ErrSourceRemains = kvd.ErrSourceRemains
	// ErrUnknownNamespace means that the namespace does not exist.
	ErrUnknownNamespace = kvd.ErrUnknownNamespace
	// ErrUnknownRevision means that no revision has the given ID or tag. It may have been collected.
	ErrUnknownRevision = kvd.ErrUnknownRevision
	// ErrNotListed means that a key or prefix is outside the prefix that a revision lists. It is not
	// ErrNotFound, because the revision does not say whether the origin had such objects.
	ErrNotListed = kvd.ErrNotListed
)

// Errors about the cluster.
var (
	// ErrUnavailable means that the request had no effect and may succeed later. For example, no node has
	// responded, or a shard has no leader.
	ErrUnavailable = kvd.ErrUnavailable
	// ErrReadOnly means that the cluster rejects writes, because its servers' disks are full or failing, or because
	// a successor has replaced it. It matches ErrUnavailable, but is not Retryable in the second case.
	ErrReadOnly = kvd.ErrReadOnly
	// ErrOutcomeUnknown means that a write may or may not have been applied.
	ErrOutcomeUnknown = kvd.ErrOutcomeUnknown
	// ErrExhausted means that memory, disk or a queue is full, or that a write timed out waiting for earlier
	// ones to reach the origin. The request had no effect, and may succeed later.
	ErrExhausted = kvd.ErrExhausted
	// ErrQuotaExceeded means that a write was rejected because of the namespace's storage quota,
	// or because the unfinished writes to a namespace with an origin have reached their limit. Unlike
	// ErrExhausted, it is not Retryable.
	ErrQuotaExceeded = kvd.ErrQuotaExceeded
	// ErrNoRDMA means that Config.RequireRDMA is set but a node cannot be read through an RDMA
	// device. It matches ErrUnavailable, but is not Retryable.
	ErrNoRDMA = kvd.ErrNoRDMA
	// ErrWrongCluster means that a node belongs to a different cluster than the client is bound to.
	ErrWrongCluster = kvd.ErrWrongCluster
	// ErrIncompatible means that the server is not kvd, or that it or a file has an unsupported version.
	ErrIncompatible = kvd.ErrIncompatible
	// ErrCorrupt means that a node detected data corruption.
	ErrCorrupt = kvd.ErrCorrupt
	// ErrNotSaved means that a change of a tag is in effect, but is not in the state
	// that the cluster keeps with "kvd start --state". The cluster keeps trying to save it.
	ErrNotSaved = kvd.ErrNotSaved
)

// Errors about the origin of a URL, and the writes that are on their way there.
var (
	// ErrOrigin means that kvd could not use the origin. The next five match it. If the error is none of
	// them, the origin is misconfigured.
	ErrOrigin = kvd.ErrOrigin
	// ErrOriginDenied means that the origin rejected kvd's credentials. It matches fs.ErrPermission.
	ErrOriginDenied = kvd.ErrOriginDenied
	// ErrOriginUnavailable means that the origin is unreachable, throttling or failing. It matches
	// ErrUnavailable.
	ErrOriginUnavailable = kvd.ErrOriginUnavailable
	// ErrOriginConflict means that someone else has changed a key in the origin while the cluster had
	// a conditional change of it. See "kvctl resolve".
	ErrOriginConflict = kvd.ErrOriginConflict
	// ErrOriginArchived means that an object must be restored in the origin before it can be read.
	ErrOriginArchived = kvd.ErrOriginArchived
	// ErrOriginFull means that the origin has no space for a write.
	ErrOriginFull = kvd.ErrOriginFull
	// ErrValueLost means that a written value has not reached the origin, and that no node which answers has
	// all of it. Reads of that value fail with it, as do the writes and flushes that would wait for its upload,
	// until a node with a copy returns or a writer runs "kvctl resolve --rollback". It matches ErrCorrupt.
	ErrValueLost = kvd.ErrValueLost
	// ErrPossibleLoss means that the origin may lack acknowledged writes, because a rollback has discarded
	// them, or the cluster was lost or restored. It lasts until "kvctl resolve --acknowledge", or until the
	// discarded keys have been replaced.
	ErrPossibleLoss = kvd.ErrPossibleLoss
	// ErrFenced means that the Client was opened before writes under its URL may have been lost, and so can no
	// longer change or flush anything. It might otherwise mark a checkpoint as complete that lacks files. Its
	// reads go on. Restart the job from its last complete checkpoint, with a new Client.
	ErrFenced = kvd.ErrFenced
)

// Retryable reports whether a call that failed with err is safe to repeat and may succeed. It is
// false for [ErrOutcomeUnknown], since repeating the write could apply it twice.
func Retryable(err error) bool {
	return core.Retryable(err) && !errors.Is(err, kvd.ErrReplaced)
}

// ConflictVersion returns the version that a write found when it failed with [ErrConflict], which is zero for an
// absent key. If [IfSourceVersion] failed, it is that of the source. ok is false for any other error,
// and for the conflict of a tag.
func ConflictVersion(err error) (version uint64, ok bool) {
	conflict, ok := errors.AsType[*kvd.ConflictError](err)
	if !ok {
		return 0, false
	}
	return conflict.Current, true
}
