//go:build linux

package agent

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// spinTime is how long Read polls before it blocks. Waking a blocked thread takes several times as
// long as a get from shared memory.
const spinTime = 60 * time.Microsecond

// socket is a connection that uses blocking system calls. It bypasses Go's network poller, which
// would needlessly wake a thread for each request while Read is already busy-polling.
type socket struct {
	fd   int
	spin bool // whether Read busy-polls before blocking; set if its previous wait was short

	sendMu sync.Mutex
}

// newSocket takes ownership of c. It fails if the peer runs as another user.
func newSocket(c *net.UnixConn) (*socket, error) {
	defer func() { _ = c.Close() }()
	raw, err := c.SyscallConn()
	if err != nil {
		return nil, err
	}
	s := &socket{}
	dup := func(fd uintptr) { s.fd, err = unix.FcntlInt(fd, unix.F_DUPFD_CLOEXEC, 0) }
	if controlErr := raw.Control(dup); controlErr != nil || err != nil {
		return nil, errors.Join(controlErr, err)
	}
	peer, err := unix.GetsockoptUcred(s.fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
	if err == nil && int(peer.Uid) != os.Geteuid() {
		err = fmt.Errorf("connecting process belongs to a different user (UID %d)", peer.Uid)
	}
	if err = errors.Join(err, unix.SetNonblock(s.fd, false)); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

// Read implements io.Reader.
func (s *socket) Read(p []byte) (int, error) {
	for start := time.Now(); ; {
		if !s.spin || time.Since(start) >= spinTime {
			if err := s.awaitInput(); err != nil {
				return 0, err
			}
		}
		n, _, err := unix.Recvfrom(s.fd, p, unix.MSG_DONTWAIT)
		switch {
		case err == unix.EAGAIN:
			// Yield the CPU, which the Python process may need in order to send the request.
			_, _, _ = unix.RawSyscall(unix.SYS_SCHED_YIELD, 0, 0, 0)
		case err == unix.EINTR:
		case err != nil:
			return 0, err
		case n == 0:
			return 0, io.EOF
		default:
			s.spin = time.Since(start) < 2*spinTime
			return n, nil
		}
	}
}

// awaitInput blocks until the socket is readable or a signal arrives. A blocking receive would cost two more
// context switches for each request, because Linux also wakes it when the peer reads the previous response.
func (s *socket) awaitInput() error {
	if _, err := unix.Poll([]unix.PollFd{{Fd: int32(s.fd), Events: unix.POLLIN}}, -1); err != unix.EINTR {
		return err
	}
	return nil
}

// send writes all of p. The control argument is an optional socket control message, which is sent
// with the first byte. It is safe for concurrent use.
func (s *socket) send(p, control []byte) error {
	s.sendMu.Lock()
	defer s.sendMu.Unlock()
	for len(p) > 0 {
		n, err := unix.SendmsgN(s.fd, p, control, nil, unix.MSG_NOSIGNAL)
		if err == unix.EINTR {
			continue
		}
		if err != nil {
			return err
		}
		p, control = p[n:], nil
	}
	return nil
}

// receiveFD reads one byte, and returns the file descriptor that is attached to it. The caller must close that.
func (s *socket) receiveFD() (int, error) {
	const descriptorSize = 4
	control := make([]byte, unix.CmsgSpace(descriptorSize))
	for {
		_, n, _, _, err := unix.Recvmsg(s.fd, make([]byte, 1), control, unix.MSG_CMSG_CLOEXEC)
		if err == unix.EINTR {
			continue
		}
		if err != nil {
			return -1, err
		}
		if messages, _ := unix.ParseSocketControlMessage(control[:n]); len(messages) > 0 {
			if fds, _ := unix.ParseUnixRights(&messages[0]); len(fds) > 0 {
				return fds[0], nil
			}
		}
		return -1, errors.New("no file descriptor has arrived; raise ulimit -n")
	}
}

// disconnected reports whether the peer has closed the connection.
func (s *socket) disconnected() bool {
	n, _ := unix.Poll([]unix.PollFd{{Fd: int32(s.fd), Events: unix.POLLRDHUP}}, 0)
	return n > 0
}

// shutdown interrupts Read and send. Unlike close, it may be called concurrently with them.
func (s *socket) shutdown() { _ = unix.Shutdown(s.fd, unix.SHUT_RDWR) }

func (s *socket) close() { _ = unix.Close(s.fd) }
