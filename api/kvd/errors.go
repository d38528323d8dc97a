package kvd

import (
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/storage/layout"
)

// Errors returned by packages client and admin. Match them with [errors.Is].
var (
	// ErrNotFound means that the key or token does not exist.
	ErrNotFound = errors.New("not found")
	// ErrConflict means that a precondition failed or that an immutable key has a different value.
	// For writes, a [*ConflictError] carries the current version. It also means that a namespace was
	// not dropped, because its origin lacks some of its writes.
	ErrConflict = errors.New("conflict")
	// ErrUnavailable means that the request had no effect and may succeed later.
	ErrUnavailable = errors.New("unavailable")
	// ErrOutcomeUnknown means that a write may or may not have been applied.
	ErrOutcomeUnknown = errors.New("outcome unknown: the write may have been applied")
	// ErrExhausted means that memory, disk or a queue is full. The request had no effect.
	ErrExhausted = errors.New("exhausted")
	// ErrQuotaExceeded means that a write was rejected because of the namespace's storage quota,
	// or because the unfinished writes to a namespace with an origin have reached their limit.
	ErrQuotaExceeded = errors.New("quota exceeded")
	// ErrNodeCertificate means that a node's certificate is expired, untrusted or for another host. It wraps
	// ErrUnavailable.
	ErrNodeCertificate = fmt.Errorf("%w", ErrUnavailable)
	// ErrDenied means that authentication failed or the caller lacks permission.
	ErrDenied = errors.New("denied")
	// ErrUnauthenticated means that the token or certificate is missing, unknown, revoked or expired. It
	// wraps ErrDenied.
	ErrUnauthenticated = fmt.Errorf("%w", ErrDenied)
	// ErrInvalid means that an argument or the configuration is invalid.
	ErrInvalid = errors.New("invalid")
	// ErrTooSmall means that the value does not fit in the destination. A [*TooSmallError] carries its
	// size.
	ErrTooSmall = errors.New("buffer too small")
	// ErrChanged means that the version being read was replaced or deleted and is no longer
	// available. Open the key again to read its current value.
	ErrChanged = errors.New("value changed during the read")
	// ErrLocked means that someone else holds a conflicting lock. See client.NoWait.
	ErrLocked = errors.New("the lock is held")
	// ErrLockLost means that another Client may have taken over a lock of this one. A write that fails
	// with it had no effect.
	ErrLockLost = errors.New("lock lost: this client was unreachable for longer than the cluster's --lock-ttl, " +
		"so another may have taken over, or the cluster was replaced")
	// ErrSourceRemains means that a rename wrote its destination but may not have deleted its
	// source.
	ErrSourceRemains = errors.New("the destination was written, but the source may still exist")
	// ErrTooManyExtents means that a value would consist of more than 10,000 separately written
	// ranges. It wraps ErrInvalid.
	ErrTooManyExtents = fmt.Errorf(
		"%w: the value would consist of more than %d extents; read it and write it again to join them",
		ErrInvalid, layout.MaxExtents)
	// ErrNoSuchMultipart means that a multipart blob has ended or never existed.
	ErrNoSuchMultipart = errors.New(
		"no such multipart blob: it was completed or aborted, has expired, or belongs to another key")
	// ErrInvalidPart means that a part has an invalid number, or that a part to complete a blob
	// with is missing, repeated or not as described. It wraps ErrInvalid.
	ErrInvalidPart = fmt.Errorf("%w: invalid part", ErrInvalid)
	// ErrOrigin means that a node could not use a cache namespace's origin. Unless the error also
	// matches one of the next five, the origin is misconfigured.
	ErrOrigin = errors.New("origin failed")
	// ErrOriginDenied means that the origin rejected kvd's credentials. It wraps ErrOrigin.
	ErrOriginDenied = fmt.Errorf("%w: access denied", ErrOrigin)
	// ErrOriginUnavailable means that the origin is unreachable, throttling or failing. It wraps
	// ErrOrigin and ErrUnavailable.
	ErrOriginUnavailable = fmt.Errorf("%w: %w", ErrOrigin, ErrUnavailable)
	// ErrOriginConflict means that someone else has changed a key in the origin while the cluster had
	// a conditional change of it. See "kvctl resolve". It wraps ErrOrigin.
	ErrOriginConflict = fmt.Errorf("%w: changed by someone else", ErrOrigin)
	// ErrOriginArchived means that an object must be restored in the origin before it can be read. It
	// wraps ErrOrigin.
	ErrOriginArchived = fmt.Errorf("%w: object archived", ErrOrigin)
	// ErrOriginFull means that the origin has no space for a write. It wraps ErrOrigin.
	ErrOriginFull = fmt.Errorf("%w: full", ErrOrigin)
	// ErrOriginCredentials means that a read failed because the credentials for the origin are expired,
	// unknown or missing, so renewing them may help. The error also matches ErrOriginUnavailable if they
	// have worked before, and usually ErrOriginDenied otherwise.
	ErrOriginCredentials = errors.New("the credentials for the origin are expired or unknown")
	// ErrDirtyLimit means that a write timed out waiting for earlier ones to reach the origin. It had no
	// effect. It wraps ErrExhausted.
	ErrDirtyLimit = fmt.Errorf("%w: dirty limit", ErrExhausted)
	// ErrNotSaved means that a change of a tag, namespace or token is in effect, but is not in the state
	// that the cluster keeps with kvd start --state. The cluster keeps trying to save it.
	ErrNotSaved = errors.New("not saved")
	// ErrAwaitingLease means that a change had no effect, because the cluster does not hold the lease on
	// its state yet. It wraps ErrExhausted.
	ErrAwaitingLease = fmt.Errorf("%w: awaiting the lease", ErrExhausted)
	// ErrReplaced means that a cluster refuses changes for good, because a successor has taken its state
	// over. It wraps ErrReadOnly.
	ErrReplaced = fmt.Errorf("cluster replaced: %w", ErrReadOnly)
	// ErrPossibleLoss means that the origin may lack acknowledged writes, because a rollback has discarded
	// them, or the cluster was lost or restored. It lasts until "kvctl resolve --acknowledge", or until the
	// discarded keys have been replaced.
	ErrPossibleLoss = errors.New("writes may have been lost")
	// ErrFenced means that the Client was opened before writes may have been lost, and so can no longer
	// change or flush anything. Its reads go on. Restart the job from its last complete checkpoint, with
	// a new Client. See [Timeline].
	ErrFenced = errors.New("client fenced")
	// ErrValueLost means that a written value has not reached the origin, and that no node which answers
	// has all of it. Reads of that value, flushes and all writes to the namespace fail with it until a
	// holder returns or a writer runs "kvctl resolve --rollback". It wraps ErrCorrupt.
	ErrValueLost = fmt.Errorf("%w: the value was lost", ErrCorrupt)
	// ErrInvalidKey means that the namespace's origin cannot store a key. It wraps ErrInvalid.
	ErrInvalidKey = fmt.Errorf("%w key", ErrInvalid)
	// ErrKeyTooLong means that a key, or a part of it between slashes, is too long. It wraps
	// ErrInvalidKey.
	ErrKeyTooLong = fmt.Errorf("%w", ErrInvalidKey)
	// ErrValueTooLarge means that a value is larger than the namespace's origin allows, or a part larger
	// than MaxPartSize. It wraps ErrInvalid.
	ErrValueTooLarge = fmt.Errorf("%w: value too large", ErrInvalid)
	// ErrUnknownRevision means that no revision has the given ID or tag. It may have been collected.
	ErrUnknownRevision = errors.New("unknown revision")
	// ErrNotListed means that a key or prefix is outside the prefix that a revision lists. It is not
	// ErrNotFound, because the revision does not say whether the origin had such objects.
	ErrNotListed = errors.New("not listed")
	// ErrInvalidTag means that a name cannot be used as a tag. It wraps ErrInvalid.
	ErrInvalidTag = fmt.Errorf("%w tag", ErrInvalid)
	// ErrDamagedIndex means that a revision's listing cannot be read. Listing the unchanged URL again
	// repairs it. It wraps ErrCorrupt.
	ErrDamagedIndex = fmt.Errorf("%w listing", ErrCorrupt)
	// ErrUnknownNamespace means that the namespace does not exist.
	ErrUnknownNamespace = errors.New("unknown namespace")
	// ErrAlreadyExists means that a namespace, token or tag name is taken.
	ErrAlreadyExists = errors.New("already exists")
	// ErrWrongCluster means that a node belongs to a different cluster than the client is bound to.
	ErrWrongCluster = errors.New("wrong cluster")
	// ErrIncompatible means that the server is not kvd, or that it or a file has an unsupported version.
	ErrIncompatible = compat.ErrIncompatible
	// ErrCorrupt means that a node detected data corruption.
	ErrCorrupt = errors.New("corrupt")
	// ErrReadOnly means that the shard's leader rejects writes because its disk is full or failing.
	// If the shard has other replicas, a write first waits up to ten seconds for one to take over.
	// It wraps ErrUnavailable. See also ErrReplaced.
	ErrReadOnly = fmt.Errorf("read only: %w", ErrUnavailable)
	// ErrNoLeader means that an admin request reached a node but the shard had no responsive
	// leader. It wraps ErrUnavailable.
	ErrNoLeader = fmt.Errorf("no leader: %w", ErrUnavailable)
	// ErrNoRDMA means that Config.RequireRDMA is set but a node cannot be read through an RDMA
	// device. It wraps ErrUnavailable.
	ErrNoRDMA = fmt.Errorf("RDMA is required: %w", ErrUnavailable)
	// ErrClosed means that the Client has been closed.
	ErrClosed = errors.New("client closed")
)

