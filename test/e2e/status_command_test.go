//go:build e2e

package e2e

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
)

// kvd status shows a cluster to a job, and every command says which setting is missing.
func TestClientSettings(t *testing.T) {
	t.Parallel()
	c := newClusterWith(t, tempDir(t), newCredentials(t), devcluster.Config{})
	tokenFile, _ := c.token(t, "reader", "default:read")
	token := "KVD_TOKEN_FILE=" + tokenFile
	ca := "KVD_CA=" + c.creds.CAFile()
	common := []string{"KVD_ENDPOINTS=" + c.Endpoints()[0], "KVD_CACHE_DIR=" + tempDir(t)}
	status := command{bin: kvdBin, args: []string{"status"}, env: append([]string{ca, token}, common...)}
	require.Contains(t, succeeded(t, status.run(t)).stdout, "3 of 3 nodes answer")

	for name, tc := range map[string]struct {
		env  []string
		want string
	}{
		"no token":   {env: []string{ca}, want: "a token is required"},
		"no CA":      {env: []string{token}, want: "set KVD_CA"},
		"system CAs": {env: []string{token, "KVD_TLS=1"}, want: "set KVD_CA"},
		"another CA": {env: []string{token, "KVD_CA=" + newCredentials(t).CAFile()}, want: "set KVD_CA"},
		"no CA file": {env: []string{token, ca + ".missing"}, want: "set KVD_CA"},
	} {
		for _, cmd := range []command{status, {bin: kvctlBin, args: []string{"get", "key"}}} {
			cmd.env = append(tc.env, common...)
			r := cmd.run(t)
			require.NotZero(t, r.code, "%s: %s", name, cmd.args)
			require.Contains(t, r.stderr, tc.want, "%s: %s", name, cmd.args)
		}
	}

	require.NoError(t, c.Kill())
	r := status.run(t)
	require.NotZero(t, r.code)
	require.Contains(t, r.stdout, "Cluster ("+c.Endpoints()[0]+"): cannot be used")
}
