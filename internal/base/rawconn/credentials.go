package rawconn

import (
	"context"
	"net"

	"google.golang.org/grpc/credentials"
)

// ClientCredentials returns credentials that wrap each connection of a gRPC client before its
// handshake. Wrapping it in the dialer instead would keep gRPC from setting TCP_USER_TIMEOUT, which
// gRPC does only on a *net.TCPConn.
func ClientCredentials(c credentials.TransportCredentials) credentials.TransportCredentials {
	return clientCredentials{c}
}

type clientCredentials struct {
	credentials.TransportCredentials
}

func (c clientCredentials) ClientHandshake(
	ctx context.Context, authority string, socket net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return c.TransportCredentials.ClientHandshake(ctx, authority, Wrap(socket))
}

func (c clientCredentials) Clone() credentials.TransportCredentials {
	return clientCredentials{c.TransportCredentials.Clone()}
}
