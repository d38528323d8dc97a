//go:build e2e

package mount

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testcreds"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	isolatedEnv = "KVD_MOUNT_TEST_DIR"
	mib         = 1 << 20
	// absent is what stored returns for a key that does not exist.
	absent = "<absent>"
)

var (
	workDir  = os.Getenv(isolatedEnv)
	kvdBin   = filepath.Join(workDir, "kvd")
	kvctlBin = filepath.Join(workDir, "kvctl")
	// python has the packages of make test-mount.
	python = cmp.Or(os.Getenv("KVD_PYTHON"), "../../python/.venv/bin/python")
	// creds secures every cluster.
	creds *testcreds.Set
)

func TestMain(m *testing.M) {
	var err error
	if namespace := os.Getenv(readerEnv); namespace != "" {
		err = runReader(namespace)
	} else if workDir == "" {
		err = runIsolated()
	} else if err = errors.Join(createCredentials(), os.Setenv("KVD_CACHE_DIR", workDir)); err == nil {
		os.Exit(m.Run())
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "mount tests:", err)
		os.Exit(1)
	}
}

// createCredentials sets creds, and exports the CA and the root token to the programs that tests run.
func createCredentials() (err error) {
	// Tests that run this binary again must not replace the files of their parent.
	creds, err = testcreds.Create(filepath.Join(workDir, fmt.Sprint("credentials-", os.Getpid())))
	if err != nil {
		return err
	}
	for _, variable := range creds.Env(creds.RootToken) {
		name, value, _ := strings.Cut(variable, "=")
		if err := os.Setenv(name, value); err != nil {
			return err
		}
	}
	return nil
}

// kvdCommand returns a command that runs kvd. Unless that is given a cluster's address, it does not get the
// credentials either, which would rule out the local cache.
func kvdCommand(args ...string) *exec.Cmd {
	cmd := exec.Command(kvdBin, args...)
	if os.Getenv("KVD_ENDPOINTS") == "" && !strings.Contains(strings.Join(args, " "), "--endpoints") {
		cmd.Env = append(os.Environ(), "KVD_TOKEN=", "KVD_CA=")
	}
	return cmd
}

