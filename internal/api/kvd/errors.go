package kvd

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/storage/layout"
)

// The errors that package client exports and documents.
var (
	ErrNotFound         = newError("not found", fs.ErrNotExist)
	ErrDenied           = newError("denied", fs.ErrPermission)
	ErrInvalid          = newError("invalid", fs.ErrInvalid)
	ErrClosed           = newError("client closed", fs.ErrClosed)
	ErrConflict         = errors.New("conflict")
	ErrTooSmall         = errors.New("buffer too small")
	ErrChanged          = errors.New("value changed during the read")
	ErrUnknownNamespace = errors.New("unknown namespace")
	ErrUnknownRevision  = errors.New("unknown revision")
	ErrNotListed        = errors.New("not listed")
	ErrSourceRemains    = errors.New("the destination was written, but the source may still exist")

	ErrLocked   = errors.New("the lock is held")
	ErrLockLost = errors.New("lock lost: this client was unreachable for longer than the cluster's --lock-ttl, " +
		"so another may have taken over, or the cluster was replaced")

	ErrUnavailable    = errors.New("unavailable")
	ErrReadOnly       = fmt.Errorf("read only: %w", ErrUnavailable)
	ErrOutcomeUnknown = errors.New("outcome unknown: the write may have been applied")
	ErrExhausted      = errors.New("exhausted")
	ErrQuotaExceeded  = errors.New("quota exceeded")
	ErrNoRDMA         = fmt.Errorf("RDMA is required: %w", ErrUnavailable)
	ErrWrongCluster   = errors.New("wrong cluster")
	ErrIncompatible   = compat.ErrIncompatible
	ErrCorrupt        = errors.New("corrupt")
	ErrNotSaved       = errors.New("not saved")

	ErrOrigin            = errors.New("origin failed")
	ErrOriginDenied      = fmt.Errorf("%w: %w", ErrOrigin, newError("access denied", fs.ErrPermission))
	ErrOriginUnavailable = fmt.Errorf("%w: %w", ErrOrigin, ErrUnavailable)
	ErrOriginConflict    = fmt.Errorf("%w: changed by someone else", ErrOrigin)
	ErrOriginArchived    = fmt.Errorf("%w: object archived", ErrOrigin)
	ErrOriginFull        = fmt.Errorf("%w: full", ErrOrigin)
	ErrPossibleLoss      = errors.New("writes may have been lost")
	ErrFenced            = errors.New("client fenced")
	ErrValueLost         = fmt.Errorf("%w: the value was lost", ErrCorrupt)
)

