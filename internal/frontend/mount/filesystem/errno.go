package filesystem

import (
	"errors"
	"syscall"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

// errnoOf returns the error number that a program sees for err, which must not be nil.
func errnoOf(err error) syscall.Errno {
	var conflict *kvd.ConflictError
	switch {
	case errors.Is(err, errInUse):
		return syscall.EBUSY
	case errors.Is(err, kvd.ErrNotFound):
		return syscall.ENOENT
	case errors.Is(err, kvd.ErrDenied), errors.Is(err, kvd.ErrOriginDenied):
		return syscall.EACCES
	case errors.Is(err, errSymlinkName), errors.Is(err, errIntoItself):
		return syscall.EINVAL
	case errors.Is(err, errUnknownOpener):
		return syscall.EPERM
	case errors.Is(err, kvd.ErrChanged), errors.Is(err, kvd.ErrOriginConflict):
		return syscall.ESTALE
	case errors.Is(err, fuseconn.ErrInspectTimeout):
		return syscall.EAGAIN
	case errors.Is(err, kvd.ErrLocked):
		return syscall.EBUSY
	case errors.Is(err, kvd.ErrReplaced), errors.Is(err, kvd.ErrFenced):
		return syscall.EROFS
	case errors.Is(err, kvd.ErrQuotaExceeded):
		return syscall.EDQUOT
	case errors.Is(err, kvd.ErrReadOnly), errors.Is(err, kvd.ErrExhausted), errors.Is(err, kvd.ErrOriginFull):
		return syscall.ENOSPC
	case errors.Is(err, kvd.ErrTooManyExtents), errors.Is(err, kvd.ErrValueTooLarge):
		return syscall.EFBIG
	case errors.Is(err, kvd.ErrKeyTooLong):
		return syscall.ENAMETOOLONG
	case errors.Is(err, kvd.ErrInvalidKey):
		return syscall.EINVAL
	case errors.As(err, &conflict) && conflict.Immutable, errors.Is(err, kvd.ErrInvalid):
		// The namespace's rules forbid the call, as when it would overwrite an immutable key.
		return syscall.EPERM
	case errors.Is(err, kvd.ErrConflict):
		return syscall.EEXIST
	}
	// If err wraps an error number, pass it on only if this package has chosen it or it describes
	// the spool disk. A number from a network socket would mislead the program, so all others
	// become EIO.
	var errno syscall.Errno
	errors.As(err, &errno)
	switch errno {
	case syscall.ENOSPC, syscall.EDQUOT, syscall.EFBIG, syscall.ESTALE, syscall.ENAMETOOLONG, syscall.ENOTEMPTY,
		syscall.ENOLCK:
		return errno
	}
	return syscall.EIO
}