// runIsolated runs the tests again as the first process of new mount and PID namespaces. When that
// process ends, so does everything that it started and mounted.
func runIsolated() error {
	dir, err := os.MkdirTemp("", "kvd-mount-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	// Copy the binaries to where an unprivileged user can run them.
	kvd := cmp.Or(os.Getenv("KVD_BIN"), "../../bin/kvd")
	for name, path := range map[string]string{"kvd": kvd, "kvctl": filepath.Join(filepath.Dir(kvd), "kvctl")} {
		binary, err := os.ReadFile(path)
		if err != nil {
			return fmt.Errorf("%w; run make build", err)
		}
		if err := errors.Join(os.Chmod(dir, 0o755), os.WriteFile(filepath.Join(dir, name), binary, 0o755)); err != nil {
			return err
		}
	}
	cmd := exec.Command("unshare", append([]string{"--mount", "--pid", "--kill-child", "--mount-proc"}, os.Args...)...)
	cmd.Env = append(os.Environ(), isolatedEnv+"="+dir)
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd.Run()
}

func tempDir(t testing.TB) string {
	dir, err := os.MkdirTemp(workDir, "")
	require.NoError(t, err)
	require.NoError(t, os.Chmod(dir, 0o755))
	return dir
}

// newHost gives the programs that the test starts from now on a local cache and a home of their own.
func newHost(t testing.TB) { useHost(t, tempDir(t)) }

// useHost is like newHost, with both in dir.
func useHost(t testing.TB, dir string) {
	t.Setenv("KVD_CACHE_DIR", filepath.Join(dir, "scratch"))
	t.Setenv("XDG_DATA_HOME", filepath.Join(dir, "data"))
	t.Cleanup(func() { _ = os.RemoveAll(filepath.Join(dir, "scratch")) }) // which ends the cache's process
}

// A cluster uses TLS and tokens. Its store is the directory origin, whose name is "files".
type cluster struct {
	*devcluster.Cluster
	origin string
}

func startCluster(t testing.TB, nodes int, args ...string) *cluster {
	dir := tempDir(t)
	c := &cluster{origin: filepath.Join(dir, "files")}
	writeFile(t, filepath.Join(c.origin, "README"), "an origin must not be empty")
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var err error
	c.Cluster, err = devcluster.Start(ctx, devcluster.Config{
		Binary: kvdBin,
		Dir:    dir,
		Nodes:  nodes,
		Shards: 4,
		TLS:    creds.TLS(),
		Args: slices.Concat(creds.NodeArgs(), []string{
			"--arena-size=256MiB", "--min-free-disk=16MiB", "--shm-dir", filepath.Join(dir, "shm"),
			"--replication", fmt.Sprint(nodes), "--store=file://" + c.origin,
		}, args),
	})
	require.NoError(t, err)
	return c
}

// ownCluster starts a cluster that the test may damage.
func ownCluster(t testing.TB, nodes int, args ...string) *cluster {
	c := startCluster(t, nodes, args...)
	t.Cleanup(func() { _ = c.Kill() })
	return c
}

var shared struct {
	sync.Once
	*cluster
}

func sharedCluster(t testing.TB) *cluster {
	shared.Do(func() { shared.cluster = startCluster(t, 1) })
	require.NotNil(t, shared.cluster)
	return shared.cluster
}

func (c *cluster) config() core.Config {
	cfg := creds.Operator(c.Endpoints())
	cfg.CallTimeout = time.Minute
	return cfg
}

func (c *cluster) admin(t testing.TB) *admin.Client {
	a, err := admin.Dial(c.config().Config)
	require.NoError(t, err)
	t.Cleanup(func() { _ = a.Close() })
	return a
}

// A namespace gives a test a view of the cluster that does not pass through a mount.
type namespace struct {
	*core.Client
	t       testing.TB
	cluster *cluster
	name    string
	// tokenFile holds a token with only the rights that a job needs in the namespace.
	tokenFile string
}

// namespace creates a namespace. Its origin is a URL, or a path that starts with "files".
func (c *cluster) namespace(t testing.TB, spec admin.NamespaceSpec) *namespace {
	if path, ok := strings.CutPrefix(spec.Origin, "files"); ok {
		spec.Origin = "file://" + c.origin + path
	}
	spec.Name = fmt.Sprint("n", rand.Uint32())
	operator := c.admin(t)
	_, err := operator.CreateNamespace(t.Context(), spec)
	require.NoError(t, err)
	token, err := testcreds.JobToken(t.Context(), operator, spec)
	require.NoError(t, err)
	cfg := c.config()
	cfg.Namespace = spec.Name
	ns := &namespace{t: t, cluster: c, name: spec.Name, tokenFile: tokenFile(t, token)}
	testutil.Eventually(t, "the namespace exists", func() bool {
		ns.Client, err = core.Dial(t.Context(), cfg)
		return err == nil
	})
	t.Cleanup(func() { _ = ns.Close() })
	return ns
}

func tokenFile(t testing.TB, token string) string {
	path := filepath.Join(tempDir(t), "token")
	require.NoError(t, os.WriteFile(path, []byte(token), 0o600))
	return path
}

func newNamespace(t testing.TB) *namespace {
	return sharedCluster(t).namespace(t, admin.NamespaceSpec{})
}

func (ns *namespace) put(key, value string) {
	_, err := ns.Put(ns.t.Context(), []byte(key), []byte(value))
	require.NoError(ns.t, err)
}

func (ns *namespace) stored(key string) string {
	v, err := ns.Get(ns.t.Context(), []byte(key))
	if errors.Is(err, kvd.ErrNotFound) {
		return absent
	}
	require.NoError(ns.t, err)
	return string(v.Data)
}

func (ns *namespace) keys() (keys []string) {
	for item, err := range ns.List(ns.t.Context(), nil, core.KeysOnly()) {
		require.NoError(ns.t, err)
		keys = append(keys, string(item.Key))
	}
	return keys
}

func (ns *namespace) endpoints() string {
	return "--endpoints=" + strings.Join(ns.cluster.Endpoints(), ",")
}

// run runs kvctl as the operator.
func (ns *namespace) run(args ...string) (string, error) {
	cmd := exec.Command(kvctlBin, append([]string{ns.endpoints(), "-n", ns.name}, args...)...)
	cmd.Env = append(os.Environ(), "KVD_WAIT_FOR_UPLOADS=0") // tests flush when they need to
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func (ns *namespace) mustRun(t *testing.T, args ...string) string {
	out, err := ns.run(args...)
	require.NoError(t, err, out)
	return out
}

// job returns a command that has the cluster and a job's token in its environment.
func (ns *namespace) job(t *testing.T, name string, args ...string) *exec.Cmd {
	cmd := exec.Command(name, args...)
	cmd.Stderr = t.Output()
	cmd.Env = append(os.Environ(),
		"KVD_ENDPOINTS="+strings.Join(ns.cluster.Endpoints(), ","),
		"KVD_TOKEN="+readFile(t, ns.tokenFile),
	)
	return cmd
}

// startEndpoint runs kvd-s3 with a job's token, and returns the variables that it prints.
func (ns *namespace) startEndpoint(t *testing.T, args ...string) []string {
	cmd := ns.job(t, "../../bin/kvd-s3", append(args, "--listen=127.0.0.1:0")...)
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		_ = cmd.Wait()
	})
	line, err := bufio.NewReader(stdout).ReadString('\n')
	require.NoError(t, err)
	return strings.Fields(line)[1:]
}

