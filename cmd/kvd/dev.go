package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize/english"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/cmd/internal/ownuser"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/cloud"
)

// defaultDevPort is the default of kvd start too.
const defaultDevPort = 7400

// devStartTimeout is how long the nodes may take to start.
const devStartTimeout = time.Minute

// maxShownEndpoints keeps the export line within 80 columns. A client discovers the other nodes by itself.
const maxShownEndpoints = 3

const secondClusterRemedy = "stop the cluster that is running, or start a second one with --temporary, " +
	"or with --port and --dir"

type devSettings struct {
	dir       string
	temporary bool
	port      int
	nodes     int
	memory    uint64
	hosts     []string
	stores    []string
	insecure  bool
	nodeArgs  []string
}

func newDev() *cobra.Command {
	s := &devSettings{}
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a local development cluster",
		Long: `Start a cluster of kvd processes on loopback, and run until interrupted. The
data is kept in --dir, so the same command starts the same cluster again.

The command prints a line that exports KVD_ENDPOINTS. A program uses the cluster
only if that variable is set in its environment.

The cluster can reach every bucket and directory that you can reach, so it
accepts only your own programs. With --store, --hosts or --insecure, the cluster
reaches only the object stores that you name with --store.

Before the cluster stops, it waits until the origins of writable namespaces have
all writes.`,
		Example: `  kvd dev
  kvd dev --store s3://bucket/prefix

  # Run a second cluster for a test, and delete it afterwards.
  kvd dev --temporary

  # Use software RDMA on an interface that has three addresses.
  rdma link add rxe0 type rxe netdev eth1
  kvd dev --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --node-arg=--require-rdma`,
		Args: cliflags.ExactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if s.temporary && !cmd.Flags().Changed("port") {
				s.port = 0
			}
			return s.run(cmd.Context(), cmd.OutOrStdout(), cmd.ErrOrStderr())
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.StringSliceVar(&s.stores, "store", nil, storeUsage)
	fs.BoolVar(&s.insecure, "insecure", false,
		"let anyone who can reach the cluster use its values, and each --store with your credentials")
	fs.StringVar(&s.dir, "dir", "", "directory that keeps the data (default: ~/.local/share/kvd/dev)")
	fs.IntVar(&s.port, "port", defaultDevPort,
		"port of the first node, or 0 for free ports; each further node's is 10 higher")
	fs.BoolVar(&s.temporary, "temporary", false, "use free ports and a new directory, and delete all data on exit")
	fs.IntVar(&s.nodes, "nodes", 3, "number of nodes: 1, 3, 5 or 7")
	fs.Var(newBytes(&s.memory, 0), "memory", "memory per node (default: a share of the cgroup limit or the host's memory)")
	fs.StringSliceVar(&s.hosts, "hosts", nil, "local IP addresses, one per node (default: loopback)")
	fs.StringArrayVar(&s.nodeArgs, "node-arg", nil, "extra argument for kvd start on every node (repeatable)")
	return cmd
}

