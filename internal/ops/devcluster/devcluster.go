// Package devcluster runs a local cluster of kvd processes for kvd dev, benchmarks and tests.
package devcluster

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/base/terminal"
)

// PortStride is the distance between the ports of consecutive nodes if Config.Port is set.
const PortStride = 10

// Config describes a local cluster.
type Config struct {
	Binary string // path of the kvd executable
	Dir    string // parent of the data directories and logs; the caller removes it
	Nodes  int    // default 3
	Shards int    // default 8
	// Hosts lists one local IP address per node, in ID order. The default is loopback. Distinct
	// addresses on an RDMA device give each node its own GID.
	Hosts []string
	// Port is the gRPC port of node 1. Each further node's is PortStride higher, and a node also uses
	// the three ports after its own. If Port is 0, the nodes use free ports, as do all that join later.
	Port int
	// Memory is each node's memory budget in bytes. By default, the available memory is split
	// evenly among the nodes and the calling process. That default is not applied if Args sets the
	// arena size.
	Memory uint64
	// Args are added to every node's command line.
	Args []string
	// NodeArgs maps a node ID to extra arguments, which follow Args.
	NodeArgs map[uint64][]string
	// Env is added to every node's environment.
	Env []string
	// TLS is how a client trusts the nodes. Set it if Args enables TLS.
	TLS *tls.Config
}

// Cluster is a set of local nodes whose IDs start at 1. They are killed if this process exits first.
type Cluster struct {
	cfg   Config
	nodes []*Node
}

// Node controls one kvd process. It keeps its addresses and data directory across restarts.
type Node struct {
	ID      uint64
	Address string // host:port of the gRPC server
	TCP     string // host:port of the TCP read transport
	Metrics string // URL of the metrics
	DataDir string
	LogFile string

	cfg  *Config
	args []string

	mu struct {
		sync.Mutex
		bin  string // overrides cfg.Binary if set
		cmd  *exec.Cmd
		done chan struct{}
		err  error // result of cmd.Wait
	}
}

// Start starts a cluster and waits until every node is serving.
func Start(ctx context.Context, cfg Config) (*Cluster, error) {
	cfg.Nodes = cmp.Or(cfg.Nodes, 3)
	cfg.Shards = cmp.Or(cfg.Shards, 8)
	if len(cfg.Hosts) > 0 && len(cfg.Hosts) != cfg.Nodes {
		return nil, fmt.Errorf("devcluster: got %d hosts for %d nodes; set one per node or none", len(cfg.Hosts), cfg.Nodes)
	}
	setsArena := func(arg string) bool { return strings.HasPrefix(arg, "--arena-size") }
	if cfg.Memory == 0 && !slices.ContainsFunc(cfg.Args, setsArena) {
		cfg.Memory = memory.Default(cfg.Nodes + 1)
	}
	if cfg.Memory != 0 {
		cfg.Env = append([]string{fmt.Sprint("KVD_MEMORY=", cfg.Memory)}, cfg.Env...)
	}
	// The ports were free, so no earlier cluster can be using them.
	cfg.Env = append([]string{"KVD_BOOTSTRAP_DELAY=1ms"}, cfg.Env...)
	// The nodes share a host with their user, so they take memory only as they need it.
	cfg.Env = append([]string{"KVD_PREFAULT=false"}, cfg.Env...)
	c := &Cluster{cfg: cfg}
	var addrs []nodeAddrs
	for i := range cfg.Nodes {
		a, release, err := cfg.reserveAddrs(i)
		if err != nil {
			return nil, fmt.Errorf("choose the ports of node %d: %w", i+1, err)
		}
		defer release()
		addrs = append(addrs, a)
	}
	var seeds []string
	for _, a := range addrs {
		seeds = append(seeds, a.grpc)
	}
	for i, a := range addrs { // founding nodes get their IDs in the order of --join
		c.addNode(a, slices.Concat([]string{
			"--join", strings.Join(seeds, ","), "--bootstrap-expect", strconv.Itoa(cfg.Nodes),
			"--shards", strconv.Itoa(cfg.Shards),
		}, cfg.Args, cfg.NodeArgs[uint64(i+1)]))
	}
	for _, n := range c.nodes {
		if err := n.Start(); err != nil {
			return nil, errors.Join(err, c.Kill())
		}
	}
	for _, n := range c.nodes {
		if err := n.AwaitServing(ctx); err != nil {
			return nil, errors.Join(err, c.Kill())
		}
	}
	return c, nil
}

// NodesIn returns the number of nodes that an earlier cluster has left in dir.
func NodesIn(dir string) int {
	for n := 0; ; n++ {
		if _, err := os.Stat(dataDir(dir, uint64(n+1))); err != nil {
			return n
		}
	}
}

func dataDir(dir string, id uint64) string { return filepath.Join(dir, fmt.Sprintf("node%d", id)) }

