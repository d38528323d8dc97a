package tcp

import (
	"io"
	"net"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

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
