package rawconn

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/nettest"
)

// connect returns the two ends of a TCP connection.
func connect(t *testing.T) (client, server *net.TCPConn) {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	defer func() { _ = listener.Close() }()
	client, err = net.DialTCP("tcp", nil, listener.Addr().(*net.TCPAddr))
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	server, err = listener.AcceptTCP()
	require.NoError(t, err)
	t.Cleanup(func() { _ = server.Close() })
	return client, server
}

func TestConn(t *testing.T) {
	nettest.TestConn(t, func() (net.Conn, net.Conn, func(), error) {
		client, server := connect(t)
		stop := func() {
			_ = client.Close()
			_ = server.Close()
		}
		return Wrap(client), Wrap(server), stop, nil
	})
}

func TestWriteLargerThanSocketBuffers(t *testing.T) {
	client, server := connect(t)
	sent := make([]byte, 16<<20+1)
	_, _ = rand.NewChaCha8([32]byte{}).Read(sent)
	written := make(chan int, 1)
	go func() {
		n, _ := Wrap(client).Write(sent)
		written <- n
		_ = client.CloseWrite()
	}()
	received, err := io.ReadAll(Wrap(server))
	require.NoError(t, err)
	require.Equal(t, len(sent), <-written)
	require.True(t, bytes.Equal(sent, received))
}

// Callers tell a reset from a timeout or a local close, so each must look as it does without Wrap.
func TestErrors(t *testing.T) {
	faults := map[string]func(client, server *net.TCPConn){
		"closed":  func(client, _ *net.TCPConn) { _ = client.Close() },
		"timeout": func(client, _ *net.TCPConn) { _ = client.SetDeadline(time.Unix(1, 0)) },
		"reset": func(_, server *net.TCPConn) {
			_ = server.SetLinger(0)
			_ = server.Close()
		},
	}
	for name, inject := range faults {
		t.Run(name, func(t *testing.T) {
			// failures returns the errors of a read and a write, without the connection's addresses.
			failures := func(wrap func(net.Conn) net.Conn) (errs []net.OpError) {
				client, server := connect(t)
				inject(client, server)
				c := wrap(client)
				_, readErr := c.Read(make([]byte, 1))
				_, writeErr := c.Write(make([]byte, 1))
				for _, err := range []error{readErr, writeErr} {
					op, ok := errors.AsType[*net.OpError](err)
					require.True(t, ok, "%v", err)
					errs = append(errs, net.OpError{Op: op.Op, Net: op.Net, Err: op.Err})
				}
				return errs
			}
			unwrapped := func(c net.Conn) net.Conn { return c }
			require.Equal(t, failures(unwrapped), failures(Wrap))
		})
	}
}
