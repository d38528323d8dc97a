package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/app/devcluster"
)

type devSettings struct {
	dir          string
	keep         bool
	nodes        int
	shards       int
	memory       uint64
	hosts        []string
	stores       []string
	nodeArgs     []string
	startTimeout time.Duration
}

func newDev() *cobra.Command {
	s := &devSettings{}
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a local development cluster",
		Long: `Start a cluster of kvd processes on loopback, with data in a temporary directory, and run
until interrupted.`,
		Example: `  kvd dev
  kvd dev --store datasets=s3://bucket/prefix

  # Use software RDMA on an interface that has three addresses.
  rdma link add rxe0 type rxe netdev eth1
  kvd dev --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --node-arg=--require-rdma`,
		Args: noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.run(cmd.Context(), cmd.OutOrStdout(), cmd.ErrOrStderr())
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.StringSliceVar(&s.stores, "store", nil, storeUsage)
	fs.IntVar(&s.nodes, "nodes", 3, "number of nodes: 1, 3, 5 or 7")
	fs.IntVar(&s.shards, "shards", 8, "number of shards")
	fs.Var(newBytes(&s.memory, 0), "memory", "memory per node (default: a share of the cgroup limit or the host's memory)")
	fs.StringSliceVar(&s.hosts, "hosts", nil, "local IP addresses, one per node (default: loopback)")
	fs.StringArrayVar(&s.nodeArgs, "node-arg", nil, "extra argument for kvd start on every node (repeatable)")
	fs.DurationVar(&s.startTimeout, "start-timeout", time.Minute, "how long to wait for the nodes to start")
	fs.StringVar(&s.dir, "dir", "", "data directory (default: a temporary directory)")
	fs.BoolVar(&s.keep, "keep", false, "keep the temporary directory on exit")
	return cmd
}

func (s *devSettings) run(ctx context.Context, out, errOut io.Writer) (err error) {
	if s.nodes < 1 || s.nodes > 7 || s.nodes%2 == 0 {
		return usageError{fmt.Errorf("--nodes %d: must be 1, 3, 5 or 7", s.nodes)}
	}
	if n := len(s.hosts); n != 0 && n != s.nodes {
		return usageError{fmt.Errorf("--hosts lists %d addresses for %d nodes: expected one per node", n, s.nodes)}
	}
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("locate the kvd executable: %w", err)
	}
	dir := s.dir
	if dir == "" {
		if dir, err = os.MkdirTemp("", "kvd-dev-"); err != nil {
			return fmt.Errorf("create temporary directory: %w", err)
		}
		if !s.keep {
			defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
		}
	} else if err := os.MkdirAll(dir, 0o700); err != nil {
		return usageError{fmt.Errorf("--dir: create the data directory: %w", err)}
	}
	if err := s.passStores(); err != nil {
		return err
	}
	// Writing to a closed pipe must not kill this process before it has stopped its nodes.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	start, cancel := context.WithTimeout(ctx, s.startTimeout)
	defer cancel()
	fmt.Fprintf(errOut, "starting %d nodes with %d shards in %s\n", s.nodes, s.shards, dir)
	c, err := devcluster.Start(start, devcluster.Config{
		Binary: self, Dir: dir, Nodes: s.nodes, Shards: s.shards, Hosts: s.hosts, Memory: s.memory,
		Args: append([]string{"--shm-dir", filepath.Join(dir, "shm"), "--replication", fmt.Sprint(min(s.nodes, 3))}, s.nodeArgs...),
	})
	if err != nil {
		return err
	}
	defer func() {
		stop, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		err = errors.Join(err, c.Stop(stop))
	}()
	printHints(out, c, self, s.stores)
	<-ctx.Done()
	fmt.Fprintln(errOut, "stopping")
	return nil
}

// passStores validates the stores and adds them to the nodes' arguments.
func (s *devSettings) passStores() error {
	for _, store := range s.stores {
		s.nodeArgs = append(s.nodeArgs, "--store", store)
	}
	_, err := parseStores(s.stores)
	return err
}

func printHints(out io.Writer, c *devcluster.Cluster, self string, stores []string) {
	kvctl := filepath.Join(filepath.Dir(self), "kvctl")
	if _, err := os.Stat(kvctl); err != nil {
		kvctl = "kvctl"
	}
	cacheHints := ""
	if len(stores) > 0 {
		name, url, _ := strings.Cut(stores[0], "=")
		origin := name
		if root, _, _ := strings.Cut(url, "?"); strings.HasSuffix(root, "://") {
			origin += "/BUCKET"
		}
		cacheHints = fmt.Sprintf("  %[1]s namespace create %[2]s --origin %[3]s\n  %[1]s -n %[2]s ls --limit 10\n", kvctl, name, origin)
	}
	endpoints := strings.Join(c.Endpoints(), ",")
	fmt.Fprintf(out, `
The cluster is up. In another terminal, try:

  export KVD_ENDPOINTS=%[2]s
%[4]s  %[1]s put greeting hello
  %[1]s get greeting
  %[1]s status

Status page: %[3]s
Press Ctrl-C to stop.
`, kvctl, endpoints, c.Node(1).StatusPage(), cacheHints)
}
