//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/buildinfo"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestInvalidConfigFile checks that configuration errors name the file and line.
func TestInvalidConfigFile(t *testing.T) {
	testutil.Slow(t)
	file := filepath.Join(tempDir(t), "kvd.yaml")
	require.NoError(t, os.WriteFile(file, []byte("tick: often\n"), 0o600))
	command{bin: kvdBin, args: []string{"start", "--config", file}}.run(t).startFailed(t, 2, file+":1:")
	command{bin: kvdBin, args: []string{"start", "--config", "/nonexistent/kvd.yaml"}}.run(t).startFailed(t,
		2, "no such file")
	command{bin: kvdBin, args: []string{"start"}, env: []string{"KVD_TICK=often"}}.run(t).startFailed(t, 2, "KVD_TICK")
}

func TestInvalidStartFlags(t *testing.T) {
	testutil.Slow(t)
	dir := filepath.Join(tempDir(t), "data")
	for _, tc := range []struct {
		args  []string
		words string
	}{
		{[]string{"start"}, "--data-dir"},
		{[]string{"start", "--data-dir", dir, "--bootstrap-expect", "3"}, "--join"},
		{[]string{"start", "--data-dir", dir, "--join", "127.0.0.1:x"}, "HOST:PORT"},
		{[]string{"start", "extra"}, "extra"},
		{[]string{"start", "--nonsense"}, "nonsense"},
		{[]string{"nonsense"}, "nonsense"},
		{[]string{"start", "--data-dir", dir, "--shards", "0x"}, "shards"},
		{[]string{"start", "--data-dir", dir, "--shards", "5000"}, "4095"},
		{[]string{"start", "--data-dir", dir, "--replication", "2"}, "1, 3, 5 or 7"},
		{[]string{"start", "--data-dir", dir, "--transports", "rdma"}, "shm, verbs or tcp"},
		{[]string{"start", "--data-dir", dir, "--rdma-timeout", "32"}, "--rdma-timeout"},
		{[]string{"start", "--data-dir", dir, "--rdma-timeout", "0"}, "rdma-timeout"},
		{[]string{"start", "--data-dir", dir, "--rdma-max-mtu", "1500"}, "--rdma-max-mtu"},
		{[]string{"start", "--data-dir", dir, "--rdma-gid-address", "host"}, "--rdma-gid-address"},
		{[]string{"start", "--data-dir", dir, "--require-rdma", "--transports", "shm,tcp"}, "--require-rdma"},
		{[]string{"start", "--data-dir", dir, "--log-level", "loud"}, "debug, info, warn or error"},
		{[]string{"start", "--data-dir", dir, "--log-format", "xml"}, "text or json"},
		{[]string{"start", "--data-dir", dir, "--shm-uids", "root"}, "shm-uids"},
		{[]string{"start", "--data-dir", dir, "--max-inline-size", "1TiB"}, "inline size limit"},
		{[]string{"start", "--data-dir", dir, "--max-region-size", "1MiB"}, "MaxRegionBytes"},
		{[]string{"start", "--data-dir", dir, "--max-region-size", "1GiB"}, "MaxRegionBytes"},
		{[]string{"start", "--data-dir", dir, "--arena-size", "1"}, "LimitBytes"},
		{[]string{"start", "--data-dir", dir, "--tick", "1us"}, "tick"},
	} {
		t.Run(strings.Join(tc.args, " "), func(t *testing.T) {
			command{bin: kvdBin, args: tc.args}.run(t).startFailed(t, 2, tc.words)
			require.NoDirExists(t, dir)
		})
	}
	t.Run("address in use", func(t *testing.T) {
		c := sharedNodes(t)
		r := command{
			bin: kvdBin, args: []string{"start", "--data-dir", dir, "--listen", c.Node(1).Address, "--http-listen", "off"},
		}.run(t)
		r.startFailed(t, 2, "address already in use", "another node")
	})
	t.Run("malformed address", func(t *testing.T) {
		r := command{bin: kvdBin, args: []string{"start", "--data-dir", dir, "--listen", "foo"}}.run(t)
		r.startFailed(t, 2, "HOST:PORT")
		require.NotContains(t, r.text(), "another node")
	})
	// A node that cannot listen on one of its addresses must fail before it bootstraps a cluster.
	for _, tc := range []struct {
		name, flag string
		value      func(c *cluster) string
	}{
		{name: "READs over TCP", flag: "--tcp-listen", value: func(c *cluster) string { return c.Node(1).TCP }},
		{name: "metrics", flag: "--http-listen", value: func(c *cluster) string { return c.Node(1).Address }},
		{name: "malformed metrics address", flag: "--http-listen", value: func(*cluster) string { return "foo" }},
		{
			name:  "shared memory",
			flag:  "--shm-dir",
			value: func(c *cluster) string { return filepath.Join(c.Node(1).LogFile, "shm") },
		},
		{
			name:  "shared memory path too long",
			flag:  "--shm-dir",
			value: func(*cluster) string { return "/" + strings.Repeat("x", 120) },
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			data := filepath.Join(tempDir(t), "data")
			r := command{bin: kvdBin, args: []string{
				"start", "--data-dir", data, "--listen", "127.0.0.1:0", "--shm-dir", filepath.Join(data, "shm"),
				tc.flag, tc.value(sharedNodes(t)),
			}}.run(t)
			r.startFailed(t, 2)
			require.NoFileExists(t, filepath.Join(data, "cluster.json"))
		})
	}
}

