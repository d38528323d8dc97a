package ibv

import (
	"errors"
	"fmt"
	"syscall"
)

var (
	// ErrUnavailable means that this build lacks verbs support or this host lacks the libraries.
	ErrUnavailable = errors.New("ibv: verbs not available")
	// ErrNoDevice means that the named device does not exist.
	ErrNoDevice = errors.New("ibv: no such device")
	// ErrBusy is returned by Close if other objects still depend on the object.
	ErrBusy = errors.New("ibv: object is still in use")
	// ErrClosed means that the object was closed during a wait for events.
	ErrClosed = errors.New("ibv: closed")
	// ErrDeadline means that the deadline expired during a wait for events.
	ErrDeadline = errors.New("ibv: deadline exceeded")
)

// Error describes a failed library call. It unwraps to Errno.
type Error struct {
	Op    string // function name, such as ibv_reg_mr
	What  string // the object and relevant arguments
	Errno syscall.Errno
}

func (e *Error) Error() string {
	if e.What == "" {
		return fmt.Sprintf("ibv: %s: %s (errno %d)", e.Op, e.Errno.Error(), int(e.Errno))
	}
	return fmt.Sprintf("ibv: %s of %s: %s (errno %d)", e.Op, e.What, e.Errno.Error(), int(e.Errno))
}

func (e *Error) Unwrap() error { return e.Errno }

// callError converts a C call's errno to an *Error, or to nil if it is zero.
func callError(errno syscall.Errno, op, what string, args ...any) error {
	if errno == 0 {
		return nil
	}
	return &Error{Op: op, What: fmt.Sprintf(what, args...), Errno: errno}
}

func busy(what string, children int64, of string) error {
	return fmt.Errorf("%w: %s still has %d %s: close them first", ErrBusy, what, children, of)
}