// The finer distinctions that only kvd's own programs make.
var (
	// ErrAlreadyExists means that the name of a tag, namespace, token or revision file is taken. It wraps
	// ErrConflict.
	ErrAlreadyExists = newError("already exists", ErrConflict, fs.ErrExist)
	// ErrUnauthenticated means that the token or certificate is missing, unknown, revoked or expired. It wraps
	// ErrDenied.
	ErrUnauthenticated = fmt.Errorf("%w", ErrDenied)
	// ErrNoLeader means that a request of package admin reached a node, but found no responsive leader. It wraps
	// ErrUnavailable.
	ErrNoLeader = fmt.Errorf("no leader: %w", ErrUnavailable)
	// ErrDirtyLimit means that a write timed out waiting for earlier ones to reach the origin. It wraps
	// ErrExhausted.
	ErrDirtyLimit = fmt.Errorf("%w: dirty limit", ErrExhausted)
	// ErrNoSuchMultipart means that a multipart blob has ended or never existed.
	ErrNoSuchMultipart = errors.New(
		"no such multipart blob: it was completed or aborted, has expired, or belongs to another key")
	// ErrNoCluster means that an operation needs a cluster, but the client has no endpoints. It wraps ErrInvalid.
	ErrNoCluster = fmt.Errorf("%w: no cluster is configured", ErrInvalid)
	// ErrNoRevision means that a revision's file does not exist, or that there are no objects to make a revision
	// of. It wraps ErrUnknownRevision, but is no reason to look among the stored revisions.
	ErrNoRevision = fmt.Errorf("%w", ErrUnknownRevision)
	// ErrNodeCertificate means that a node's certificate is expired, untrusted or for another host. It wraps
	// ErrUnavailable.
	ErrNodeCertificate = fmt.Errorf("%w", ErrUnavailable)
	// ErrTooManyExtents means that a value would consist of more than 10,000 separately written
	// ranges. It wraps ErrInvalid.
	ErrTooManyExtents = fmt.Errorf(
		"%w: the value would consist of more than %d extents; read it and write it again to join them",
		ErrInvalid, layout.MaxExtents)
	// ErrInvalidPart means that a part has an invalid number, or that a part to complete a blob
	// with is missing, repeated or not as described. It wraps ErrInvalid.
	ErrInvalidPart = fmt.Errorf("%w: invalid part", ErrInvalid)
	// ErrOriginCredentials means that a read failed because the credentials for the origin are expired,
	// unknown or missing, so renewing them may help. The error also matches ErrOriginUnavailable if they
	// have worked before, and usually ErrOriginDenied otherwise.
	ErrOriginCredentials = errors.New("the credentials for the origin are expired or unknown")
	// ErrAwaitingLease means that a change had no effect, because the cluster does not hold the lease on
	// its state yet. It wraps ErrExhausted.
	ErrAwaitingLease = fmt.Errorf("%w: awaiting the lease", ErrExhausted)
	// ErrReplaced means that a cluster refuses changes for good, because a successor has taken its state
	// over. It wraps ErrReadOnly.
	ErrReplaced = fmt.Errorf("cluster replaced: %w", ErrReadOnly)
	// ErrInvalidKey means that the namespace's origin cannot store a key. It wraps ErrInvalid.
	ErrInvalidKey = fmt.Errorf("%w key", ErrInvalid)
	// ErrKeyTooLong means that a key, or a part of it between slashes, is too long. It wraps
	// ErrInvalidKey.
	ErrKeyTooLong = fmt.Errorf("%w", ErrInvalidKey)
	// ErrValueTooLarge means that a value is larger than the namespace's origin allows, or a part larger
	// than MaxPartSize. It wraps ErrInvalid.
	ErrValueTooLarge = fmt.Errorf("%w: value too large", ErrInvalid)
	// ErrInvalidTag means that a name cannot be used as a tag. It wraps ErrInvalid.
	ErrInvalidTag = fmt.Errorf("%w tag", ErrInvalid)
	// ErrDamagedIndex means that a revision's listing cannot be read. Listing the unchanged URL again
	// repairs it. It wraps ErrCorrupt.
	ErrDamagedIndex = fmt.Errorf("%w listing", ErrCorrupt)
)

// newError returns an error with its own text that also matches more general errors.
func newError(text string, general ...error) error { return &specificError{text, general} }

type specificError struct {
	text    string
	general []error
}

func (e *specificError) Error() string   { return e.text }
func (e *specificError) Unwrap() []error { return e.general }

// ConflictError describes a write rejected because of the key's current state.
type ConflictError struct {
	Current uint64 // current version, or zero if the key does not exist
	// Immutable is set if no condition of the write failed, but the namespace is immutable.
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
		return fmt.Sprintf("conflict: the namespace is immutable, so the key (version %d) cannot be changed or deleted; "+
			"use another key, or drop the whole namespace", e.Current)
	}
	return fmt.Sprintf("conflict: the key has version %d", e.Current)
}

// Is matches [ErrConflict], and [fs.ErrExist] if the key to be written exists.
func (e *ConflictError) Is(target error) bool {
	return target == ErrConflict || (target == fs.ErrExist && e.Current != 0 && !e.Source)
}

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