func TestLogShowsThatMemoryIsPrefaulted(t *testing.T) {
	// The conflict of the last two flags stops the node after it has logged its configuration.
	r := command{bin: kvdBin, args: []string{
		"start", "--data-dir", tempDir(t), "--listen", "127.0.0.1:0", "--memory", "1GiB", "--pprof", "--http-listen=off",
	}}.run(t)
	r.startFailed(t, 2)
	require.Contains(t, r.stderr, " prefault=true ")
}

// TestConfigPrecedence checks that flags override the environment, which overrides the file.
func TestConfigPrecedence(t *testing.T) {
	testutil.Slow(t)
	dir := tempDir(t)
	file := filepath.Join(dir, "kvd.yaml")
	require.NoError(t, os.WriteFile(file,
		[]byte("# all four\nmemory-reuse-delay: 11s\nlock-ttl: 11m\nblock-cache-size: 11MiB\nshm-uids: [11, 12]\n"), 0o600))
	c := newClusterIn(t, dir, devcluster.Config{
		Nodes: 1,
		Env: []string{"KVD_CONFIG=" +
			file, "KVD_MEMORY_REUSE_DELAY=12s", "KVD_LOCK_TTL=12m", "KVD_STOP_TIMEOUT=12s", "KVD_SERVICE_PORT=tcp://10.0.0.1:1"},
		Args: []string{"--memory-reuse-delay", "13s"},
	})
	log := c.logOf(t, 1)
	require.Equal(t, 1, strings.Count(log, "effective configuration"))
	for _, want := range []string{
		"memory-reuse-delay=13s", // flag overrides environment and file
		"lock-ttl=12m0s",         // environment overrides file
		"stop-timeout=12s",       // environment overrides default
		"block-cache-size=11MiB", // set only in the file
		"shm-uids=[11,12]",
		"election-ticks=10",
		"config=" + file,
	} {
		require.Contains(t, log, want)
	}
	require.Contains(t, log, "KVD_SERVICE_PORT", "the unknown variable must be logged")
	require.Contains(t, log, "ignoring unknown environment variable")
}

func TestVersion(t *testing.T) {
	r := command{bin: kvdBin, args: []string{"version"}}.run(t)
	require.Zero(t, r.code)
	version := buildinfo.Version() + "\ncommit 0123456789ab\n"
	for _, want := range []string{"kvd " + version, "go1.", "memory layout ", "verbs "} {
		require.Contains(t, r.stdout, want)
	}
	require.Contains(t, kvctl(t, nil, "--version").stdout, "kvctl "+version)

	// Health and status compare what the nodes report, so that must differ between two commits.
	require.Contains(t, sharedNodes(t).kvctl(t, "status", "-o", "json").stdout, buildinfo.Version()+"+g0123456789ab")
}

// TestStopWhileStarting checks that SIGTERM cleanly stops a node that is waiting for its peers.
func TestStopWhileStarting(t *testing.T) {
	testutil.Slow(t)
	dir := tempDir(t)
	start := make(chan result, 1)
	log := filepath.Join(dir, "waiting.log")
	go func() {
		// Use exec so that the recorded PID is that of kvd.
		start <- command{bin: "/bin/sh", args: []string{"-c", `echo $$ > "$0.pid"; exec "$@" 2> "$0"`,
			log, kvdBin, "start", "--data-dir", filepath.Join(dir, "data"), "--listen", "127.0.0.1:0",
			"--join", freeAddr(t), "--shm-dir", filepath.Join(dir, "shm")}}.run(t)
	}()
	await(t, "the node waits for its peer", func() error {
		b, err := os.ReadFile(log)
		if err == nil && !strings.Contains(string(b), "waiting to join") {
			err = fmt.Errorf("log: %s", b)
		}
		return err
	})
	var pid int
	b, err := os.ReadFile(log + ".pid")
	require.NoError(t, err)
	_, err = fmt.Sscan(string(b), &pid)
	require.NoError(t, err)
	require.NoError(t, syscall.Kill(pid, syscall.SIGTERM))
	r := <-start
	require.Zero(t, r.code, "SIGTERM must cause a clean exit")
	b, err = os.ReadFile(log)
	require.NoError(t, err)
	require.Empty(t, findTrace(string(b)))
	require.Contains(t, string(b), "stopped while starting")
}
