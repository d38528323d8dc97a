//go:build e2e

package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/issuer"
	"github.com/kvd-io/kvd/test/framework/testcreds"
	"github.com/kvd-io/kvd/test/framework/testenv"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// These tests play the kubelet's part against the real programs and the kernel. They need root.

const (
	binEnv  = "KVD_CSI_TEST_BIN"
	trainer = "team/trainer"
	podUser = 1000
)

var binDir = os.Getenv(binEnv)

// TestMain runs the tests again as the first process of new mount and PID namespaces. When that process
// ends, so does everything that it started and mounted.
func TestMain(m *testing.M) {
	if binDir != "" {
		os.Exit(m.Run())
	}
	dir, err := filepath.Abs(filepath.Dir(cmp.Or(os.Getenv("KVD_BIN"), "../../bin/kvd")))
	if err == nil {
		cmd := exec.Command("unshare", append([]string{"--mount", "--pid", "--kill-child", "--mount-proc"}, os.Args...)...)
		cmd.Env = append(os.Environ(), binEnv+"="+dir)
		cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
		cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		err = cmd.Run()
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "CSI tests:", err)
		os.Exit(1)
	}
}

// A host runs the driver, and a cluster with TLS and tokens. That has the cache namespace "data", with the
// tag "v1", and the replicated namespace "runs". The account trainer may read the first and write the second.
type host struct {
	t       *testing.T
	dir     string
	issuer  *issuer.Server
	creds   *testcreds.Set
	cluster *devcluster.Cluster
	conn    *grpc.ClientConn

	plugin, mounter *process
}

// startHost passes args to the nodes, with the host's directory in place of $HOST.
func startHost(t *testing.T, nodes int, args ...string) *host {
	t.Parallel()
	dir, err := os.MkdirTemp("", "csi")
	require.NoError(t, err)
	require.NoError(t, syscall.Mount("host", dir, "tmpfs", 0, "mode=755"))
	t.Cleanup(func() { _, _ = syscall.Unmount(dir, syscall.MNT_DETACH), os.Remove(dir) })
	// As on a real host, mounts propagate to and from the namespaces of the driver's containers.
	require.NoError(t, syscall.Mount("", dir, "", syscall.MS_SHARED, ""))
	h := &host{t: t, dir: dir, issuer: issuer.Start(t)}
	h.creds, err = testcreds.Create(h.path("credentials"))
	require.NoError(t, err)
	for _, name := range []string{"kvd", "kvctl"} {
		h.install(name, readFile(t, filepath.Join(binDir, name)))
	}
	writeFile(t, h.path("states/README"), "an origin must not be empty")
	writeFile(t, h.path("origin/train/a"), "first")
	writeFile(t, h.path("origin/train/b"), "second")

	for i := range args {
		args[i] = strings.ReplaceAll(args[i], "$HOST", dir)
	}
	ctx, cancel := context.WithTimeout(t.Context(), testutil.WaitTimeout)
	defer cancel()
	h.cluster, err = devcluster.Start(ctx, devcluster.Config{
		Binary: filepath.Join(binDir, "kvd"),
		Dir:    t.TempDir(),
		Nodes:  nodes,
		Shards: 1,
		TLS:    h.creds.TLS(),
		Args: slices.Concat(h.creds.NodeArgs(), h.issuer.NodeArgs(), []string{
			"--arena-size=256MiB", "--min-free-disk=16MiB", "--shm-dir", h.path("shm"), "--shm-uids=any",
			"--replication", fmt.Sprint(nodes), "--store=file://" + h.path("origin"),
			"--store=file://" + h.path("states"),
		}, args),
	})
	require.NoError(t, err)
	t.Cleanup(func() { _ = h.cluster.Kill() })
	operator, err := admin.Dial(h.creds.Operator(h.cluster.Endpoints()).Config)
	require.NoError(t, err)
	defer func() { _ = operator.Close() }()
	data := admin.NamespaceSpec{Name: "data", Origin: "file://" + h.path("origin")}
	for _, spec := range []admin.NamespaceSpec{data, {Name: "runs"}} {
		_, err = operator.CreateNamespace(ctx, spec)
		require.NoError(t, err)
	}
	h.kvctl("-n", "data", "tag", "v1")
	h.kvctl("grant", trainer, "data:read", "runs:read,write")

	require.NoError(t, os.Mkdir(h.path("kubelet"), 0o755))
	h.startPlugin()
	h.startMounter()
	h.conn, err = grpc.NewClient("unix://"+h.path("kubelet/plugins/csi.kvd.io/csi.sock"),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.WaitForReady(true)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1, MaxDelay: time.Second},
			MinConnectTimeout: testutil.WaitTimeout,
		}))
	require.NoError(t, err)
	t.Cleanup(func() { _ = h.conn.Close() })
	return h
}