// Join adds a node and waits until it is serving. It assumes that the cluster assigns the next
// sequential node ID, which is true only if this Cluster started every other member.
func (c *Cluster) Join(ctx context.Context, extra ...string) (*Node, error) {
	return c.join(ctx, strings.Join(c.Endpoints(), ","), extra...)
}

func (c *Cluster) join(ctx context.Context, seeds string, extra ...string) (*Node, error) {
	addrs, err := freeAddrs(loopback)
	if err != nil {
		return nil, fmt.Errorf("choose the ports of node %d: %w", len(c.nodes)+1, err)
	}
	n := c.addNode(addrs, slices.Concat([]string{"--join", seeds}, c.cfg.Args, extra))
	if err := n.Start(); err != nil {
		return nil, err
	}
	return n, n.AwaitServing(ctx)
}

// JoinCache adds cache nodes whose --join names only the founding nodes. See Join.
func (c *Cluster) JoinCache(ctx context.Context, count int) (added []*Node, err error) {
	seeds := strings.Join(c.Endpoints()[:c.cfg.Nodes], ",")
	for range count {
		n, err := c.join(ctx, seeds, "--role", "cache")
		if err != nil {
			return added, err
		}
		added = append(added, n)
	}
	return added, nil
}

func (c *Cluster) addNode(a nodeAddrs, args []string) *Node {
	id := uint64(len(c.nodes) + 1)
	scheme := "http"
	if c.cfg.TLS != nil {
		scheme = "https"
	}
	n := &Node{
		ID:      id,
		cfg:     &c.cfg,
		Address: a.grpc,
		TCP:     a.tcp,
		Metrics: fmt.Sprintf("%s://%s/metrics", scheme, a.metrics),
		DataDir: dataDir(c.cfg.Dir, id),
		LogFile: filepath.Join(c.cfg.Dir, fmt.Sprintf("node%d.log", id)),
	}
	n.mu.done = make(chan struct{})
	close(n.mu.done) // no process is running
	n.args = append([]string{
		"start", "--data-dir", n.DataDir, "--listen", a.grpc,
		"--tcp-listen", a.tcp, "--gossip-listen", a.gossip, "--http-listen", a.metrics,
	}, args...)
	c.nodes = append(c.nodes, n)
	return n
}

// Endpoints returns the gRPC addresses of all nodes, including stopped ones.
func (c *Cluster) Endpoints() []string {
	var e []string
	for _, n := range c.nodes {
		e = append(e, n.Address)
	}
	return e
}

// Nodes returns all nodes in ID order.
func (c *Cluster) Nodes() []*Node { return c.nodes }

// Node returns the node with the given ID.
func (c *Cluster) Node(id uint64) *Node { return c.nodes[id-1] }

