package connlimit

import (
	"io"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

type closerFunc func()

func (f closerFunc) Close() error {
	f()
	return nil
}

func TestSetEvictsFromBusiestSource(t *testing.T) {
	s := NewSet(3)
	var closed []int
	var removes []func()
	for i, from := range []string{"a", "flood", "flood", "flood", "b", "flood", "c"} {
		removes = append(removes, s.Add(from, closerFunc(func() {
			closed = append(closed, i)
			removes[i]()
		})))
	}
	require.Equal(t, []int{1, 2, 3, 0}, closed, "peer a must be evicted only when no other peer has more connections")
	for _, remove := range removes {
		remove()
	}
	require.Zero(t, s.Len())
	require.Empty(t, s.byPeer)
}

func TestListen(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	l = Listen(l, 1)
	defer l.Close()
	connect := func() (client, server net.Conn) {
		client, err := net.Dial("tcp", l.Addr().String())
		require.NoError(t, err)
		t.Cleanup(func() { _ = client.Close() })
		server, err = l.Accept()
		require.NoError(t, err)
		return client, server
	}
	first, _ := connect()
	_, second := connect()
	_, err = first.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
	require.NoError(t, second.Close())
	require.Zero(t, l.(listener).open.Len())
}
