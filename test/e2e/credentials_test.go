//go:build e2e || rdmaguest

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testcreds"
)

// newCredentials returns credentials that are unrelated to those of other tests.
func newCredentials(t testing.TB) *testcreds.Set {
	other, err := testcreds.Create(tempDir(t))
	require.NoError(t, err)
	return other
}

// rootToken returns the operator's token, or "" if the cluster has no credentials.
func (c *cluster) rootToken() string {
	if c.creds == nil {
		return ""
	}
	return c.creds.RootToken
}

// config returns the configuration of a client that holds token.
func (c *cluster) config(token string) core.Config {
	cfg := core.Config{Config: kvd.Config{Endpoints: c.Endpoints(), Token: token}}
	if c.creds != nil {
		cfg.TLS = c.creds.TLS()
	}
	return cfg
}

// env returns the environment variables with which a program connects as the operator. Its writes
// to a namespace return before their uploads, so that tests can leave changes in the cluster.
func (c *cluster) env() []string {
	env := []string{"KVD_ENDPOINTS=" + strings.Join(c.Endpoints(), ","), "KVD_WAIT_FOR_UPLOADS=0"}
	if c.creds != nil {
		env = append(env, c.creds.Env(c.creds.RootToken)...)
	}
	return env
}

// createJobToken creates the token for cluster.jobToken, and waits until every node has it.
func (c *cluster) createJobToken(ctx context.Context) (string, error) {
	operator, err := admin.Dial(c.config(c.rootToken()).Config)
	if err != nil {
		return "", err
	}
	defer func() { _ = operator.Close() }()
	token, err := testcreds.JobToken(ctx, operator, admin.NamespaceSpec{Name: "*"})
	if err != nil {
		return "", err
	}
	for _, n := range c.Nodes() {
		if err := c.awaitToken(ctx, n.Address, token); err != nil {
			return "", fmt.Errorf("node %d does not accept a new token: %w", n.ID, err)
		}
	}
	return token, nil
}

func (c *cluster) awaitToken(ctx context.Context, addr, token string) error {
	conn, err := dialNode(c.creds, addr, token)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	for {
		_, err := kvdv1.NewClusterClient(conn).ListNamespaces(ctx, &kvdv1.ListNamespacesRequest{})
		if code := status.Code(err); code != codes.Unauthenticated && code != codes.Unavailable {
			return err
		}
		if !syncutil.Sleep(ctx, pollInterval) {
			return err
		}
	}
}

// dialNode returns a gRPC connection to one node that bypasses the SDK.
func dialNode(creds *testcreds.Set, addr, token string) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+addr,
		grpc.WithPerRPCCredentials(compat.Header{}),
		grpc.WithTransportCredentials(credentials.NewTLS(creds.TLS())), grpc.WithPerRPCCredentials(bearer(token)))
}

// connect is like dialNode with the operator's token. It closes the connection when the test ends.
func connect(t testing.TB, addr string) *grpc.ClientConn {
	t.Helper()
	conn, err := dialNode(creds, addr, creds.RootToken)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// bearer is a token that implements credentials.PerRPCCredentials.
type bearer string

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(b)}, nil
}

func (bearer) RequireTransportSecurity() bool { return true }

// anonymous runs kvctl with only the credentials in args.
func (c *cluster) anonymous(t testing.TB, args ...string) result {
	t.Helper()
	return kvctl(t, nil, append([]string{"--endpoints", strings.Join(c.Endpoints(), ",")}, args...)...)
}

// as runs kvctl with the token in tokenFile.
func (c *cluster) as(t testing.TB, tokenFile string, args ...string) result {
	t.Helper()
	return c.kvctl(t, append([]string{"--token-file", tokenFile}, args...)...)
}

// token creates a token and returns its file and ID.
func (c *cluster) token(t testing.TB, name string, grants ...string) (file, id string) {
	t.Helper()
	file = filepath.Join(c.dir, name+".token")
	args := []string{"-o", "json", "token", "create", name, "--file", file, "--expires", "30d"}
	for _, g := range grants {
		args = append(args, "--grant", g)
	}
	r := c.kvctl(t, args...)
	require.Zero(t, r.code, r.text())
	var made struct{ ID, Expires string }
	require.NoError(t, json.Unmarshal([]byte(r.stdout), &made))
	require.NotEmpty(t, made.Expires)
	info, err := os.Stat(file)
	require.NoError(t, err)
	require.Equal(t, os.FileMode(0o600), info.Mode().Perm())
	c.awaitConverged(t) // A lagging node would reject the token.
	return file, made.ID
}

func readFile(t testing.TB, file string) string {
	b, err := os.ReadFile(file)
	require.NoError(t, err)
	return strings.TrimSpace(string(b))
}
