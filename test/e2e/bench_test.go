//go:build e2e

package e2e

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/internal/ops/bench"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func readReport[R any](t *testing.T, file string) (text string, r R) {
	t.Helper()
	encoded, err := os.ReadFile(file)
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(encoded, &r))
	return string(encoded), r
}

// nodeAddress returns an address whose port and the next two are free.
func nodeAddress(t *testing.T) string {
	for {
		free, err := ports.Take("127.0.0.1", 3)
		require.NoError(t, err)
		if free[1] == free[0]+1 && free[2] == free[0]+2 {
			return fmt.Sprint("127.0.0.1:", free[0])
		}
	}
}

func TestReportOnClusterHasNoSecrets(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{})
	require.Zero(t, c.kvctl(t, "put", "private-key", "private-value").code)
	file := filepath.Join(tempDir(t), "report.json")
	out := c.kvctl(t, "bench", "--duration", "20ms", "--file", file)
	require.Zero(t, out.code, out.text())
	require.Contains(t, out.stdout, "over shm were correct")

	text, r := readReport[doctor.Report](t, file)
	require.Len(t, r.Network.Results, 3)
	require.True(t, r.Cluster.Token)
	for _, secret := range []string{c.creds.RootToken, "PRIVATE KEY", "private-"} {
		require.NotContains(t, text, secret)
	}
	require.NotContains(t, c.kvctl(t, "ls").stdout, ".kvctl")
}

func TestReportOnHosts(t *testing.T) {
	testutil.Slow(t)
	// The launcher runs the program here, with the settings of another cluster, after a login message.
	scratch := tempDir(t)
	launcher := filepath.Join(tempDir(t), "launcher")
	script := fmt.Sprintf(`#!/bin/sh
[ "$1" != unreachable ] || { echo "no route to host" >&2; exit 255; }
shift
echo Welcome
TMPDIR=%s KVD_CREDENTIALS=/missing KVD_TOKEN_FILE=/missing exec "$@"
`, scratch)
	require.NoError(t, os.WriteFile(launcher, []byte(script), 0o755))
	file := filepath.Join(tempDir(t), "report.json")
	examine := func(hosts ...string) result {
		out := kvctl(t, nil, "bench", "--hosts", strings.Join(hosts, ","), "--launcher", launcher,
			"--duration", "20ms", "--file", file)
		left, err := os.ReadDir(scratch)
		require.NoError(t, err)
		require.Empty(t, left, "the nodes must be removed")
		return out
	}

	out := examine(nodeAddress(t), nodeAddress(t))
	require.Zero(t, out.code, out.text())
	_, r := readReport[doctor.SiteReport](t, file)
	require.Len(t, r.Hosts, 2)
	for _, h := range r.Hosts {
		require.Len(t, h.Network.Results, 2)
		requireMeasured(t, h, "shm", "tcp", "grpc")
	}
	for _, a := range r.Assumptions {
		require.Equal(t, doctor.NotExercised, a.Verdict, "these hosts have no RDMA device")
	}
	require.Contains(t, out.stdout, "Failover was not exercised")

	out = examine(nodeAddress(t), "unreachable")
	require.Equal(t, 9, out.code)
	_, r = readReport[doctor.SiteReport](t, file)
	require.Equal(t, []string{"listen at unreachable:7450: " + launcher + ": exit status 255: no route to host"}, r.Errors)
}

func TestBenchAgainstDev(t *testing.T) {
	testutil.Slow(t)
	dev := startDev(t, "--temporary", "--port=0")
	endpoints := "--endpoints=" + regexp.MustCompile(`KVD_ENDPOINTS=(.*)`).FindStringSubmatch(dev.hints)[1]
	out := kvctl(t, nil, quickBench(endpoints)...)
	require.Regexp(t, benchProgress, out.stderr)
	requireMeasured(t, benchReport(t, out), "shm", "tcp", "grpc")
	require.NotContains(t, kvctl(t, nil, endpoints, "ls").stdout, bench.KeyPrefix)
}

func TestBenchAsTenant(t *testing.T) {
	c := newCluster(t, devcluster.Config{})
	require.Zero(t, c.kvctl(t, "namespace", "create", "team", "--storage-quota", "17MiB").code)
	require.Zero(t, c.kvctl(t, "-n", "team", "put", bench.KeyPrefix+"of-another-run", "value").code)
	before := c.listKeys(t, "team")
	token, _ := c.token(t, "team", "team:read,write")

	report := benchReport(t, c.as(t, token, quickBench("-n", "team")...))
	requireMeasured(t, report, "shm", "tcp", "grpc")
	require.Equal(t, before, c.listKeys(t, "team"))

	withoutNamespace := c.as(t, token, quickBench()...)
	require.Equal(t, doctorFoundProblems, withoutNamespace.code)
	require.Contains(t, withoutNamespace.stdout, "pass -n")
	require.NotContains(t, withoutNamespace.stdout, "default:read")
}

