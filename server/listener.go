package server

import (
	"log/slog"
	"net"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/logutil"
)

// sparingListener hangs up on connections that would use up the process's descriptors:
// without some for files a store can not flush, and writes stall. The kernel gives out the
// lowest number that is free, so a high one tells that as many are in use.
type sparingListener struct {
	net.Listener
	most uintptr
	log  *slog.Logger
}

// spareDescriptors keeps a quarter of the descriptors from connections.
func spareDescriptors(l net.Listener, log *slog.Logger) net.Listener {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return l
	}
	return sparingListener{l, uintptr(limit.Cur - limit.Cur/4), logutil.RateLimited(log)}
}

// Accept implements net.Listener.
func (l sparingListener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil || numberOf(c) < l.most {
			return c, err
		}
		l.log.Warn("a connection was hung up on: the descriptors that are left are for files; raise the limit of open files, or find out who opens so many", "from", c.RemoteAddr().String(), "most", uint64(l.most))
		_ = c.Close()
	}
}

func numberOf(c net.Conn) (fd uintptr) {
	if s, ok := c.(syscall.Conn); ok {
		if raw, err := s.SyscallConn(); err == nil {
			_ = raw.Control(func(n uintptr) { fd = n })
		}
	}
	return fd
}
