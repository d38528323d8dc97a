// Package rawio reads and writes TCP sockets without telling the Go scheduler.
//
// The scheduler assumes that any system call may block. The first one after an idle period therefore wakes
// the runtime's monitor thread, which then polls every 20 µs, and hands the goroutines of a slow call to
// another thread. In a process that exchanges short messages, this takes a tenth of the CPU time. Go's
// sockets never block in the kernel, so they need none of it.
package rawio

import (
	"context"
	"net"

	"google.golang.org/grpc/credentials"
)

// Wrap returns a connection that behaves like c. That is c itself, unless it is a *net.TCPConn on Linux.
// It is also c under the race detector, which learns from package syscall that a read follows a write.
func Wrap(c net.Conn) net.Conn {
	if socket, ok := c.(*net.TCPConn); ok {
		return wrapSocket(socket)
	}
	return c
}

// ClientCredentials makes a gRPC client wrap its connections. A dialer that did so would keep gRPC from
// setting TCP_USER_TIMEOUT, which it does only on a *net.TCPConn.
func ClientCredentials(c credentials.TransportCredentials) credentials.TransportCredentials {
	return clientCredentials{c}
}

type clientCredentials struct {
	credentials.TransportCredentials
}

func (c clientCredentials) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return c.TransportCredentials.ClientHandshake(ctx, authority, Wrap(conn))
}

func (c clientCredentials) Clone() credentials.TransportCredentials {
	return clientCredentials{c.TransportCredentials.Clone()}
}