func TestBenchRefusesToWrite(t *testing.T) {
	testutil.Slow(t)
	bucket := "file://" + tempDir(t)
	c := newCluster(t, devcluster.Config{Args: []string{"--store", bucket}})
	for _, test := range []struct {
		namespace, rights, says string
		flags                   []string
	}{
		{namespace: "read-only", rights: "read", says: "no write permission"},
		{namespace: "immutable", rights: "read,write", says: "immutable", flags: []string{"--immutable"}},
		{namespace: "full", rights: "read,write", says: "quota is free", flags: []string{"--storage-quota=8MiB"}},
		{namespace: "evicting", rights: "read,write", says: "evict", flags: []string{"--evict", "--storage-quota=1GiB"}},
		{namespace: "cache", rights: "read,write", says: "origin", flags: []string{"--writable", "--origin", bucket}},
	} {
		t.Run(test.namespace, func(t *testing.T) {
			created := c.kvctl(t, append([]string{"namespace", "create", test.namespace}, test.flags...)...)
			require.Zero(t, created.code, created.text())
			token, _ := c.token(t, test.namespace, test.namespace+":"+test.rights)
			report := benchReport(t, c.as(t, token, quickBench("-n", test.namespace)...))
			require.False(t, report.Healthy)
			require.Empty(t, report.Bench.Measurements)
			require.Contains(t, report.Findings[0].Message, test.says)
			require.Contains(t, report.Findings[0].Remedy, "kvctl namespace create")
			require.Len(t, report.Network.Results, 3, "measuring the paths needs no writes")
			require.NotContains(t, c.listKeys(t, test.namespace), bench.KeyPrefix)
		})
	}
}

func TestKilledBenchLeavesNothing(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{Args: []string{"--chunk-grace", "2s"}})
	cmd := exec.Command(kvctlBin, quickBench("--timeout", "4s")...)
	cmd.Env = append(os.Environ(), c.env()...)
	stderr, err := cmd.StderrPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	for progress := bufio.NewScanner(stderr); progress.Scan(); {
		if strings.Contains(progress.Text(), "put 4 MiB") {
			break
		}
	}
	require.NoError(t, cmd.Process.Kill())
	require.Error(t, cmd.Wait())
	require.Contains(t, c.listKeys(t, "default"), bench.KeyPrefix)

	operator := c.admin(t)
	await(t, "the cluster stores nothing", func() error {
		usage, _, err := operator.Usage(t.Context())
		for _, u := range usage {
			if u.Keys > 0 || u.StoredBytes > 0 {
				return fmt.Errorf("%d keys and %d bytes remain", u.Keys, u.StoredBytes)
			}
		}
		return err
	})
}

// The gets that the report attributes to verbs must have crossed the fabric.
func TestBenchOverVerbs(t *testing.T) {
	testutil.Slow(t)
	fabric := fakeverbs.New(t)
	c := newCluster(t, nodesOn(fabric.AddHost(fakeverbs.Rails(1)...), 3, "--require-rdma"))
	host := fabric.AddHost(fakeverbs.Rails(1)...)
	args := quickBench("--nodes=1", "--duration=50ms")
	out := command{bin: kvctlBin, args: args, env: append(c.env(), host.Env()...)}.run(t)
	report := benchReport(t, out)
	require.Empty(t, findingsIn(report, "bench"))
	var overVerbs uint64
	for _, m := range report.Bench.Measurements {
		require.Equal(t, m.Requested == "verbs", m.Bytes["verbs"] > 0, "%+v", m)
		overVerbs += m.Bytes["verbs"]
	}
	require.Positive(t, overVerbs)
	require.LessOrEqual(t, overVerbs, uint64(host.Counters().ReadBytes))
	require.Len(t, report.Network.Results, 2)
	for _, r := range report.Network.Results {
		require.Positive(t, r.BitsPerSecond, "%+v", r)
	}
}

func TestBenchWithoutRDMA(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{})
	for _, step := range []struct{ transport, says string }{
		{"shm", "through shared memory"}, {"tcp", "over TCP, not RDMA"},
	} {
		out := c.kvctl(t, quickBench("--transport", step.transport)...)
		report := benchReport(t, out)
		requireMeasured(t, report, step.transport)
		require.Contains(t, out.stdout, step.says)
		require.Len(t, report.Network.Results, 3)
		for _, r := range report.Network.Results {
			require.Equal(t, step.transport, r.Transport)
			require.Positive(t, r.P50)
			require.Positive(t, r.BitsPerSecond)
		}
	}

	out := c.kvctl(t, "bench", "--duration", "20ms", "--transport", "verbs")
	require.Equal(t, doctorFoundProblems, out.code, out.text())
	require.Contains(t, out.stdout, "no node can be read over verbs")

	c.kvctl(t, "bench", "--nodes", "7").failed(t, 3, "node 7")

	require.NoError(t, c.Node(3).Kill())
	report := benchReport(t, c.kvctl(t, quickBench("--nodes", "1,3")...))
	require.False(t, report.Healthy)
	require.NotEmpty(t, report.Bench.CPUError)
	require.Nil(t, report.Bench.Measurements[0].NodeCPU)
	require.Empty(t, report.Network.Results[0].Error)
	require.NotEmpty(t, report.Network.Results[1].Error)
}