func (h *host) path(name string) string { return filepath.Join(h.dir, name) }

// install replaces a program in the driver's image.
func (h *host) install(name, contents string) {
	// A child that another test forks meanwhile would keep the file open for writing, and so from running.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	writeFile(h.t, h.path("new"), contents)
	require.NoError(h.t, os.Chmod(h.path("new"), 0o755))
	require.NoError(h.t, os.MkdirAll(h.path("bin"), 0o755))
	require.NoError(h.t, os.Rename(h.path("new"), h.path("bin/"+name)))
}

func (h *host) env() []string {
	return testenv.Minimal(
		"PATH="+h.path("bin")+":/usr/bin:/bin",
		"KVD_ENDPOINTS="+strings.Join(h.cluster.Endpoints(), ","),
		"KVD_CA="+h.creds.CAFile(),
	)
}

// kvctl runs a command as the operator.
func (h *host) kvctl(args ...string) string {
	h.t.Helper()
	out, err := h.tryKvctl(args...)
	require.NoError(h.t, err, out)
	return out
}

func (h *host) tryKvctl(args ...string) (string, error) {
	cmd := exec.Command(h.path("bin/kvctl"), args...)
	cmd.Env = append(h.env(), "KVD_TOKEN="+h.creds.RootToken)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// stored returns a value of the namespace "runs", without passing through a mount.
func (h *host) stored(key string) string {
	cfg := h.creds.Operator(h.cluster.Endpoints())
	cfg.Namespace = "runs"
	c, err := core.Dial(h.t.Context(), cfg)
	require.NoError(h.t, err)
	defer func() { _ = c.Close() }()
	v, err := c.Get(h.t.Context(), []byte(key))
	require.NoError(h.t, err)
	return string(v.Data)
}

// A process is a program that runs in the background.
type process struct {
	t       *testing.T
	cmd     *exec.Cmd
	logFile string
	exited  chan struct{}
}

func (h *host) start(cmd *exec.Cmd) *process {
	p := &process{t: h.t, cmd: cmd, logFile: h.path("log-" + rand.Text()), exited: make(chan struct{})}
	log, err := os.Create(p.logFile)
	require.NoError(h.t, err)
	defer func() { _ = log.Close() }()
	cmd.Stdout, cmd.Stderr = log, log
	require.NoError(h.t, cmd.Start())
	go func() {
		_ = cmd.Wait()
		close(p.exited)
	}()
	h.t.Cleanup(func() {
		p.signal(syscall.SIGKILL)
		// A program that is killed cannot report a race by its exit status.
		if _, race, found := strings.Cut(p.log(), "WARNING: DATA RACE"); found {
			h.t.Errorf("data race in %v:%s", cmd.Args, race)
		}
		if h.t.Failed() {
			h.t.Logf("log of %v:\n%.6000s", cmd.Args, p.log())
		}
	})
	return p
}

func (h *host) startContainer(args ...string) *process {
	unshare := []string{"--mount", "--propagation=unchanged", filepath.Join(binDir, "kvd-csi"), "--dir", h.path("run")}
	cmd := exec.Command("unshare", append(unshare, args...)...)
	cmd.Env = h.env()
	return h.start(cmd)
}

func (h *host) startPlugin() {
	h.plugin = h.startContainer("plugin", "--node-id=gpu1", "--kubelet-dir", h.path("kubelet"), "--shm-dir", h.path("shm"))
}

func (h *host) startMounter() { h.mounter = h.startContainer("mounter") }

// awaitLink waits until the current plugin and mounter hold each other's mounts.
func (h *host) awaitLink() {
	h.mounter.awaitLog("the plugin has connected")
	testutil.Eventually(h.t, "the driver is ready", func() bool {
		return exec.Command(filepath.Join(binDir, "kvd-csi"), "--dir", h.path("run"), "ready").Run() == nil
	})
}

func (p *process) log() string             { return readFile(p.t, p.logFile) }
func (p *process) signal(s syscall.Signal) { _ = p.cmd.Process.Signal(s) }

func (p *process) awaitLog(text string) {
	p.t.Helper()
	testutil.Eventually(p.t, "the log has "+text, func() bool { return strings.Contains(p.log(), text) })
}

func (p *process) running() bool {
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}

// wait returns the exit code.
func (p *process) wait() int {
	p.t.Helper()
	testutil.Eventually(p.t, fmt.Sprint(p.cmd.Args, " has exited"), func() bool { return !p.running() })
	return p.cmd.ProcessState.ExitCode()
}

func (p *process) kill() {
	p.t.Helper()
	p.signal(syscall.SIGKILL)
	p.wait()
}

type attributes = map[string]string

// A pod has one volume.
type pod struct {
	h          *host
	dir        string // the volume's target path
	account    string
	attributes attributes
	readOnly   bool
	expires    time.Time
	token      string
}

func (h *host) newPod(account string, a attributes) *pod {
	p := &pod{h: h, dir: h.path("kubelet/pods/" + rand.Text() + "/mount"), account: account, attributes: a}
	require.NoError(h.t, os.MkdirAll(filepath.Dir(p.dir), 0o755))
	p.renew(time.Hour)
	return p
}

func (h *host) runPod(account string, a attributes) *pod {
	h.t.Helper()
	p := h.newPod(account, a)
	require.NoError(h.t, p.publish())
	return p
}

func (h *host) runClientPod(account string) *pod {
	h.t.Helper()
	p := h.newPod(account, attributes{"client": "true"})
	p.readOnly = true
	require.NoError(h.t, p.publish())
	return p
}

func (p *pod) renew(lifetime time.Duration) {
	p.expires = time.Now().Add(lifetime)
	p.token = p.h.issuer.Token(p.account, p.expires)
}

func (p *pod) publish() error {
	tokens, err := json.Marshal(map[string]any{"kvd": map[string]any{"token": p.token, "expirationTimestamp": p.expires}})
	require.NoError(p.h.t, err)
	namespace, name, _ := strings.Cut(p.account, "/")
	all := attributes{
		"csi.storage.k8s.io/ephemeral":             "true",
		"csi.storage.k8s.io/pod.namespace":         namespace,
		"csi.storage.k8s.io/serviceAccount.name":   name,
		"csi.storage.k8s.io/serviceAccount.tokens": string(tokens),
	}
	maps.Copy(all, p.attributes)
	ctx, cancel := context.WithTimeout(p.h.t.Context(), testutil.WaitTimeout)
	defer cancel()
	_, err = csi.NewNodeClient(p.h.conn).NodePublishVolume(ctx, &csi.NodePublishVolumeRequest{
		VolumeId:   "volume",
		TargetPath: p.dir,
		Readonly:   p.readOnly,
		VolumeCapability: &csi.VolumeCapability{
			AccessType: &csi.VolumeCapability_Mount{Mount: &csi.VolumeCapability_MountVolume{}},
			AccessMode: &csi.VolumeCapability_AccessMode{Mode: csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER},
		},
		VolumeContext: all,
	})
	return err
}

func (p *pod) remove() {
	p.h.t.Helper()
	ctx, cancel := context.WithTimeout(p.h.t.Context(), testutil.WaitTimeout)
	defer cancel()
	_, err := csi.NewNodeClient(p.h.conn).NodeUnpublishVolume(ctx,
		&csi.NodeUnpublishVolumeRequest{VolumeId: "volume", TargetPath: p.dir})
	require.NoError(p.h.t, err)
	require.NoDirExists(p.h.t, p.dir)
}

// start runs a script in the volume, as an unprivileged user. The test itself opens no file there, because
// its children would close that file when they start, and wait for the mounter.
func (p *pod) start(script string) *process {
	cmd := exec.Command("bash", "-ec", `cd "$0"; `+script, p.dir)
	cmd.Env = p.h.env()
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: podUser, Gid: podUser}}
	return p.h.start(cmd)
}