// mount mounts the namespace with a job's token, unless args names another.
func (ns *namespace) mount(args ...string) *mounted {
	args = append([]string{"--token-file", ns.tokenFile}, args...)
	return start(ns.t, tempDir(ns.t), nil, ns.name, append(args, ns.endpoints())...)
}

// mounted is a running kvd mount.
type mounted struct {
	t       testing.TB
	dir     string
	cmd     *exec.Cmd
	logFile string
	exited  chan struct{}
}

// start mounts source on dir. user is nil for root.
func start(t testing.TB, dir string, user *syscall.Credential, source string, args ...string) *mounted {
	m := &mounted{t: t, dir: dir, logFile: filepath.Join(tempDir(t), "log"), exited: make(chan struct{})}
	log, err := os.Create(m.logFile)
	require.NoError(t, err)
	defer func() { _ = log.Close() }()
	m.cmd = kvdCommand(append([]string{"mount", source, dir}, args...)...)
	m.cmd.Stderr = log
	m.cmd.SysProcAttr = &syscall.SysProcAttr{Credential: user}
	require.NoError(t, m.cmd.Start())
	go func() {
		_ = m.cmd.Wait() // stop returns the exit code
		close(m.exited)
	}()
	t.Cleanup(func() {
		m.stop(syscall.SIGKILL)
		_ = syscall.Unmount(dir, syscall.MNT_DETACH)
		if strings.Contains(m.log(), "panic") || strings.Contains(m.log(), "DATA RACE") || t.Failed() {
			t.Errorf("log of the mount:\n%.8000s", m.log())
		}
	})
	m.awaitLog("msg=mounted")
	return m
}

func (m *mounted) path(name string) string { return filepath.Join(m.dir, name) }
func (m *mounted) log() string             { return readFile(m.t, m.logFile) }

func (m *mounted) awaitLog(text string) {
	testutil.Eventually(m.t, "the log has "+text, func() bool { return strings.Contains(m.log(), text) })
}

// stop sends a signal and returns the exit code.
func (m *mounted) stop(s syscall.Signal) int {
	_ = m.cmd.Process.Signal(s) // it may have exited
	<-m.exited
	return m.cmd.ProcessState.ExitCode()
}

// create opens a file for replacement and writes to it.
func (m *mounted) create(name, data string) *os.File {
	f, err := os.Create(m.path(name))
	require.NoError(m.t, err)
	m.t.Cleanup(func() { _ = f.Close() })
	_, err = f.WriteString(data)
	require.NoError(m.t, err)
	return f
}

func isMounted(t testing.TB, dir string) bool {
	return strings.Contains(readFile(t, "/proc/self/mountinfo"), " "+dir+" ")
}

// shell runs a bash script in dir and returns its output.
func shell(t testing.TB, dir, script string) string {
	t.Helper()
	cmd := exec.Command("bash", "-ec", script)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s\n%s", script, out)
	return string(out)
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

func random(n int) string {
	data := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{byte(n), byte(n >> 8), byte(n >> 16), byte(n >> 24)}).Read(data)
	return string(data)
}

// requireSame compares large values without printing them.
func requireSame(t testing.TB, want, got string) {
	t.Helper()
	require.Equal(t, len(want), len(got), "length")
	require.True(t, want == got, "the contents differ")
}
