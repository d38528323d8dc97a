package conn

import (
	"fmt"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestProxyIgnored(t *testing.T) {
	// net/http reads these variables once per process, so no earlier test may connect.
	t.Setenv("HTTPS_PROXY", "http://127.0.0.1:1")
	t.Setenv("NO_PROXY", "none.invalid")
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server := grpc.NewServer()
	go func() { _ = server.Serve(l) }()
	defer server.Stop()

	pool, err := NewPool(Config{ConnectTimeout: testutil.WaitTimeout})
	require.NoError(t, err)
	defer pool.Close()
	// 0.0.0.0 reaches this host but, unlike 127.0.0.1, is not exempt from proxying.
	_, err = pool.Status(t.Context(), fmt.Sprintf("0.0.0.0:%d", l.Addr().(*net.TCPAddr).Port))
	require.ErrorIs(t, err, kvd.ErrIncompatible, "the RPC must reach the server, which has no services")
}