// run returns the output of a script that must succeed.
func (p *pod) run(script string) string {
	p.h.t.Helper()
	job := p.start(script)
	require.Zero(p.h.t, job.wait(), "%s\n%s", script, job.log())
	return job.log()
}

// fail returns the output of a script that must fail.
func (p *pod) fail(script string) string {
	p.h.t.Helper()
	job := p.start(script)
	require.NotZero(p.h.t, job.wait(), "%s\n%s", script, job.log())
	return job.log()
}

// device identifies the mount, and with it the page cache.
func (p *pod) device() string { return p.run("stat -c %d .") }

// tokens returns those that the host's mounts use.
func (h *host) tokens() (tokens []string) {
	files, err := filepath.Glob(h.path("run/mounts/*/token"))
	require.NoError(h.t, err)
	for _, file := range files {
		tokens = append(tokens, readFile(h.t, file))
	}
	return tokens
}

// requireClean checks that no mount, token or serving process is left.
func (h *host) requireClean() {
	require.NotContains(h.t, readFile(h.t, "/proc/self/mountinfo"), h.dir+"/")
	require.Empty(h.t, h.tokens())
	testutil.Eventually(h.t, "the serving processes have exited", func() bool {
		commands, _ := filepath.Glob("/proc/[0-9]*/cmdline")
		return !slices.ContainsFunc(commands, func(file string) bool {
			command, _ := os.ReadFile(file)
			return strings.Contains(string(command), h.path("run/mounts"))
		})
	})
}

func readFile(t testing.TB, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(data)
}

func writeFile(t testing.TB, path, data string) {
	t.Helper()
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
	require.NoError(t, os.WriteFile(path, []byte(data), 0o644))
}
