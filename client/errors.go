package client

import (
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/upload"
	"github.com/kvd-io/kvd/internal/sdk/write"
)

// Errors returned by this package and by package admin. Match them with [errors.Is].
var (
	// ErrNotFound means that the key or token does not exist.
	ErrNotFound = conn.ErrNotFound
	// ErrConflict means that a precondition failed or that an immutable key has a different value.
	// For writes, a [*ConflictError] carries the current version.
	ErrConflict = write.ErrConflict
	// ErrUnavailable means that the request had no effect and may succeed later.
	ErrUnavailable = conn.ErrUnavailable
	// ErrOutcomeUnknown means that a write may or may not have been applied.
	ErrOutcomeUnknown = conn.ErrOutcomeUnknown
	// ErrExhausted means that memory, disk or a queue is full. The request had no effect.
	ErrExhausted = conn.ErrExhausted
	// ErrQuotaExceeded means that a write was rejected because of the namespace's storage quota,
	// or because the unfinished writes to a namespace with an origin have reached their limit.
	ErrQuotaExceeded = conn.ErrQuotaExceeded
	// ErrNodeCertificate means that a node's certificate is expired, untrusted or for another host. It wraps
	// ErrUnavailable.
	ErrNodeCertificate = conn.ErrNodeCertificate
	// ErrDenied means that authentication failed or the caller lacks permission.
	ErrDenied = conn.ErrDenied
	// ErrUnauthenticated means that the token or certificate is missing, unknown, revoked or expired. It
	// wraps ErrDenied.
	ErrUnauthenticated = conn.ErrUnauthenticated
	// ErrInvalid means that an argument or the configuration is invalid.
	ErrInvalid = conn.ErrInvalid
	// ErrTooSmall means that the value does not fit in the destination. A [*TooSmallError] carries its
	// size.
	ErrTooSmall = conn.ErrTooSmall
	// ErrChanged means that the version being read was replaced or deleted and is no longer
	// available. Open the key again to read its current value.
	ErrChanged = conn.ErrChanged
	// ErrNotInteger means that [Client.Add] found a value that is no int64 in decimal. It wraps ErrInvalid.
	ErrNotInteger = object.ErrNotInteger
	// ErrOverflow means that the sum of [Client.Add] does not fit in an int64. It wraps ErrInvalid.
	ErrOverflow = object.ErrOverflow
	// ErrLocked means that someone else holds a conflicting lock. See [NoWait].
	ErrLocked = lock.ErrLocked
	// ErrLockLost means that another Client may have taken over a lock of this one. A write that fails
	// with it had no effect.
	ErrLockLost = lock.ErrLost
	// ErrReservationLost means that a put had no effect because its reservation of the key has ended.
	ErrReservationLost = lock.ErrReservationLost
	// ErrSameKey means that a rename's source and destination are equal. It wraps ErrInvalid.
	ErrSameKey = object.ErrSameKey
	// ErrSourceRemains means that a rename wrote its destination but may not have deleted its
	// source.
	ErrSourceRemains = object.ErrSourceRemains
	// ErrTooManyExtents means that a value would consist of more than 10,000 separately written
	// ranges. It wraps ErrInvalid.
	ErrTooManyExtents = upload.ErrTooManyExtents
	// ErrNoSuchUpload means that a multipart upload has ended or never existed.
	ErrNoSuchUpload = upload.ErrNoSuchUpload
	// ErrInvalidPart means that a part has an invalid number, or that a part to complete an upload
	// with is missing, repeated or not as described. It wraps ErrInvalid.
	ErrInvalidPart = upload.ErrInvalidPart
	// ErrPartTooLarge means that a part exceeds MaxPartSize. It wraps ErrInvalid.
	ErrPartTooLarge = upload.ErrPartTooLarge
	// ErrOrigin means that a node could not use a cache namespace's origin. Unless the error also
	// matches one of the next five, the origin is misconfigured.
	ErrOrigin = conn.ErrOrigin
	// ErrOriginDenied means that the origin rejected kvd's credentials. It wraps ErrOrigin.
	ErrOriginDenied = conn.ErrOriginDenied
	// ErrOriginUnavailable means that the origin is unreachable, throttling or failing. It wraps
	// ErrOrigin and ErrUnavailable.
	ErrOriginUnavailable = conn.ErrOriginUnavailable
	// ErrOriginConflict means that someone else has changed a key in the origin while the cluster had
	// a conditional change of it. See "kvctl resolve". It wraps ErrOrigin.
	ErrOriginConflict = conn.ErrOriginConflict
	// ErrOriginArchived means that an object must be restored in the origin before it can be read. It
	// wraps ErrOrigin.
	ErrOriginArchived = conn.ErrOriginArchived
	// ErrOriginFull means that the origin has no space for a write. It wraps ErrOrigin.
	ErrOriginFull = conn.ErrOriginFull
	// ErrOriginCredentials means that a read failed because the credentials for the origin are expired,
	// unknown or missing, so renewing them may help. The error also matches ErrOriginUnavailable if they
	// have worked before, and usually ErrOriginDenied otherwise.
	ErrOriginCredentials = conn.ErrOriginCredentials
	// ErrDirtyLimit means that a write timed out waiting for earlier ones to reach the origin. It had no
	// effect. It wraps ErrExhausted.
	ErrDirtyLimit = conn.ErrDirtyLimit
	// ErrDirty means that a namespace was not dropped, because its origin lacks some of its writes.
	ErrDirty = conn.ErrDirty
	// ErrNotSaved means that a change of a tag, namespace or token is in effect, but is not in the state
	// that the cluster keeps with kvd start --state. The cluster keeps trying to save it.
	ErrNotSaved = conn.ErrNotSaved
	// ErrAwaitingLease means that a change had no effect, because the cluster does not hold the lease on
	// its state yet. It wraps ErrExhausted.
	ErrAwaitingLease = conn.ErrAwaitingLease
	// ErrReplaced means that a cluster refuses changes for good, because a successor has taken its state
	// over. It wraps ErrReadOnly.
	ErrReplaced = conn.ErrReplaced
	// ErrPossibleLoss means that the origin may lack acknowledged writes, because a rollback has discarded
	// them, or the cluster was lost or restored. It lasts until "kvctl resolve --acknowledge", or until the
	// discarded keys have been replaced.
	ErrPossibleLoss = conn.ErrPossibleLoss
	// ErrFenced means that the Client was opened before writes may have been lost, and so can no longer
	// change or flush anything. Its reads go on. Restart the job from its last complete checkpoint, with
	// a new Client. See [Timeline].
	ErrFenced = conn.ErrFenced
	// ErrValueLost means that a written value has not reached the origin, and that no node which answers
	// has all of it. Reads of that value, flushes and all writes to the namespace fail with it until a
	// holder returns or a writer runs "kvctl resolve --rollback". It wraps ErrCorrupt.
	ErrValueLost = conn.ErrValueLost
	// ErrInvalidKey means that the namespace's origin cannot store a key. It wraps ErrInvalid.
	ErrInvalidKey = conn.ErrInvalidKey
	// ErrKeyTooLong means that a key, or a part of it between slashes, is too long. It wraps
	// ErrInvalidKey.
	ErrKeyTooLong = conn.ErrKeyTooLong
	// ErrValueTooLarge means that a value is larger than the namespace's origin allows. It wraps
	// ErrInvalid.
	ErrValueTooLarge = conn.ErrValueTooLarge
	// ErrUnknownRevision means that no revision has the given ID or tag. It may have been collected.
	ErrUnknownRevision = conn.ErrUnknownRevision
	// ErrNotListed means that a key or prefix is outside the prefix that a revision lists. It is not
	// ErrNotFound, because the revision does not say whether the origin had such objects.
	ErrNotListed = conn.ErrNotListed
	// ErrInvalidTag means that a name cannot be used as a tag. It wraps ErrInvalid.
	ErrInvalidTag = conn.ErrInvalidTag
	// ErrDamagedIndex means that a revision's listing cannot be read. Listing the unchanged URL again
	// repairs it. It wraps ErrCorrupt.
	ErrDamagedIndex = conn.ErrDamagedIndex
	// ErrUnknownNamespace means that the namespace does not exist.
	ErrUnknownNamespace = conn.ErrUnknownNamespace
	// ErrAlreadyExists means that a namespace, token or tag name is taken.
	ErrAlreadyExists = conn.ErrAlreadyExists
	// ErrWrongCluster means that a node belongs to a different cluster than the client is bound to.
	ErrWrongCluster = conn.ErrWrongCluster
	// ErrIncompatible means that the server is not kvd or runs an unsupported version.
	ErrIncompatible = conn.ErrIncompatible
	// ErrCorrupt means that a node detected data corruption.
	ErrCorrupt = conn.ErrCorrupt
	// ErrReadOnly means that the shard's leader rejects writes because its disk is full or failing.
	// If the shard has other replicas, a write first waits up to ten seconds for one to take over.
	// It wraps ErrUnavailable. See also ErrReplaced.
	ErrReadOnly = conn.ErrReadOnly
	// ErrNoLeader means that an admin request reached a node but the shard had no responsive
	// leader. It wraps ErrUnavailable.
	ErrNoLeader = conn.ErrNoLeader
	// ErrNoRDMA means that Config.RequireRDMA is set but a node cannot be read through an RDMA
	// device. It wraps ErrUnavailable.
	ErrNoRDMA = conn.ErrNoRDMA
	// ErrClosed means that the Client has been closed.
	ErrClosed = conn.ErrClosed
)

// ConflictError describes a write rejected because of the key's current state. It matches
// [ErrConflict]. Its fields are:
//
//	Current   uint64 // the current version, or zero if the key does not exist
//	Immutable bool   // the write was unconditional, but the namespace is immutable
//	Source    bool   // the key is the source of a copy or rename; see [IfSourceVersion]
type ConflictError = write.ConflictError

// Retryable reports whether a call that failed with err is safe to repeat and may succeed. It is
// false for [ErrOutcomeUnknown], since repeating the write could apply it twice.
func Retryable(err error) bool { return conn.Retryable(err) }

// TooSmallError reports that a value does not fit in the memory passed to [Client.GetMany].
// Its Size field holds the size of the value and its Cap field the space that was left, both in
// bytes. It matches [ErrTooSmall].
type TooSmallError = read.TooSmallError

// Cause describes why a request failed, for a caller that names the operation and the node itself. It
// returns the whole message of an error that has no such parts.
func Cause(err error) string { return conn.Cause(err) }
