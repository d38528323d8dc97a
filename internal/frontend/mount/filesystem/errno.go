package filesystem

import (
	"errors"
	"syscall"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

// errnoOf returns the error number that a program sees for err, which must not be nil.
func errnoOf(err error) syscall.Errno {
	var conflict *client.ConflictError
	switch {
	case errors.Is(err, client.ErrNotFound):
		return syscall.ENOENT
	case errors.Is(err, client.ErrDenied), errors.Is(err, client.ErrOriginDenied):
		return syscall.EACCES
	case errors.Is(err, errSymlinkName), errors.Is(err, errIntoItself):
		return syscall.EINVAL
	case errors.Is(err, errUnknownOpener):
		return syscall.EPERM
	case errors.Is(err, client.ErrChanged), errors.Is(err, client.ErrOriginConflict):
		return syscall.ESTALE
	case errors.Is(err, fuseconn.ErrInspectTimeout):
		return syscall.EAGAIN
	case errors.Is(err, client.ErrLocked):
		return syscall.EBUSY
	case errors.Is(err, client.ErrReplaced), errors.Is(err, client.ErrFenced):
		return syscall.EROFS
	case errors.Is(err, client.ErrQuotaExceeded):
		return syscall.EDQUOT
	case errors.Is(err, client.ErrReadOnly), errors.Is(err, client.ErrExhausted), errors.Is(err, client.ErrOriginFull):
		return syscall.ENOSPC
	case errors.Is(err, client.ErrTooManyExtents), errors.Is(err, client.ErrValueTooLarge):
		return syscall.EFBIG
	case errors.Is(err, client.ErrKeyTooLong):
		return syscall.ENAMETOOLONG
	case errors.Is(err, client.ErrInvalidKey):
		return syscall.EINVAL
	case errors.As(err, &conflict) && conflict.Immutable, errors.Is(err, client.ErrInvalid):
		// The namespace's rules forbid the call, as when it would overwrite an immutable key.
		return syscall.EPERM
	case errors.Is(err, client.ErrConflict):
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
