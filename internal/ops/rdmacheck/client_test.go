package rdmacheck

import (
	"context"
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
)

func listen(t *testing.T) *net.TCPListener {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	return listener
}

// serveScript starts a server whose target is a shell script, and returns its address. The script has the
// socket as descriptor 3 and the lock as descriptor 4.
func serveScript(t *testing.T, script string) string {
	listener := listen(t)
	done := make(chan error)
	go func() { done <- Serve(t.Context(), listener, []string{"sh", "-c", script}) }()
	t.Cleanup(func() { require.NoError(t, <-done) })
	return listener.Addr().String()
}

type noDevice struct{ rdma.Provider }

func (noDevice) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) {
	return nil, rdma.ErrUnsupported
}

// A host without a device still finds out whether the address leads to the server.
func TestRunWithoutDevice(t *testing.T) {
	results, err := Run(t.Context(), noDevice{}, serveScript(t, "exit 1"), 0, func(Results) {})
	require.NoError(t, err)
	require.True(t, results.Reached)
	require.NotEmpty(t, results.Unsupported)

	node := listen(t)
	go func() {
		if socket, err := node.Accept(); err == nil {
			const http2Settings = "\x00\x00\x00\x04\x00\x00\x00\x00\x00"
			_, _ = socket.Write([]byte(http2Settings))
			_ = socket.Close()
		}
	}()
	results, err = Run(t.Context(), noDevice{}, node.Addr().String(), 0, func(Results) {})
	require.Error(t, err)
	require.False(t, results.Reached)
}

// The wait of a crash trial begins when the lock is free, however long the target then takes to exit.
func TestCrashDoesNotAwaitExit(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), timeout/4)
	defer cancel()
	target, err := dialTarget(ctx, serveScript(t, "read request <&3; exec sleep 600 4>&-"))
	require.NoError(t, err)
	defer target.close()
	require.NoError(t, target.crash())
}

// The target holds its lock for as long as it runs, and only SIGKILL counts as a crash.
func TestAwaitEnd(t *testing.T) {
	for end, isCrash := range map[string]bool{"kill -KILL $$": true, "exit 0": false} {
		script := "read offer <&3; echo {} >&3; read request <&3; " + end
		target, err := dialTarget(t.Context(), serveScript(t, script))
		require.NoError(t, err)
		_, err = target.accept(t.Context(), nil)
		require.NoError(t, err)
		require.NoError(t, target.crash())
		_, err = target.accept(t.Context(), nil)
		require.Error(t, err)
		require.Equal(t, isCrash, target.awaitEnd() == nil, end)
		target.close()
	}
}