// ConflictError describes a write rejected because of the key's current state.
type ConflictError struct {
	Current uint64 // current version, or zero if the key does not exist
	// Immutable is set if the write was unconditional but the namespace is immutable.
	Immutable bool
	// Source is set if the key is the source of a copy or rename.
	Source bool
}

// Error implements the error interface.
func (e *ConflictError) Error() string {
	switch {
	case e.Current == 0:
		return "conflict: the key is absent"
	case e.Source:
		return fmt.Sprintf("conflict: the source has version %d", e.Current)
	case e.Immutable:
		return fmt.Sprintf("conflict: the namespace is immutable and the key has a different value (version %d)",
			e.Current)
	}
	return fmt.Sprintf("conflict: the key has version %d", e.Current)
}

// Is reports whether target is [ErrConflict].
func (e *ConflictError) Is(target error) bool { return target == ErrConflict }

// TooSmallError reports that a value does not fit in its destination. It matches ErrTooSmall.
type TooSmallError struct {
	Size int // size of the value in bytes
	Cap  int // available space in bytes
}

// Error implements the error interface.
func (e *TooSmallError) Error() string {
	return fmt.Sprintf("value of %d bytes does not fit in a buffer of %d bytes", e.Size, e.Cap)
}

// Is reports whether target is ErrTooSmall.
func (e *TooSmallError) Is(target error) bool { return target == ErrTooSmall }
