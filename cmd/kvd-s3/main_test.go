package main

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func writeFile(t *testing.T, data string) string {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(data), 0o600))
	return path
}

// start runs kvd-s3 until the test ends, and returns the first line that it prints or its error.
func start(t *testing.T, args ...string) (string, error) {
	ctx, cancel := context.WithCancel(t.Context())
	r, w := io.Pipe()
	t.Setenv("KVD_ENDPOINTS", "127.0.0.1:1")
	root := newRoot()
	root.SetArgs(args)
	root.SetOut(w)
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = w.CloseWithError(root.ExecuteContext(ctx))
	}()
	t.Cleanup(func() {
		cancel()
		<-done
	})
	return bufio.NewReader(r).ReadString('\n')
}

func TestListenRequiresAuthentication(t *testing.T) {
	_, err := start(t, "--listen=:0")
	require.ErrorContains(t, err, "--insecure")
	_, err = start(t, "--listen=:0", "--token-file", writeFile(t, "\n"), "--insecure")
	require.ErrorContains(t, err, "is empty")
	for _, flag := range []string{"--insecure", "--gateway-key-file=" + writeFile(t, strings.Repeat("k", 32))} {
		_, err = start(t, "--listen=:0", flag)
		require.NoError(t, err)
	}
}

func TestListenKeepsTheClustersEncryption(t *testing.T) {
	secured := []string{"--tls", "--token-file", writeFile(t, admin.NewRootToken())}
	_, err := start(t, append(secured, "--listen=:0")...)
	require.ErrorContains(t, err, "--tls-cert")
	for _, flags := range [][]string{{"--listen=127.0.0.1:0"}, {"--listen=:0", "--allow-plaintext"}} {
		_, err = start(t, append(secured, flags...)...)
		require.NoError(t, err)
	}
}

func TestServeTLS(t *testing.T) {
	ca := testutil.NewCA(t, "ca")
	cert, key := ca.Issue("s3", time.Now().Add(time.Hour), "127.0.0.1")
	token := writeFile(t, admin.NewRootToken())
	line, err := start(t, "--listen=127.0.0.1:0", "--token-file", token,
		"--tls-cert", writeFile(t, string(cert)), "--tls-key", writeFile(t, string(key)))
	require.NoError(t, err)
	credentials, err := start(t, "credentials", "--token-file", token)
	require.NoError(t, err)
	require.Contains(t, line, strings.TrimPrefix(credentials, "export"))
	require.Contains(t, line, " KVD_USE_CLUSTER_STORE=1")

	url := strings.TrimPrefix(strings.Fields(line)[1], "AWS_ENDPOINT_URL=")
	https := &http.Client{
		Transport: &http.Transport{TLSClientConfig: ca.Client(nil, time.Time{}), DisableKeepAlives: true},
	}
	resp, err := https.Get(url + "/default/key")
	require.NoError(t, err)
	defer resp.Body.Close()
	require.NotNil(t, resp.TLS)
	require.Equal(t, http.StatusForbidden, resp.StatusCode)
}

func TestExportFileIsPrivate(t *testing.T) {
	path := writeFile(t, "an older and longer line")
	require.NoError(t, os.Chmod(path, 0o666))
	require.NoError(t, writeSecret(path, "secret"))
	info, err := os.Stat(path)
	require.NoError(t, err)
	require.EqualValues(t, 0o640, info.Mode().Perm())
	require.EqualValues(t, len("secret"), info.Size())
}

func TestCheckCluster(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := settings{gatewayKeyFile: "gateway.key"}
		var network memnet.Network
		cfg := core.Config{Config: kvd.Config{
			Endpoints:   []string{"127.0.0.1:1"},
			CallTimeout: time.Second,
			Dialer:      network.Dial,
		}}
		err := s.checkCluster(t.Context(), cfg)
		require.ErrorContains(t, err, "127.0.0.1:1")
	})
}

// An unversionedNode states no protocol version.
type unversionedNode struct {
	kvdv1.UnimplementedClusterServer
}

func (unversionedNode) Status(context.Context, *kvdv1.StatusRequest) (*kvdv1.StatusResponse, error) {
	return &kvdv1.StatusResponse{}, nil
}

func TestIncompatibleCluster(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	node := grpc.NewServer()
	kvdv1.RegisterClusterServer(node, unversionedNode{})
	go func() { _ = node.Serve(listener) }()
	defer node.Stop()

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	root := newRoot()
	root.SetArgs([]string{"--listen=127.0.0.1:0", "--endpoints", listener.Addr().String()})
	root.SetOut(io.Discard)
	require.ErrorIs(t, root.ExecuteContext(ctx), kvd.ErrIncompatible)
}

func TestReference(t *testing.T) {
	const path = "../../docs/reference/kvd-s3.md"
	want := cliflags.Reference(newRoot())
	if os.Getenv("KVD_UPDATE_DOCS") == "1" {
		require.NoError(t, os.WriteFile(path, []byte(want), 0o644))
	}
	got, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, want, string(got), "the reference is stale; rerun with KVD_UPDATE_DOCS=1")
}

func TestHelpFitsATerminal(t *testing.T) {
	for line := range strings.Lines(cliflags.Reference(newRoot())) {
		assert.LessOrEqual(t, len(line), 80+len("\n"), line)
	}
}
