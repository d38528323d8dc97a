package env

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"sort"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/test/framework/netns"
	"github.com/kvd-io/kvd/test/framework/testcreds"
)

// Config configures an Env.
type Config struct {
	Binary     string // path of kvd
	OldBinary  string // optional older kvd that a node runs until Node.Switch is called
	Self       string // path of this program, for helper processes
	DataDir    string // must be short: it holds Unix sockets
	LogDir     string
	Nodes      int
	Spare      bool // add a node that joins later, last in Env.Nodes
	CacheNodes int  // nodes with --role cache, last in Env.Nodes; excludes Spare
	Shards     int
	Clients    []string // client host names
	Namespaces bool     // use network namespaces; requires root
	Addrs      []string // one local address per node, instead of loopback or Namespaces
	// Chaos indicates that Binary has the chaos tag and accepts commands on Node.Socket. Broken is
	// a comma-separated list of deliberate bugs to enable (see internal/base/chaos).
	Chaos  bool
	Broken string
	// Args applies to every node and NodeArgs to individual nodes.
	Args     []string
	NodeArgs map[uint64][]string
}

// Host is a simulated machine: a network namespace or, without namespaces, the loopback interface.
type Host struct {
	Name string
	Addr string

	namespace *netns.Host // nil on loopback
	thread    *netns.Thread
	probe     *net.UDPConn
	probeDone chan struct{}
	arrived   arrivals
}

// Env is the environment of one run.
type Env struct {
	cfg   Config
	Nodes []*Node
	// Credentials turns on TLS and tokens on every node.
	Credentials *testcreds.Set
	hosts       map[string]*Host
	net         *network      // nil on loopback
	shared      *netns.Thread // starts all processes when there are no network namespaces
	// NoCgroups is the reason why memory cgroups are unavailable, or nil.
	NoCgroups error
}

// Control is the host of the administrative worker. It is never partitioned.
const Control = "ctl"

// CheckNamespaces returns an error if this process cannot create network namespaces.
func CheckNamespaces() error {
	if os.Geteuid() != 0 {
		return errors.New("not running as root")
	}
	for name, pkg := range map[string]string{"ip": "iproute2", "nft": "nftables"} {
		if _, err := exec.LookPath(name); err != nil {
			return fmt.Errorf("%s not found (Debian: apt-get install %s)", name, pkg)
		}
	}
	return tryNetwork()
}

// tryNetwork creates and removes a one-host network. This is the only reliable way to detect
// network namespace support, because root in a container may lack the required capabilities.
func tryNetwork() error {
	n, err := newNetwork([]*Host{{Name: "n1", Addr: "10.77.0.1"}})
	if err != nil {
		return fmt.Errorf("failed to create a test network: %w", err)
	}
	n.remove()
	return nil
}

// New creates the hosts. It does not start the nodes.
func New(cfg Config) (e *Env, err error) {
	e = &Env{cfg: cfg, hosts: map[string]*Host{}}
	defer func(made *Env) { // pass e now, because returning an error sets it to nil
		if err != nil {
			e = nil
			err = errors.Join(err, made.Close())
		}
	}(e)
	if cfg.Spare && len(cfg.Addrs) > 0 {
		return nil, errors.New("env: a spare node cannot be combined with explicit addresses")
	}
	prefix := fmt.Sprintf("kvdj%d", os.Getpid())
	var hosts []*Host
	add := func(name string, last int) *Host {
		h := &Host{Name: name, Addr: fmt.Sprintf("10.77.0.%d", last)}
		hosts = append(hosts, h)
		e.hosts[name] = h
		return h
	}
	for i := range cfg.slots() {
		add(fmt.Sprintf("n%d", i+1), i+1)
	}
	for i, name := range cfg.Clients {
		add(name, 100+i)
	}
	add(Control, 200)
	if cfg.Namespaces {
		if e.net, err = newNetwork(hosts); err != nil {
			return nil, err
		}
	} else {
		e.shared = netns.NewThread()
		for i, h := range hosts {
			h.Addr, h.thread = "127.0.0.1", e.shared
			if i < len(cfg.Addrs) { // node hosts come first
				h.Addr = cfg.Addrs[i]
			}
		}
	}
	var nodeAddrs []string
	for _, h := range hosts[:cfg.slots()] {
		nodeAddrs = append(nodeAddrs, h.Addr)
	}
	if e.Credentials, err = testcreds.Create(filepath.Join(cfg.DataDir, "credentials"), nodeAddrs...); err != nil {
		return nil, err
	}
	return e, e.makeNodes(prefix)
}

