//go:build !race

package rawio

import (
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/mem"
)

// maxTransfer limits the bytes of one system call, because the garbage collector cannot interrupt it.
const maxTransfer = 1 << 20

type socket struct {
	*net.TCPConn
	raw syscall.RawConn
}

func wrapSocket(c *net.TCPConn) net.Conn {
	raw, err := c.SyscallConn()
	if err != nil {
		return c
	}
	return &socket{c, raw}
}

func (s *socket) Read(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	return s.read(func(fd uintptr) (int, unix.Errno) { return transfer(unix.SYS_READ, fd, p) })
}

// ReadOnReady is like Read, but takes a buffer only when there is data. gRPC uses it if it exists, so
// that an idle connection holds no buffer.
func (s *socket) ReadOnReady(size int, pool mem.BufferPool) (buf *[]byte, n int, err error) {
	n, err = s.read(func(fd uintptr) (int, unix.Errno) {
		buf = pool.Get(size)
		n, errno := transfer(unix.SYS_READ, fd, *buf)
		if n == 0 {
			pool.Put(buf)
			buf = nil
		}
		return n, errno
	})
	return buf, n, err
}

// read calls attempt whenever the socket may be readable, until it is.
func (s *socket) read(attempt func(fd uintptr) (int, unix.Errno)) (int, error) {
	var n int
	var errno unix.Errno
	err := s.raw.Read(func(fd uintptr) bool {
		n, errno = attempt(fd)
		return errno != unix.EAGAIN
	})
	if err != nil || errno != 0 {
		return 0, s.failure("read", err, errno)
	}
	if n == 0 {
		return 0, io.EOF
	}
	return n, nil
}

func (s *socket) Write(p []byte) (int, error) {
	var written int
	var errno unix.Errno
	err := s.raw.Write(func(fd uintptr) bool {
		for errno = 0; errno == 0 && written < len(p); {
			var n int
			n, errno = transfer(unix.SYS_WRITE, fd, p[written:])
			written += n
		}
		return errno != unix.EAGAIN
	})
	if err != nil || errno != 0 {
		return written, s.failure("write", err, errno)
	}
	return written, nil
}

// failure returns the error that package net would, if waiting has failed with err or the call with errno.
func (s *socket) failure(op string, err error, errno unix.Errno) error {
	cause := os.NewSyscallError(op, errno)
	if err != nil {
		cause = errors.Unwrap(err) // a *net.OpError about "raw-read" or "raw-write"
	}
	return &net.OpError{Op: op, Net: "tcp", Source: s.LocalAddr(), Addr: s.RemoteAddr(), Err: cause}
}

// transfer reads or writes once, and returns the number of bytes.
func transfer(trap, fd uintptr, p []byte) (int, unix.Errno) {
	p = p[:min(len(p), maxTransfer)]
	for {
		n, _, errno := unix.RawSyscall(trap, fd, uintptr(unsafe.Pointer(unsafe.SliceData(p))), uintptr(len(p)))
		switch errno {
		case 0:
			return int(n), 0
		case unix.EINTR:
		default:
			return 0, errno
		}
	}
}