func (s *devSettings) run(ctx context.Context, out, errOut io.Writer) (err error) {
	if s.nodes < 1 || s.nodes > 7 || s.nodes%2 == 0 {
		return cliflags.Usagef("--nodes %d: must be 1, 3, 5 or 7", s.nodes)
	}
	if n := len(s.hosts); n != 0 && n != s.nodes {
		return cliflags.Usagef("--hosts lists %d addresses for %d nodes: expected one per node", n, s.nodes)
	}
	highest := math.MaxUint16 - (s.nodes-1)*devcluster.PortStride - (devcluster.PortsPerNode - 1)
	if s.port < 0 || s.port > highest {
		return cliflags.Usagef("--port %d: must be from 0 to %d, to leave room for the ports of all nodes", s.port, highest)
	}
	if s.temporary && s.dir != "" {
		return cliflags.Usagef("--temporary deletes its directory, so it cannot be used with --dir")
	}
	for _, arg := range s.nodeArgs {
		if flag, _, _ := strings.Cut(arg, "="); flag == "--credentials" || flag == "--tls-cert" {
			return cliflags.Usagef("--node-arg %s: kvd dev cannot reach nodes that use TLS; use kvd start", flag)
		}
	}
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("locate the kvd executable: %w", err)
	}
	if err := s.passAccess(ownuser.Supported); err != nil {
		return err
	}
	dir, err := s.openDir()
	if err != nil {
		return err
	}
	lock, err := lockDir(dir)
	if err != nil {
		return err
	}
	defer func() { _ = lock.Close() }()
	discard := s.temporary
	defer func() {
		if discard {
			err = errors.Join(err, os.RemoveAll(dir))
		}
	}()
	// Writing to a closed pipe must not kill this process before it has stopped its nodes.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	start, cancel := context.WithTimeout(ctx, devStartTimeout)
	defer cancel()
	fmt.Fprintf(errOut, "starting %s\n", english.Plural(s.nodes, "node", ""))
	c, err := devcluster.Start(start, devcluster.Config{
		Binary: self,
		Dir:    dir,
		Nodes:  s.nodes,
		Hosts:  s.hosts,
		Port:   s.port,
		Memory: s.memory,
		Args: append([]string{
			"--shm-dir", filepath.Join(dir, "shm"), "--replication", fmt.Sprint(min(s.nodes, 3)),
			"--flush-timeout", "1s", // this process flushes before it stops the nodes
		}, s.nodeArgs...),
	})
	if errors.Is(err, syscall.EADDRINUSE) {
		err = cliflags.Usagef("%w; %s", err, secondClusterRemedy)
	}
	if err != nil {
		return err
	}
	defer func() {
		stop, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		stopErr := c.Stop(stop)
		var exit *exec.ExitError
		dirty := errors.As(stopErr, &exit) && exit.ExitCode() == exitDirty
		switch {
		case !dirty:
			err = errors.Join(err, stopErr)
		case err == nil: // otherwise the flush has said so
			discard = false
			err = s.dataKept(dir, errors.New("some writes arrived too late to be uploaded"))
		}
	}()
	cluster := core.Config{Config: kvd.Config{Endpoints: c.Endpoints()}}
	if err := s.checkStores(start, cluster); err != nil {
		fmt.Fprintf(errOut, "warning: %v\n", err)
	}
	if !ownuser.Supported {
		fmt.Fprintln(errOut, "warning: every user of this host can read and write the cluster's values")
	}
	s.printHints(out, c, self, dir)
	<-ctx.Done()
	fmt.Fprintln(errOut, "stopping")
	if len(s.stores) == 0 {
		return nil
	}
	if err := flushCluster(ctx, cluster, errOut); err != nil {
		discard = false
		return s.dataKept(dir, err)
	}
	return nil
}

// dataKept adds the remedy to an error that has left writes in dir.
func (s *devSettings) dataKept(dir string, err error) error {
	return fmt.Errorf("%w\nThe data is kept. To continue any uploads, "+
		"run kvd dev --dir %s --nodes %d with the same --store flags", err, shellword.Quote(dir), s.nodes)
}

// defaultDevStores returns a store for each kind of URL. Azure's needs an account in the environment.
func defaultDevStores() []string {
	var specs []string
	for _, spec := range []string{"s3://", "gs://", "az://", "hf://", "file:///"} {
		if _, err := parseStores([]string{spec}, cloud.Messages{}); err == nil {
			specs = append(specs, spec)
		}
	}
	return specs
}

// passAccess adds to the nodes' arguments whom they admit and which stores they reach. identifiesUsers says
// whether a node on this system can tell which user has connected.
func (s *devSettings) passAccess(identifiesUsers bool) error {
	switch {
	case s.insecure:
		s.nodeArgs = append(s.nodeArgs, "--insecure")
	case !identifiesUsers && len(s.stores) > 0: // other users could use the stores with this one's credentials
		return cliflags.Usagef("--store: keeping out the host's other users requires Linux; admit them with --insecure")
	case !identifiesUsers && len(s.hosts) > 0:
		return cliflags.Usagef("--hosts: keeping out other hosts requires Linux; admit them with --insecure")
	case !identifiesUsers: // the nodes stay on loopback and reach no store, and run prints a warning
		s.nodeArgs = append(s.nodeArgs, "--insecure")
	case len(s.hosts) > 0:
		s.nodeArgs = append(s.nodeArgs, "--own-host")
	case len(s.stores) == 0:
		s.stores = defaultDevStores()
	}
	for _, store := range s.stores {
		s.nodeArgs = append(s.nodeArgs, "--store", store)
	}
	_, err := parseStores(s.stores, cloud.Messages{})
	return err
}