// slots returns the number of nodes, including the spare and the cache nodes.
func (c *Config) slots() int {
	if c.Spare {
		return c.Nodes + 1
	}
	return c.Nodes + c.CacheNodes
}

func (e *Env) makeNodes(prefix string) error {
	nodePorts := make([]int, 4*e.cfg.slots())
	for i := range nodePorts {
		nodePorts[i] = 7400 + i%4
	}
	if e.net == nil {
		var err error
		if nodePorts, err = ports.Take("127.0.0.1", len(nodePorts)); err != nil {
			return err
		}
	}
	var addrs []string
	for i := range e.cfg.slots() {
		addrs = append(addrs, fmt.Sprintf("%s:%d", e.hosts[fmt.Sprintf("n%d", i+1)].Addr, nodePorts[4*i]))
	}
	for i := range e.cfg.slots() {
		id := uint64(i + 1)
		h := e.hosts[fmt.Sprintf("n%d", id)]
		at := func(k int) string { return net.JoinHostPort(h.Addr, strconv.Itoa(nodePorts[4*i+k])) }
		n := &Node{
			ID:      id,
			Host:    h,
			Address: at(0),
			bin:     cmp.Or(e.cfg.OldBinary, e.cfg.Binary),
			other:   e.cfg.Binary,
			LogFile: filepath.Join(e.cfg.LogDir, fmt.Sprintf("node%d.log", id)),
		}
		n.DataDir = filepath.Join(e.cfg.DataDir, h.Name)
		n.args = slices.Concat([]string{
			"--data-dir", n.DataDir, "--listen", at(0), "--tcp-listen", at(1), "--gossip-listen", at(2), "--http-listen", at(3),
			"--shards", strconv.Itoa(e.cfg.Shards),
			"--shm-dir", filepath.Join(e.cfg.DataDir, "shm"),
		}, e.Credentials.NodeArgs(), e.cfg.Args)
		n.join = []string{
			"--join", strings.Join(addrs[:e.cfg.Nodes], ","), "--bootstrap-expect", strconv.Itoa(e.cfg.Nodes),
			"--bootstrap-delay", "1ms",
		}
		n.args = append(n.args, e.cfg.NodeArgs[id]...)
		if i < e.cfg.Nodes {
			n.mu.member, n.mu.inUse = id, true
		} else if !e.cfg.Spare {
			n.mu.inUse = true
			n.join = append(n.join, "--role", "cache")
		}
		if e.cfg.Chaos {
			n.Socket = filepath.Join(e.cfg.DataDir, h.Name+".chaos")
			n.args = append(n.args, "--chaos-socket", n.Socket)
			n.environ = []string{"KVD_CHAOS_BREAK=" + e.cfg.Broken}
		}
		if e.NoCgroups == nil && os.Geteuid() == 0 {
			n.cg, e.NoCgroups = newCgroup(fmt.Sprintf("%s-n%d", prefix, id))
		} else if e.NoCgroups == nil {
			e.NoCgroups = errors.New("not running as root")
		}
		e.Nodes = append(e.Nodes, n)
	}
	return nil
}

// Node returns the node in slot id, counting from 1.
func (e *Env) Node(id uint64) *Node { return e.Nodes[id-1] }

// InUse returns the nodes that are members of the cluster or are joining it.
func (e *Env) InUse() []*Node {
	return slices.DeleteFunc(slices.Clone(e.Nodes), func(n *Node) bool { return !n.InUse() })
}

// ByMember returns the node with the given cluster node ID, or nil.
func (e *Env) ByMember(member uint64) *Node {
	i := slices.IndexFunc(e.Nodes, func(n *Node) bool { return member != 0 && n.Member() == member })
	if i < 0 {
		return nil
	}
	return e.Nodes[i]
}

