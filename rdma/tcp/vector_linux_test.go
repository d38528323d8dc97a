package tcp

import (
	"io"
	"net"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestSegmentsFollowTheSocketsRoom(t *testing.T) {
	if runtime.GOARCH != "amd64" {
		t.Skip("only amd64 sends segments without a copy")
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	sender, err := net.Dial("tcp", listener.Addr().String())
	require.NoError(t, err)
	defer sender.Close()
	receiver, err := listener.Accept()
	require.NoError(t, err)
	defer receiver.Close()
	s := &session{vec: newVectorIO(sender)}

	const long = 4 * maxDirect
	data := make([]byte, long)
	testutil.Eventually(t, "a full socket gets short segments", func() bool {
		return s.vec.tryWrite(data, nil) == 0 && s.vec.room() == 0 && s.directLength(long) == directStep
	})

	go func() { _, _ = io.Copy(io.Discard, receiver) }()
	testutil.Eventually(t, "a drained socket gets long segments", func() bool { return s.directLength(long) > directStep })
	require.LessOrEqual(t, s.directLength(long), uint64(maxDirect))
	require.EqualValues(t, directStep+1, s.directLength(directStep+1))
}

// The end of a stream has no event of its own if it arrives together with the last data.
func TestSessionEndsWithLastData(t *testing.T) {
	frame := appendReads(nil, 0, 0, []rdma.Read{{Region: 1, Dst: make([]byte, 64)}})
	for name, last := range map[string][]byte{"request": frame, "partial request": frame[:len(frame)-1]} {
		t.Run(name, func(t *testing.T) {
			r := newUnconnected(t, Provider{}, 4096)
			sock, ep := r.connectSocket()
			_, err := sock.Write(frame)
			require.NoError(t, err)
			_, err = io.ReadFull(sock, make([]byte, responseHeaderSize+64))
			require.NoError(t, err)

			raw, err := sock.SyscallConn()
			require.NoError(t, err)
			require.NoError(t, raw.Control(func(fd uintptr) {
				require.NoError(t, unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_CORK, 1))
			}))
			_, err = sock.Write(last)
			require.NoError(t, err)
			require.NoError(t, sock.Close())
			select {
			case <-ep.Done():
			case <-time.After(waitTimeout):
				t.Fatal("the session did not end")
			}
		})
	}
}
