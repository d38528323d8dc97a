//go:build !race

package rawconn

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

// Wrap returns a connection that behaves like c. Only a *net.TCPConn is wrapped; any other
// connection is returned as it is.
func Wrap(c net.Conn) net.Conn {
	tcp, ok := c.(*net.TCPConn)
	if !ok {
		return c
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return c
	}
	return &conn{TCPConn: tcp, raw: raw}
}

type conn struct {
	*net.TCPConn
	raw syscall.RawConn
}

func (c *conn) Read(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	var n int
	var errno unix.Errno
	err := c.raw.Read(func(fd uintptr) (done bool) {
		n, errno = transfer(unix.SYS_READ, fd, p)
		return errno != unix.EAGAIN
	})
	return n, c.readError(n, err, errno)
}

// ReadOnReady is like Read, but holds a buffer of the pool only while there is data. gRPC looks for
// this method, and otherwise keeps a buffer for every idle connection that is not a *net.TCPConn.
func (c *conn) ReadOnReady(size int, pool mem.BufferPool) (*[]byte, int, error) {
	var buf *[]byte
	var n int
	var errno unix.Errno
	err := c.raw.Read(func(fd uintptr) (done bool) {
		buf = pool.Get(size)
		n, errno = transfer(unix.SYS_READ, fd, *buf)
		if n == 0 {
			pool.Put(buf)
			buf = nil
		}
		return errno != unix.EAGAIN
	})
	return buf, n, c.readError(n, err, errno)
}

// readError returns the error, if any, of a read that has transferred n bytes.
func (c *conn) readError(n int, waitErr error, errno unix.Errno) error {
	switch {
	case waitErr != nil || errno != 0:
		return c.opError("read", waitErr, errno)
	case n == 0:
		return io.EOF
	}
	return nil
}

func (c *conn) Write(p []byte) (int, error) {
	var written int
	var errno unix.Errno
	err := c.raw.Write(func(fd uintptr) (done bool) {
		for errno = 0; errno == 0 && written < len(p); {
			var n int
			n, errno = transfer(unix.SYS_WRITE, fd, p[written:])
			written += n
		}
		return errno != unix.EAGAIN
	})
	if err != nil || errno != 0 {
		return written, c.opError("write", err, errno)
	}
	return written, nil
}

// maxTransfer bounds one system call, and thus how long it can delay the garbage collector.
const maxTransfer = 1 << 20

// transfer reads or writes as much of p as the socket allows without waiting.
func transfer(trap, fd uintptr, p []byte) (int, unix.Errno) {
	size := min(len(p), maxTransfer)
	for {
		n, _, errno := unix.RawSyscall(trap, fd, uintptr(unsafe.Pointer(unsafe.SliceData(p))), uintptr(size))
		if errno == 0 {
			return int(n), 0
		}
		if errno != unix.EINTR {
			return 0, errno
		}
	}
}

// opError returns the error that a *net.TCPConn would return. The cause is waitErr, which comes
// from waiting for the socket, or else errno.
func (c *conn) opError(op string, waitErr error, errno unix.Errno) error {
	cause := os.NewSyscallError(op, errno)
	if wait, ok := errors.AsType[*net.OpError](waitErr); ok {
		cause = wait.Err
	} else if waitErr != nil {
		cause = waitErr
	}
	return &net.OpError{Op: op, Net: "tcp", Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: cause}
}
