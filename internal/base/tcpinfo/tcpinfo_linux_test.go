package tcpinfo

import (
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOf(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	c, err := net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)
	defer c.Close()
	peer, err := l.Accept()
	require.NoError(t, err)
	defer peer.Close()

	const pause = 50 * time.Millisecond // several ticks of the kernel's clock
	time.Sleep(pause)
	asked := time.Now()
	_, err = c.Write([]byte("request"))
	require.NoError(t, err)
	time.Sleep(pause)
	// Of reads the clock after it has asked the kernel, so any delay in between makes Active later.
	began := time.Now()
	active := Of(c).Active
	delay := time.Since(began)
	require.True(t, active.Add(-delay).Before(asked), "the kernel's acknowledgment is no sign of life")

	_, err = peer.Write([]byte("response"))
	require.NoError(t, err)
	_, err = io.ReadFull(c, make([]byte, len("response")))
	require.NoError(t, err)
	info := Of(c)
	require.True(t, info.Active.After(asked))
	require.EqualValues(t, len("response"), info.Received)
	require.Positive(t, info.RTT)
}
