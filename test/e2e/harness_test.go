//go:build e2e || rdmaguest

package e2e

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testcreds"
)

// These timeouts only detect hangs, so they allow for a heavily loaded machine.
var (
	startTimeout = scaleTimeout(60 * time.Second)
	stopTimeout  = scaleTimeout(40 * time.Second)
	waitTimeout  = scaleTimeout(30 * time.Second)
)

const (
	pollInterval = 10 * time.Millisecond

	tick = "50ms" // The election timeout is 0.5 to 1 s.
)

// inGuest reports whether the tests are running in the virtual machine that provides software RDMA
// devices (rdmaguest).
func inGuest() bool { return os.Getenv("KVD_GUEST") != "" }

// scaleTimeout extends d under emulation and multiplies it by $KVD_E2E_TIMEOUT_SCALE, if set.
func scaleTimeout(d time.Duration) time.Duration {
	if inGuest() {
		d *= 4
	}
	if factor, err := strconv.Atoi(os.Getenv("KVD_E2E_TIMEOUT_SCALE")); err == nil && factor > 0 {
		d *= time.Duration(factor)
	}
	return d
}

// logLimit is the maximum number of bytes that a node may log in one test.
const logLimit = 4 << 20

// cluster is a set of kvd processes whose logs are checked when the test ends.
type cluster struct {
	*devcluster.Cluster
	dir   string
	creds *testcreds.Set // nil without TLS and tokens
	// jobToken may read and write every namespace, but not administer the cluster.
	jobToken string
}

func withTimeout(d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), d)
}