// InitialNodes returns the servers, except the spare.
func (e *Env) InitialNodes() []*Node { return e.Nodes[:e.cfg.Nodes] }

// CacheNodes returns the nodes that hold no replicas. Their node IDs are unknown.
func (e *Env) CacheNodes() []*Node { return e.Nodes[len(e.Nodes)-e.cfg.CacheNodes:] }

// Endpoints returns the gRPC addresses of the initial nodes.
func (e *Env) Endpoints() []string {
	var out []string
	for _, n := range e.InitialNodes() {
		out = append(out, n.Address)
	}
	return out
}

// ClientHosts returns the names of the client hosts.
func (e *Env) ClientHosts() []string { return e.cfg.Clients }

// CanCut reports whether network faults are available.
func (e *Env) CanCut() bool { return e.net != nil }

// Starter returns a function that starts a process on host.
func (e *Env) Starter(host string) func(*exec.Cmd) error { return e.hosts[host].thread.Start }

// Cut blocks the given links, and restores all others.
func (e *Env) Cut(cuts []Cut) error {
	if e.net == nil {
		return errors.New("env: cannot partition hosts that share the loopback interface")
	}
	want := map[Cut]bool{}
	for _, c := range cuts {
		want[c] = true
	}
	return e.net.set(want)
}

// verifyTimeout limits VerifyCuts. It spans several seconds because a reconnected host retries ARP
// only once per second.
const verifyTimeout = 5 * time.Second

// VerifyCuts probes every pair of hosts and checks that traffic is blocked in exactly the
// directions passed to Cut.
func (e *Env) VerifyCuts() error {
	if e.net == nil {
		return nil
	}
	var wrong []string
	for end := time.Now().Add(verifyTimeout); ; {
		open := e.net.reach(80 * time.Millisecond)
		e.net.mu.Lock()
		wrong = wrong[:0]
		for _, from := range e.net.hosts {
			for _, to := range e.net.hosts {
				c := Cut{from.Name, to.Name}
				switch {
				case from == to:
				case open[c] && e.net.cuts[c]:
					wrong = append(wrong, c.From+"->"+c.To+" is not blocked")
				case !open[c] && !e.net.cuts[c]:
					wrong = append(wrong, c.From+"->"+c.To+" is blocked")
				}
			}
		}
		e.net.mu.Unlock()
		if len(wrong) == 0 {
			return nil
		}
		if time.Now().After(end) {
			sort.Strings(wrong)
			return fmt.Errorf("env: unexpected network state: %s", strings.Join(wrong, ", "))
		}
	}
}

// Dropped returns the total number of packets dropped by injected partitions.
func (e *Env) Dropped() (uint64, error) {
	if e.net == nil {
		return 0, nil
	}
	return e.net.totalDropped()
}

// Link sets a host's network link up or down.
func (e *Env) Link(host string, up bool) error {
	if e.net == nil {
		return errors.New("env: cannot change the link state on loopback; network faults require network namespaces")
	}
	return e.hosts[host].namespace.SetLink(up)
}

// Reachable reports whether a datagram from one host reaches the other.
func (e *Env) Reachable(from, to string) bool {
	return e.net != nil && e.net.reach(60 * time.Millisecond)[Cut{from, to}]
}

