package ibv

import (
	"errors"
	"os"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	libVerbs  = "libibverbs.so.1"
	libRDMACM = "librdmacm.so.1"
)

// errnoT is the result of a call to the C wrapper functions. Zero means success.
type errnoT = syscall.Errno

// errnoClosed means that the object was closed concurrently. The C libraries never return this
// errno.
const errnoClosed = syscall.ESHUTDOWN

// eventFD waits for a library's event descriptor in Go's network poller. It works on a
// duplicate, because the library closes its own descriptor itself.
type eventFD struct {
	f  *os.File
	rc syscall.RawConn
	// closed is set when the file is closed. eventFD.wait checks this flag because package os has
	// no single error for a wait interrupted by Close.
	closed atomic.Bool
}

// wait calls the given function immediately, and again whenever the file descriptor is readable,
// until the function returns true. eventFD.close blocks while the function is running.
func (e *eventFD) wait(try func(uintptr) bool) error {
	err := e.rc.Read(try)
	switch {
	case err == nil:
		return nil
	case e.closed.Load():
		return ErrClosed
	case errors.Is(err, os.ErrDeadlineExceeded):
		return ErrDeadline
	}
	return err
}

func (e *eventFD) setDeadline(t time.Time) error { return e.f.SetReadDeadline(t) }

func (e *eventFD) close() {
	e.closed.Store(true)
	_ = e.f.Close()
}

// layout describes a C struct and its Go mirror, for TestLayouts.
type layout struct {
	name                                       string
	goSize, cSize, goFieldOffset, cFieldOffset uintptr
}
