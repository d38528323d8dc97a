//go:build e2e

package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
	"github.com/kvd-io/kvd/test/framework/testenv"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// These tests run the verbs code of real processes on the hosts of package fakeverbs. They take what
// has crossed the fabric from its counters, and not from what kvd reports.

// nodesOn returns the configuration of nodes on a host. They leave out shared memory, because their
// clients are only imagined to be on other hosts.
func nodesOn(host *fakeverbs.Host, nodes int, args ...string) devcluster.Config {
	common := []string{"--transports", "verbs,tcp", "--replication", fmt.Sprint(nodes)}
	return devcluster.Config{Nodes: nodes, Env: host.Env(), Args: append(common, args...)}
}

// A readerProcess controls a process that runs runReader.
type readerProcess struct {
	host     *fakeverbs.Host
	requests io.Writer
	reports  *json.Decoder
}

// startReader starts a reader on a host, with a job's token and additional environment variables.
func (c *cachedDir) startReader(t *testing.T, name string, host *fakeverbs.Host, env ...string) *readerProcess {
	cmd := exec.Command(os.Args[0])
	cmd.Env = slices.Concat(os.Environ(), c.env(), c.creds.Env(c.jobToken), host.Env(), env)
	cmd.Env = append(cmd.Env, readerEnv+"="+name)
	cmd.Stderr = t.Output()
	requests, err := cmd.StdinPipe()
	require.NoError(t, err)
	reports, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		require.NoError(t, requests.Close())
		require.NoError(t, cmd.Wait(), name)
	})
	return &readerProcess{host: host, requests: requests, reports: json.NewDecoder(reports)}
}

// An epochResult is a reader's report, and the bytes that its host's devices have read in that time.
type epochResult struct {
	epochReport
	fabricBytes uint64
}

// epoch has the reader read every file. Whatever happens to RDMA, that must succeed, and the reader
// must not report more bytes over verbs than there were.
func (r *readerProcess) epoch(t *testing.T) (e epochResult) {
	t.Helper()
	before := r.host.Counters().ReadBytes
	_, err := fmt.Fprintln(r.requests)
	require.NoError(t, err)
	require.NoError(t, r.reports.Decode(&e.epochReport), "the reader has failed")
	e.fabricBytes = uint64(r.host.Counters().ReadBytes - before)
	require.LessOrEqual(t, e.Bytes["verbs"], e.fabricBytes)
	return e
}

// over returns an error unless a transport has carried the epoch. A small file may still take gRPC,
// if its key has the same fingerprint as another in the hash index.
func (e epochResult) over(transport string) error {
	const smallFile = 100 * cachedFiles
	if e.Bytes[transport] < cachedBytes-smallFile {
		return fmt.Errorf("the epoch did not take %s: %+v", transport, e)
	}
	return nil
}

func (r *readerProcess) awaitEpochOver(t *testing.T, transport string) {
	t.Helper()
	await(t, "an epoch takes "+transport, func() error { return r.epoch(t).over(transport) })
}

// A client reads from three nodes on all rails, and goes on over verbs after one has been killed.
func TestVerbsBetweenProcesses(t *testing.T) {
	t.Parallel()
	const rails = 2
	fabric := fakeverbs.New(t)
	nodeHost := fabric.AddHost(fakeverbs.Rails(rails)...)
	clientHost := fabric.AddHost(fakeverbs.Rails(rails)...)
	c := newCachedDir(t, nodesOn(nodeHost, 3, "--require-rdma"))
	r := c.startReader(t, "reader", clientHost)
	r.awaitEpochOver(t, "verbs")
	await(t, "every rail has carried data", func() error {
		r.epoch(t)
		for rail := range rails {
			if n := clientHost.Port(rail).ReadBytes.Load(); n < cachedBytes/rails {
				return fmt.Errorf("rail %d has carried %d bytes", rail, n)
			}
		}
		return nil
	})

	require.NoError(t, c.Node(1).Kill())
	r.awaitEpochOver(t, "verbs")
}

// RDMA is not encrypted, so a node with TLS leaves its card alone until a flag asks for it.
func TestNodeWithTLSUsesRDMAOnlyIfAsked(t *testing.T) {
	t.Parallel()
	const flag = "--transports shm,verbs,tcp"
	fabric := fakeverbs.New(t)
	nodeHost := fabric.AddHost(fakeverbs.Rails(1)...)
	c := newCachedDir(t, devcluster.Config{Nodes: 1, Env: nodeHost.Env()})
	get := command{
		bin:  kvctlBin,
		args: kvctlArgs([]string{"-n", "data", "get", "-v", string(c.keys[1]), "--transport", "verbs"}),
		env:  slices.Concat(c.env(), fabric.AddHost(fakeverbs.Rails(1)...).Env()),
	}
	require.NotContains(t, get.run(t).stderr, "via verbs")
	require.Contains(t, c.logOf(t, 1), flag)
	report, _ := c.health(t)
	namesFlag := func(r health.Reason) bool { return r.Code == health.RDMAUnused && strings.Contains(r.Text, flag) }
	require.True(t, slices.ContainsFunc(report.Reasons, namesFlag), "%+v", report.Reasons)

	require.NoError(t, c.Node(1).Kill())
	require.NoError(t, c.Node(1).Start(strings.Fields(flag)...))
	await(t, "a get takes verbs", func() error {
		if r := get.run(t); !strings.Contains(r.stderr, "via verbs") {
			return errors.New(r.text())
		}
		return nil
	})
}

