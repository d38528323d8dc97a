package ownuser

import (
	"net"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func TestQueryAgreesWithTheTable(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	c, err := net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)
	defer c.Close()
	const nobody = 65534
	want := os.Geteuid()
	if want == 0 { // Zero would also be the result of decoding the wrong field.
		want = nobody
		f, err := c.(*net.TCPConn).File()
		require.NoError(t, err)
		require.NoError(t, f.Chown(nobody, nobody))
		require.NoError(t, f.Close())
	}
	client := c.LocalAddr().(*net.TCPAddr).AddrPort()
	server := c.RemoteAddr().(*net.TCPAddr).AddrPort()

	user, found := queryOwner(client, server)
	require.True(t, found)
	require.Equal(t, want, user)
	if user, found := scanForOwner(client, server); found { // a table that changes may omit it
		require.Equal(t, want, user)
	}
	_, found = queryOwner(server, server)
	require.False(t, found, "the listening socket")
	require.NoError(t, c.Close())
	_, found = queryOwner(client, server)
	require.False(t, found, "a socket that is closing")
}