// OOM makes the kernel's OOM killer kill a node and returns the number of kills counted. It limits
// the node's cgroup to just above its usage, makes the node the preferred victim, and runs a helper
// process that allocates memory until the limit is exceeded.
func (e *Env) OOM(ctx context.Context, n *Node) (int, error) {
	if n.cg == nil {
		return 0, fmt.Errorf("env: node %d has no memory cgroup: %w", n.ID, e.NoCgroups)
	}
	done := n.ExpectExit()
	if done == nil {
		return 0, fmt.Errorf("env: node %d is not running", n.ID)
	}
	before, err := n.cg.kills()
	if err != nil {
		return 0, err
	}
	used, err := n.cg.usage()
	if err != nil {
		return 0, err
	}
	const headroom = 16 << 20
	if err := n.cg.limit(used + headroom); err != nil {
		return 0, err
	}
	defer func() { _ = n.cg.limit(0) }()
	if err := os.WriteFile(fmt.Sprintf("/proc/%d/oom_score_adj", n.PID()), []byte("1000"), 0); err != nil {
		return 0, err
	}
	cmd := exec.Command(e.cfg.Self, "ballast", filepath.Join(n.cg.dir, "cgroup.procs"),
		strconv.Itoa(ballastBytes(used, headroom)))
	if err := n.Host.thread.Start(cmd); err != nil {
		return 0, err
	}
	ended := make(chan struct{})
	go func() {
		_ = cmd.Wait()
		close(ended)
	}()
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	select {
	case <-done:
	case <-ctx.Done():
		n.CancelExpectedExit()
		err = fmt.Errorf("env: the OOM killer did not kill node %d: %w", n.ID, ctx.Err())
	}
	_ = cmd.Process.Kill()
	<-ended
	after, kerr := n.cg.kills()
	return after - before, errors.Join(err, kerr)
}

// ballastBytes caps the memory that the Ballast process allocates, to protect the machine if the
// cgroup limit has no effect.
func ballastBytes(used, headroom int64) int { return int(used + 4*headroom) }

// Ballast is the helper process that Env.OOM starts. It joins the node's cgroup, allocates the
// given number of bytes and blocks.
func Ballast(procs string, bytes int64) error {
	if err := os.WriteFile(procs, []byte(strconv.Itoa(os.Getpid())), 0); err != nil {
		return err
	}
	const piece = 1 << 20
	for taken := int64(0); taken < bytes; taken += piece {
		b, err := syscall.Mmap(-1, 0, piece, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
		if err != nil {
			return err
		}
		for i := 0; i < piece; i += 4096 {
			b[i] = 1
		}
	}
	select {} // block until the parent kills this process
}

// Heal removes all partitions and memory limits, restores links, and resumes or restarts nodes.
func (e *Env) Heal() error {
	var errs []error
	if e.net != nil {
		errs = append(errs, e.net.set(nil))
		for _, h := range e.net.hosts {
			errs = append(errs, h.namespace.SetLink(true))
		}
	}
	for _, n := range e.Nodes {
		if n.cg != nil {
			errs = append(errs, n.cg.limit(0))
		}
		errs = append(errs, n.Signal(syscall.SIGCONT))
		if n.PID() == 0 && n.InUse() {
			errs = append(errs, n.Start())
		}
	}
	return errors.Join(errs...)
}

// Close kills the nodes and removes the network and cgroups. It does not delete files.
func (e *Env) Close() error {
	var errs []error
	for _, n := range e.Nodes {
		_, err := n.Kill()
		errs = append(errs, err)
	}
	if e.net != nil {
		e.net.remove()
	}
	if e.shared != nil {
		e.shared.Close()
	}
	for _, n := range e.Nodes {
		if n.cg != nil {
			errs = append(errs, n.cg.remove())
		}
	}
	return errors.Join(errs...)
}

var resourceName = regexp.MustCompile(`^kvdj(\d+)-[\w-]+$`)

// RemoveLeftovers removes the cgroups and data directories of killed runs. Their names
// contain the PID of the run that created them, so live runs are not affected.
func RemoveLeftovers(dataDir string) {
	dead := func(name string) bool {
		m := resourceName.FindStringSubmatch(name)
		if m == nil {
			return false
		}
		pid, err := strconv.Atoi(m[1])
		return err == nil && pid != os.Getpid() && errors.Is(syscall.Kill(pid, 0), syscall.ESRCH)
	}
	sweep := func(parent string, remove func(string) error) {
		entries, _ := os.ReadDir(parent)
		for _, d := range entries {
			if d.IsDir() && dead(d.Name()) {
				_ = remove(filepath.Join(parent, d.Name()))
			}
		}
	}
	sweep(dataDir, os.RemoveAll)
	if root, _, err := memoryRoot(); err == nil {
		sweep(root, os.Remove)
	}
}
