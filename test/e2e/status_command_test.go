//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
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

// kvctl status says why a job waits, and tells each token only about its own namespaces.
func TestStatusSaysWhyAJobWaits(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t, devcluster.Config{Nodes: 1})
	jobs := map[string]*core.Client{}
	for _, name := range []string{"vision", "secret"} {
		succeeded(t, c.kvctl(t, "namespace", "create", name))
		jobs[name] = c.dial(t, func(cfg *core.Config) {
			cfg.Namespace = name
			cfg.ClientName = name + "-reader"
		})
	}
	awaitWithin(t, waitTimeout, time.Second, "the operator sees both jobs", func() error {
		for name, job := range jobs {
			require.NoError(t, job.ReportLoaders(t.Context(), []core.LoaderUsage{{
				Job:         name,
				Samples:     100,
				Elapsed:     time.Second,
				Transform:   900 * time.Millisecond,
				LoopElapsed: time.Second,
				LoopWait:    500 * time.Millisecond,
			}}))
		}
		out := c.kvctl(t, "status").stdout
		if strings.Count(out, "is limited by its own transform") != len(jobs) || strings.Count(out, "-reader") != len(jobs) {
			return errors.New(out)
		}
		return nil
	})

	tokenFile, _ := c.token(t, "team", "vision:read")
	for _, format := range []string{"table", "wide", "json"} {
		out := succeeded(t, c.as(t, tokenFile, "status", "-o", format)).text()
		require.Contains(t, out, "Job vision is limited by its own transform")
		require.Contains(t, out, "vision-reader")
		require.NotContains(t, out, "secret")
	}

	require.NotContains(t, c.logOf(t, 1), "PermissionDenied")

	// The node itself withholds the other namespace, whatever the client does with the response.
	team, err := admin.Dial(c.config(strings.TrimSpace(readFile(t, tokenFile))).Config)
	require.NoError(t, err)
	defer func() { _ = team.Close() }()
	responses, errs := team.Activity(t.Context(), team.BacklogReport(t.Context()).Nodes)
	require.NoError(t, errors.Join(errs...))
	activity := fmt.Sprint(responses)
	require.Contains(t, activity, "vision-reader")
	require.NotContains(t, activity, "secret")
	require.NotContains(t, activity, "process_cpu")
}

// A job's token cannot check the cluster's health, but must not be told that all is well.
func TestStatusWarnsAJobOfAnOutage(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	const warning = "Cannot tell whether all keys can be read and written"
	c := newCluster(t, devcluster.Config{Nodes: 3})
	tokenFile, _ := c.token(t, "job", "default:read")
	awaitWithin(t, waitTimeout, time.Second, "all nodes accept the token", func() error {
		if out := c.as(t, tokenFile, "status").stdout; !strings.HasPrefix(out, "No job is reading") {
			return errors.New(out)
		}
		return nil
	})

	require.NoError(t, c.Node(2).Kill())
	require.NoError(t, c.Node(3).Kill())
	out := succeeded(t, c.as(t, tokenFile, "status")).stdout
	require.True(t, strings.HasPrefix(out, warning), out)
	require.Contains(t, out, "nodes 2 and 3 did not answer")
	require.NotContains(t, out, "No job is reading")
}