// tempDir is like t.TempDir, but its path is short enough for Unix sockets.
func tempDir(t testing.TB) string {
	dir, err := os.MkdirTemp("", "kvd-e2e-")
	require.NoError(t, err)
	require.NoError(t, os.Chmod(dir, 0o755))
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// newCluster starts a cluster with TLS and tokens.
func newCluster(t testing.TB, cfg devcluster.Config) *cluster {
	t.Helper()
	return newClusterIn(t, tempDir(t), cfg)
}

func newClusterIn(t testing.TB, dir string, cfg devcluster.Config) *cluster {
	t.Helper()
	return newClusterWith(t, dir, creds, cfg)
}

// newOpenCluster starts a cluster without TLS and tokens, for a test that is about their absence.
func newOpenCluster(t testing.TB, cfg devcluster.Config) *cluster {
	t.Helper()
	return newClusterWith(t, tempDir(t), nil, cfg)
}

func newClusterWith(t testing.TB, dir string, creds *testcreds.Set, cfg devcluster.Config) *cluster {
	t.Helper()
	c, err := startCluster(dir, creds, cfg)
	require.NoError(t, err)
	c.checkAtEnd(t)
	return c
}

// checkAtEnd kills the nodes and inspects their logs when the test ends.
func (c *cluster) checkAtEnd(t testing.TB) {
	t.Cleanup(func() {
		if err := c.Kill(); err != nil {
			t.Error(err)
		}
		if err := c.inspectLogs(); err != nil {
			t.Error(err)
		}
		if t.Failed() {
			c.printLogs(t)
		}
	})
}

func startCluster(dir string, creds *testcreds.Set, cfg devcluster.Config) (*cluster, error) {
	c, err := startNodes(dir, creds, cfg)
	if err != nil || creds == nil {
		return c, err
	}
	ctx, cancel := withTimeout(startTimeout)
	defer cancel()
	if c.jobToken, err = c.createJobToken(ctx); err != nil {
		return nil, errors.Join(err, c.Kill())
	}
	return c, nil
}

// startNodes is like startCluster, but creates no job token, so it works for nodes of any protocol.
func startNodes(dir string, creds *testcreds.Set, cfg devcluster.Config) (*cluster, error) {
	cfg.Binary, cfg.Dir = cmp.Or(cfg.Binary, kvdBin), dir
	if cfg.Shards == 0 {
		cfg.Shards = 4
	}
	common := []string{
		"--tick", tick, "--arena-size", "64MiB", "--max-region-size", "4MiB", "--min-free-disk", "16MiB",
		"--shm-dir", filepath.Join(dir, "shm"),
	}
	if cfg.Nodes != 1 {
		// Disable rebalancing in a fixed-size cluster so that tests can choose the leaders.
		common = append(common, "--no-auto-balance")
	}
	if creds != nil {
		cfg.TLS = creds.TLS()
		common = append(common, creds.NodeArgs()...)
	}
	cfg.Args = append(common, cfg.Args...)
	ctx, cancel := withTimeout(startTimeout)
	defer cancel()
	nodes, err := devcluster.Start(ctx, cfg)
	if err != nil {
		return nil, err
	}
	return &cluster{Cluster: nodes, dir: dir, creds: creds}, nil
}

// sharedNodes returns the cluster that tests share. Callers may add keys under their own prefix but
// must not otherwise disturb it.
func sharedNodes(t testing.TB) *cluster {
	t.Helper()
	shared.once.Do(func() {
		if shared.dir, shared.err = os.MkdirTemp("", "kvd-e2e-"); shared.err == nil {
			shared.c, shared.err = startCluster(shared.dir, creds, devcluster.Config{})
		}
	})
	require.NoError(t, shared.err)
	t.Cleanup(func() {
		if t.Failed() {
			shared.c.printLogs(t)
		}
	})
	return shared.c
}

// traces lists the markers of a crash or data race in a program's output.
var traces = []string{"panic:", "goroutine ", "fatal error:", "DATA RACE"}

func findTrace(text string) string {
	for _, trace := range traces {
		if i := strings.Index(text, trace); i >= 0 {
			return text[i:min(len(text), i+4000)]
		}
	}
	return ""
}

func (c *cluster) inspectLogs() error {
	var errs []error
	for _, n := range c.Nodes() {
		b, err := os.ReadFile(n.LogFile)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		if trace := findTrace(string(b)); trace != "" {
			errs = append(errs, fmt.Errorf("node %d logged a stack trace: %s", n.ID, trace))
		}
		if len(b) > logLimit {
			errs = append(errs, fmt.Errorf("node %d logged %d bytes: want at most %d", n.ID, len(b), logLimit))
		}
	}
	return errors.Join(errs...)
}

func (c *cluster) printLogs(t testing.TB) {
	for _, n := range c.Nodes() {
		t.Logf("end of node %d's log:\n%s", n.ID, n.LogTail(40))
	}
}

func (c *cluster) logOf(t testing.TB, id uint64) string {
	b, err := os.ReadFile(c.Node(id).LogFile)
	require.NoError(t, err)
	return string(b)
}

func (c *cluster) restart(t testing.TB, id uint64, extra ...string) {
	t.Helper()
	require.NoError(t, c.Node(id).Start(extra...))
	c.awaitServing(t, id)
}

func (c *cluster) restartAll(t testing.TB) {
	t.Helper()
	for _, n := range c.Nodes() {
		require.NoError(t, n.Start())
	}
	for _, n := range c.Nodes() {
		c.awaitServing(t, n.ID)
	}
}

func (c *cluster) awaitServing(t testing.TB, id uint64) {
	t.Helper()
	ctx, cancel := withTimeout(startTimeout)
	defer cancel()
	require.NoError(t, c.Node(id).AwaitServing(ctx))
}

// dial returns a client with the job's token that is closed when the test ends. The optional
// callback edits the client's configuration.
func (c *cluster) dial(t testing.TB, change func(*core.Config)) *core.Client {
	t.Helper()
	cfg := c.config(c.jobToken)
	cfg.CallTimeout = 20 * time.Second
	cfg.DialTimeout = waitTimeout
	if change != nil {
		change(&cfg)
	}
	cl, err := core.Dial(context.Background(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { _ = cl.Close() })
	return cl
}

func overTransport(name string) func(*core.Config) {
	return func(c *core.Config) { c.Transport = name }
}

func (c *cluster) admin(t testing.TB) *admin.Client {
	t.Helper()
	a, err := admin.Dial(c.config(c.rootToken()).Config)
	require.NoError(t, err)
	t.Cleanup(func() { _ = a.Close() })
	return a
}

// setLeader transfers leadership of every data shard to the given node.
func (c *cluster) setLeader(t testing.TB, node uint64) {
	t.Helper()
	a := c.admin(t)
	await(t, "one node leads every shard", func() error {
		ctx, cancel := withTimeout(10 * time.Second)
		defer cancel()
		leaders, err := leaders(ctx, a)
		if err != nil {
			return err
		}
		for shard, leader := range leaders {
			if leader != node {
				err = errors.Join(err, fmt.Errorf("shard %d is led by node %d: want node %d", shard, leader, node),
					a.TransferLeader(ctx, shard, node))
			}
		}
		return err
	})
}

// leaders returns, for each data shard, the serving leader with the highest Raft term. It fails if
// a shard has no leader.
func leaders(ctx context.Context, a *admin.Client) (map[uint32]uint64, error) {
	nodes, err := a.Status(ctx)
	if err != nil {
		return nil, err
	}
	leader, term := map[uint32]uint64{}, map[uint32]uint64{}
	for _, n := range nodes {
		for _, s := range n.Status.GetShards() {
			if s.GetShard() == 0 {
				continue
			}
			if _, ok := leader[s.GetShard()]; !ok {
				leader[s.GetShard()] = 0
			}
			if s.GetServedTerm() > term[s.GetShard()] {
				leader[s.GetShard()], term[s.GetShard()] = n.NodeID, s.GetServedTerm()
			}
		}
	}
	for shard, l := range leader {
		if l == 0 {
			return nil, fmt.Errorf("shard %d has no leader", shard)
		}
	}
	if len(leader) == 0 {
		return nil, errors.New("no node reported any shards")
	}
	return leader, nil
}

// awaitConverged waits until all replicas of each shard have the same applied index.
func (c *cluster) awaitConverged(t testing.TB) {
	t.Helper()
	a := c.admin(t)
	await(t, "all replicas have the same applied index", func() error {
		ctx, cancel := withTimeout(10 * time.Second)
		defer cancel()
		nodes, err := a.Status(ctx)
		if err != nil {
			return err
		}
		applied := map[uint32]uint64{}
		for _, n := range nodes {
			if n.Err != nil {
				return n.Err
			}
			for _, s := range n.Status.GetShards() {
				if have, ok := applied[s.GetShard()]; ok && have != s.GetApplied() {
					return fmt.Errorf("replicas of shard %d have different applied indexes: %d and %d",
						s.GetShard(), have, s.GetApplied())
				}
				applied[s.GetShard()] = s.GetApplied()
			}
		}
		return nil
	})
}

// await polls f until it returns nil. On timeout, it fails the test with f's last error.
func await(t testing.TB, what string, f func() error) {
	t.Helper()
	awaitWithin(t, waitTimeout, pollInterval, what, f)
}

// awaitWithin is like await, with another timeout and interval.
func awaitWithin(t testing.TB, timeout, interval time.Duration, what string, f func() error) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for {
		err := f()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("timed out after %v waiting for %q: %v", timeout, what, err)
		}
		<-tick.C
	}
}

