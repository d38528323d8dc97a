package admission

import (
	"log/slog"
	"net"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/base/logutil"
)

// ReserveDescriptors returns a listener that closes new connections once three quarters of the
// process's file descriptors are in use. The storage engine needs the rest: if it cannot open
// files, it cannot flush, and writes stall.
func ReserveDescriptors(l net.Listener, log *slog.Logger) net.Listener {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return l
	}
	return limitListener{l, uintptr(limit.Cur - limit.Cur/4), logutil.RateLimited(log)}
}

type limitListener struct {
	net.Listener
	limit uintptr
	log   *slog.Logger
}

// Accept implements net.Listener.
func (l limitListener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		// The kernel always allocates the lowest free descriptor, so the new descriptor's number is
		// a lower bound on how many are in use.
		if err != nil || descriptorOf(c) < l.limit {
			return c, err
		}
		l.log.Warn("rejected connection: too many open file descriptors; raise ulimit -n",
			"from", c.RemoteAddr().String(), "limit", uint64(l.limit))
		_ = c.Close()
	}
}

func descriptorOf(c net.Conn) (fd uintptr) {
	if s, ok := c.(syscall.Conn); ok {
		if raw, err := s.SyscallConn(); err == nil {
			_ = raw.Control(func(n uintptr) { fd = n })
		}
	}
	return fd
}