// checkStores returns an error if a namespace from an earlier run needs a store that this run lacks.
func (s *devSettings) checkStores(ctx context.Context, cluster core.Config) error {
	a, err := admin.Dial(cluster.Config)
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	namespaces, err := a.Namespaces(ctx)
	if err != nil {
		return err
	}
	stores, err := parseStores(s.stores, cloud.Messages{})
	if err != nil {
		return err
	}
	for _, ns := range namespaces {
		if ns.Origin != "" && origin.CheckInStores(stores, ns.Origin) != nil {
			return fmt.Errorf("cannot reach %s; start kvd dev again with --store %s, as before",
				ns.Origin, shellword.Quote(ns.Origin))
		}
	}
	return nil
}

// lockDir keeps other runs of kvd dev out of dir until the returned file is closed.
func lockDir(dir string) (*os.File, error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	err = syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	if err == nil {
		return f, nil
	}
	_ = f.Close()
	if errors.Is(err, syscall.EWOULDBLOCK) {
		return nil, cliflags.Usagef("%s is in use; %s", dir, secondClusterRemedy)
	}
	return nil, fmt.Errorf("lock %s: %w", dir, err)
}

// openDir creates the cluster's directory if necessary, and returns its absolute path.
func (s *devSettings) openDir() (string, error) {
	if s.temporary {
		return os.MkdirTemp("", "kvd-dev-")
	}
	dir := s.dir
	if dir == "" {
		home, err := localcache.DataHome()
		if err != nil {
			return "", cliflags.Usagef("choose the data directory: %w; name one with --dir", err)
		}
		dir = filepath.Join(home, "kvd", "dev")
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", cliflags.Usagef("create the data directory: %w; name another with --dir", err)
	}
	if n := devcluster.NodesIn(dir); n != 0 && n != s.nodes {
		return "", cliflags.Usagef(
			"%s holds a cluster of another size; pass --nodes %d, or name another directory with --dir", dir, n)
	}
	return filepath.Abs(dir)
}

func (s *devSettings) printHints(out io.Writer, c *devcluster.Cluster, self, dir string) {
	kvctl := "kvctl"
	if _, err := exec.LookPath(kvctl); err != nil {
		kvctl = filepath.Join(filepath.Dir(self), kvctl)
	}
	fmt.Fprint(out, "\nThe cluster is up. In another terminal, try:\n\n")
	// The commands are meant to be pasted, so they are never wrapped.
	endpoints := c.Endpoints()[:min(s.nodes, maxShownEndpoints)]
	fmt.Fprintf(out, "  export KVD_ENDPOINTS=%s\n", strings.Join(endpoints, ","))
	if len(s.stores) > 0 {
		fmt.Fprintf(out, "  %s warm %s\n", kvctl, s.exampleURL())
	}
	fmt.Fprintf(out, "  %[1]s put greeting hello\n  %[1]s get greeting\n  %[1]s bench\n", kvctl)
	fmt.Fprintf(out, "\nStatus page: %s\n", c.Node(1).StatusPage())
	out = terminal.NewWriter(out)
	if s.temporary {
		fmt.Fprintf(out, "Press Ctrl-C to stop. That DELETES all data, which is in %s.\n", dir)
	} else {
		fmt.Fprintf(out, "Press Ctrl-C to stop. The data is kept in %s.\n", dir)
	}
}

// exampleURL returns a URL in the first store.
func (s *devSettings) exampleURL() string {
	root, _, _ := strings.Cut(s.stores[0], "?")
	if strings.HasSuffix(root, "://") {
		return root + "BUCKET/PREFIX"
	}
	return root
}