// If a node's card refuses strictly ordered memory, health and doctor say so before any client has
// tried to read over verbs.
func TestVerbsWithOnlyRelaxedOrdering(t *testing.T) {
	t.Parallel()
	const cause = "only with relaxed ordering"
	host := fakeverbs.New(t).AddHost(fakeverbs.Port{})
	host.Device(0).RejectStrict.Store(1)
	c := newCluster(t, nodesOn(host, 1))
	await(t, "health names the cause", func() error {
		report, _ := c.health(t)
		namesCause := func(r health.Reason) bool { return r.Code == health.RDMAUnused && strings.Contains(r.Text, cause) }
		if !slices.ContainsFunc(report.Reasons, namesCause) {
			return fmt.Errorf("health says %+v", report.Reasons)
		}
		return nil
	})

	local := command{bin: kvctlBin, args: []string{"-o", "json", "doctor", "--local"}, env: host.Env()}
	findings := findingsIn(doctorReport(t, local.run(t)), "devices")
	require.Len(t, findings, 1)
	require.Contains(t, findings[0].Message, cause)
}

// The fabric needs no privileges, and no more locked memory than users get by default.
func TestVerbsUnprivileged(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	fabric := fakeverbs.New(t)
	nodeHost := fabric.AddHost(fakeverbs.Port{Ethernet: true})
	clientHost := fabric.AddHost(fakeverbs.Port{Ethernet: true})
	dir := tempDir(t)
	secrets := newCredentials(t)
	user := unprivilegedUser()
	launcher := "prlimit --memlock=65536"
	if user != nil {
		launcher += fmt.Sprintf(" setpriv --reuid=%d --regid=%d --clear-groups --pdeathsig=keep", user.Uid, user.Gid)
		giveAway := func(path string, _ fs.DirEntry, _ error) error { return os.Chown(path, int(user.Uid), int(user.Gid)) }
		require.NoError(t, filepath.WalkDir(dir, giveAway))
		require.NoError(t, filepath.WalkDir(filepath.Dir(secrets.CAFile()), giveAway))
	}
	cfg := nodesOn(nodeHost, 1, "--require-rdma")
	cfg.Binary = filepath.Join(dir, "kvd")
	script := fmt.Sprintf("#!/bin/sh\nexec %s %s \"$@\"\n", launcher, kvdBin)
	require.NoError(t, os.WriteFile(cfg.Binary, []byte(script), 0o755))
	c := newClusterWith(t, dir, secrets, cfg)

	const value = "read by an unprivileged user"
	require.Zero(t, c.kvctl(t, "put", "k", value).code)
	get := command{
		bin:  kvctlBin,
		args: []string{"--require-rdma", "get", "k"},
		env:  append(c.env(), clientHost.Env()...),
		user: user,
	}
	await(t, "kvctl reads over verbs", func() error {
		r := get.run(t)
		if r.stdout != value || clientHost.Counters().Reads == 0 {
			return fmt.Errorf("%d READs: %s", clientHost.Counters().Reads, r.text())
		}
		return nil
	})
}

// readWithPython reads the files that its arguments name in a forked worker, as a data loader does.
const readWithPython = `
import os, sys, kvd

client = kvd.Client("data", require_rdma=True)
if os.fork() == 0:
    for path in sys.argv[1:]:
        assert client.get(os.path.basename(path)) == open(path, "rb").read()
else:
    assert os.wait()[1] == 0
`

func TestVerbsFromPython(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	fabric := fakeverbs.New(t)
	nodeHost := fabric.AddHost(fakeverbs.Port{})
	clientHost := fabric.AddHost(fakeverbs.Port{})
	c := newCachedDir(t, nodesOn(nodeHost, 1))
	files, err := filepath.Glob(filepath.Join(c.origin, "*"))
	require.NoError(t, err)
	python := command{
		bin:  "python3",
		args: append([]string{"-c", readWithPython}, files...),
		env:  slices.Concat(c.env(), clientHost.Env(), []string{"PYTHONPATH=" + installPython(t), "TMPDIR=" + tempDir(t)}),
	}
	await(t, "Python reads over verbs", func() error {
		before := clientHost.Counters().ReadBytes
		r := python.run(t)
		require.Zero(t, r.code, r.text())
		if n := clientHost.Counters().ReadBytes - before; n < cachedBytes {
			return fmt.Errorf("the devices have read %d of %d bytes", n, cachedBytes)
		}
		return nil
	})
}

// installPython returns a directory that has the Python package with a newly built agent.
func installPython(t *testing.T) string {
	dir := tempDir(t)
	pkg := filepath.Join(dir, "kvd")
	require.NoError(t, os.CopyFS(pkg, os.DirFS(moduleRoot+"/python/src/kvd")))
	build := exec.Command("go", "build", "-buildvcs=false", "-o", pkg, module+"/cmd/kvd-agent")
	build.Env = testenv.Original()
	out, err := build.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return dir
}
