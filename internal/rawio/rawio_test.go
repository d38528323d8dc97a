package rawio

import (
	"bytes"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// connect returns both ends of a connection, and the socket of the second.
func connect(t *testing.T) (a, b net.Conn, socket *net.TCPConn) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	a, err = net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)
	b, err = l.Accept()
	require.NoError(t, err)
	t.Cleanup(func() {
		_ = a.Close()
		_ = b.Close()
	})
	return Wrap(a), Wrap(b), b.(*net.TCPConn)
}

func TestWriteLargerThanTheSocketBuffers(t *testing.T) {
	a, b, _ := connect(t)
	sent := make([]byte, 16<<20+1)
	_, _ = rand.NewChaCha8([32]byte{}).Read(sent)
	go func() {
		defer a.Close()
		n, err := a.Write(sent)
		assert.NoError(t, err)
		assert.Equal(t, len(sent), n)
	}()
	received, err := io.ReadAll(b)
	require.NoError(t, err)
	require.True(t, bytes.Equal(sent, received))
}

func TestErrors(t *testing.T) {
	a, _, peer := connect(t)
	buf := make([]byte, 64<<20)

	require.NoError(t, a.SetDeadline(time.Now().Add(50*time.Millisecond)))
	n, err := a.Write(buf)
	require.ErrorIs(t, err, os.ErrDeadlineExceeded)
	require.Less(t, n, len(buf))
	_, err = a.Read(buf)
	require.True(t, os.IsTimeout(err), err)

	require.NoError(t, a.SetDeadline(time.Time{}))
	require.NoError(t, peer.SetLinger(0))
	require.NoError(t, peer.Close())
	_, err = a.Read(buf)
	require.ErrorIs(t, err, syscall.ECONNRESET)
	_, err = a.Write(buf)
	require.ErrorIs(t, err, syscall.EPIPE)

	require.NoError(t, a.Close())
	_, err = a.Read(buf)
	require.ErrorIs(t, err, net.ErrClosed)
}