// result is the outcome of a command.
type result struct {
	code           int
	stdout, stderr string
	took           time.Duration
}

// text returns stdout followed by stderr.
func (r result) text() string { return r.stdout + r.stderr }

// command describes a program to run. Only bin is required.
type command struct {
	bin   string
	args  []string
	stdin []byte
	env   []string
	user  *syscall.Credential
	limit time.Duration // defaults to waitTimeout
}

// run runs the command and fails the test if it times out or prints a stack trace.
func (c command) run(t testing.TB) result {
	t.Helper()
	if c.limit == 0 {
		c.limit = waitTimeout
	}
	ctx, cancel := withTimeout(c.limit)
	defer cancel()
	cmd := exec.CommandContext(ctx, c.bin, c.args...)
	cmd.Env = append(os.Environ(), c.env...)
	cmd.Stdin = bytes.NewReader(c.stdin)
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: c.user}
	var out, errOut bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errOut
	start := time.Now()
	err := cmd.Run()
	r := result{stdout: out.String(), stderr: errOut.String(), took: time.Since(start)}
	var exit *exec.ExitError
	switch {
	case ctx.Err() != nil:
		t.Fatalf("%s %q timed out after %v:\n%s", filepath.Base(c.bin), c.args, c.limit, r.text())
	case errors.As(err, &exit):
		r.code = exit.ExitCode()
	case err != nil:
		t.Fatalf("%s %q: %v", c.bin, c.args, err)
	}
	if trace := findTrace(r.stderr); trace != "" {
		t.Errorf("%s %q printed a stack trace: %s", filepath.Base(c.bin), c.args, trace)
	}
	return r
}

// startFailed asserts that kvd exited with the given code and that its stderr ends with a single
// error line that contains all the given words.
func (r result) startFailed(t testing.TB, code int, words ...string) {
	t.Helper()
	require.Equal(t, code, r.code, "exit code; output:\n%s", r.text())
	var own []string
	for line := range strings.Lines(r.stderr) {
		if strings.HasPrefix(line, "kvd: ") {
			own = append(own, line)
		}
	}
	require.Len(t, own, 1, "want one error line; output:\n%s", r.text())
	require.True(t, strings.HasSuffix(r.stderr, own[0]), "the error must be the last line:\n%s", r.text())
	for _, w := range words {
		assert.Contains(t, own[0], w)
	}
}

// kvctl runs kvctl as the operator.
func (c *cluster) kvctl(t testing.TB, args ...string) result {
	t.Helper()
	return c.kvctlIn(t, nil, args...)
}

func (c *cluster) kvctlIn(t testing.TB, stdin []byte, args ...string) result {
	t.Helper()
	return command{bin: kvctlBin, args: kvctlArgs(args), stdin: stdin, env: c.env()}.run(t)
}

// kvctl runs kvctl without endpoints or credentials.
func kvctl(t testing.TB, stdin []byte, args ...string) result {
	t.Helper()
	return command{bin: kvctlBin, args: kvctlArgs(args), stdin: stdin}.run(t)
}

func kvctlArgs(args []string) []string {
	if inGuest() {
		return slices.Concat([]string{"--timeout", "60s", "--connect-timeout", "20s"}, args)
	}
	return args
}

// progressLine matches what a command reports while it waits, which depends on timing.
var progressLine = regexp.MustCompile(`(?m)^(flush|upload): .*\n`)

// failed asserts that kvctl exited with the given code, wrote nothing to stdout, and, besides its
// progress, wrote a single line to stderr that contains all the given words.
func (r result) failed(t testing.TB, code int, words ...string) {
	t.Helper()
	r.stderr = progressLine.ReplaceAllString(r.stderr, "")
	require.Equal(t, code, r.code, "exit code; output:\n%s", r.text())
	require.Empty(t, r.stdout)
	require.True(t, strings.HasPrefix(r.stderr, "kvctl: "), r.stderr)
	require.Equal(t, 1, strings.Count(r.stderr, "\n"), "want one line:\n%s", r.stderr)
	for _, w := range words {
		assert.Contains(t, r.stderr, w)
	}
}
