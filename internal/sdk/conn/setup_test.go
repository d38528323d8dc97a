package conn

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvd-io/kvd/internal/base/rawconn"
)

// Ordinary system calls would make small requests slower; see package rawconn.
func TestHandshakeWrapsSocket(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	socket, err := net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)
	defer socket.Close()

	o := &setupObserver{TransportCredentials: insecure.NewCredentials()}
	c, _, err := o.ClientHandshake(t.Context(), "", socket)
	require.NoError(t, err)
	require.IsType(t, rawconn.Wrap(socket), c)
}