// Stop sends SIGTERM to all nodes concurrently and waits for them to exit.
func (c *Cluster) Stop(ctx context.Context) error {
	errs := make([]error, len(c.nodes))
	var wg sync.WaitGroup
	for i, n := range c.nodes {
		wg.Go(func() { errs[i] = n.Stop(ctx) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

// Kill sends SIGKILL to all nodes and then waits for them to exit.
func (c *Cluster) Kill() error {
	var errs []error
	for _, n := range c.nodes {
		errs = append(errs, n.Signal(syscall.SIGKILL))
	}
	for _, n := range c.nodes {
		_ = n.wait()
	}
	return errors.Join(errs...)
}

// Start starts the process with any extra arguments. It fails if the node is already running.
func (n *Node) Start(extra ...string) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.cmd != nil {
		return fmt.Errorf("devcluster: node %d is already running", n.ID)
	}
	out, err := os.OpenFile(n.LogFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() { _ = out.Close() }() // The child has its own descriptor.
	cmd := exec.Command(cmp.Or(n.mu.bin, n.cfg.Binary), slices.Concat(n.args, extra)...)
	cmd.Env = append(inheritedEnv(), n.cfg.Env...)
	cmd.Stdout, cmd.Stderr = out, out
	// Use a separate process group so that Ctrl-C reaches only the parent, which stops the nodes.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	killWithParent(cmd.SysProcAttr)
	exited, err := startBound(cmd)
	if err != nil {
		return fmt.Errorf("devcluster: start node %d: %w", n.ID, err)
	}
	done := make(chan struct{})
	n.mu.cmd = cmd
	n.mu.done = done
	n.mu.err = nil
	go func() {
		err := <-exited
		n.mu.Lock()
		n.mu.cmd, n.mu.err = nil, err
		n.mu.Unlock()
		close(done)
	}()
	return nil
}

// startBound starts cmd and returns a channel for the result of its Wait. Linux sends Pdeathsig when the
// thread that started a process ends, so that thread is kept until the process has exited.
func startBound(cmd *exec.Cmd) (exited <-chan error, err error) {
	results := make(chan error, 2)
	go func() {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		results <- err
		if err == nil {
			results <- cmd.Wait()
		}
	}()
	return results, <-results
}

// StatusPage returns the URL of the node's status page, with a trailing slash.
func (n *Node) StatusPage() string { return strings.TrimSuffix(n.Metrics, "metrics") }

// PeakMemory returns the peak resident set size of the running process in bytes.
func (n *Node) PeakMemory() (uint64, error) {
	var status procfs.ProcStatus
	proc, err := procfs.NewProc(n.PID())
	if err == nil {
		status, err = proc.NewStatus()
	}
	if err == nil && status.VmHWM == 0 {
		err = os.ErrProcessDone // a zombie has no memory
	}
	if err != nil {
		return 0, fmt.Errorf("devcluster: read the peak memory of node %d, which may have exited: %w", n.ID, err)
	}
	return status.VmHWM, nil
}

// SetBinary sets the kvd executable for future starts of this node.
func (n *Node) SetBinary(binary string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.mu.bin = binary
}

// SetBinary replaces Config.Binary for future starts and joins.
func (c *Cluster) SetBinary(binary string) { c.cfg.Binary = binary }

// Args returns a copy of the node's command-line arguments.
func (n *Node) Args() []string { return slices.Clone(n.args) }

// Wait waits until the process exits or ctx is done. A nonzero exit status is an error.
func (n *Node) Wait(ctx context.Context) error {
	select {
	case <-n.exited():
		return n.wait()
	case <-ctx.Done():
		return fmt.Errorf("devcluster: node %d is still running: %w", n.ID, ctx.Err())
	}
}

// exited returns a channel that is closed once the latest process has exited.
func (n *Node) exited() <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.done
}

// inheritedEnv returns the environment without KVD_* variables, which would reconfigure the nodes.
func inheritedEnv() []string {
	return slices.DeleteFunc(os.Environ(), func(kv string) bool { return strings.HasPrefix(kv, "KVD_") })
}

// Running reports whether the process exists, even if it is paused.
func (n *Node) Running() bool { return n.PID() != 0 }

// PID returns the process ID, or 0 if the node is not running.
func (n *Node) PID() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.cmd == nil {
		return 0
	}
	return n.mu.cmd.Process.Pid
}

// Signal sends s to the process. It does nothing if the process has exited.
func (n *Node) Signal(s syscall.Signal) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.cmd == nil {
		return nil
	}
	if err := n.mu.cmd.Process.Signal(s); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return fmt.Errorf("devcluster: signal node %d: %w", n.ID, err)
	}
	return nil
}

func (n *Node) wait() error {
	<-n.exited()
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.err
}

// Kill sends SIGKILL and waits for the process to exit.
func (n *Node) Kill() error {
	err := n.Signal(syscall.SIGKILL)
	_ = n.wait() // The "killed" error is expected.
	return err
}

// Stop sends SIGTERM and waits for the process to exit, killing it if ctx is done first. A nonzero
// exit status is an error.
func (n *Node) Stop(ctx context.Context) error {
	if !n.Running() {
		return nil
	}
	if err := n.Signal(syscall.SIGTERM); err != nil {
		return err
	}
	select {
	case <-n.exited():
	case <-ctx.Done():
		return errors.Join(fmt.Errorf("devcluster: node %d did not stop: %w", n.ID, ctx.Err()), n.Kill())
	}
	if err := n.wait(); err != nil {
		return fmt.Errorf("devcluster: stop node %d: %w\n%w", n.ID, err, n.logError())
	}
	return nil
}

// AwaitServing waits until the node passes its health check. It fails if the process exits or ctx
// is done.
func (n *Node) AwaitServing(ctx context.Context) error {
	creds := insecure.NewCredentials()
	if n.cfg.TLS != nil {
		creds = credentials.NewTLS(n.cfg.TLS)
	}
	conn, err := grpc.NewClient("passthrough:///"+n.Address, grpc.WithTransportCredentials(creds))
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	for {
		call, cancel := context.WithTimeout(ctx, 2*time.Second)
		r, err := healthpb.NewHealthClient(conn).Check(call, &healthpb.HealthCheckRequest{})
		cancel()
		if err == nil && r.GetStatus() == healthpb.HealthCheckResponse_SERVING {
			return nil
		}
		if !n.Running() {
			return fmt.Errorf("devcluster: node %d exited: %w\n%w", n.ID, n.wait(), n.logError())
		}
		conn.ResetConnectBackoff()
		if !syncutil.Sleep(ctx, 20*time.Millisecond) {
			return fmt.Errorf("devcluster: node %d is not serving (%v): %w\n%w", n.ID, err, ctx.Err(), n.logError())
		}
	}
}

// logError returns the end of the node's log, for an error that the log may explain.
func (n *Node) logError() error { return terminal.Lines(n.LogTail(10)) }

// LogTail returns the last lines of the node's log.
func (n *Node) LogTail(lines int) string {
	b, err := os.ReadFile(n.LogFile)
	if err != nil {
		return err.Error()
	}
	all := strings.Split(strings.TrimRight(string(b), "\n"), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}
