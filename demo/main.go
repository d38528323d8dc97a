// Command demo starts a local cluster and shows that it loses nothing when a node is killed.
//
// It stores a directory tree, verifies every file with linearizable one-sided gets while it kills a
// leader, and measures get latency. It then reads the tree through a cache namespace: cold, warm,
// and while it kills a node. It fails if any checksum differs. Run it with
//
//	make demo DEMO_ARGS='--tree /data/small --transport tcp'
//
// To use software RDMA on an interface that has three addresses:
//
//	rdma link add rxe0 type rxe netdev eth1
//	make demo DEMO_ARGS='--hosts 10.0.0.1,10.0.0.2,10.0.0.3 --transport verbs'
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/app/devcluster"
)

const (
	nodes  = 3
	shards = 8
	// callers is the number of goroutines that store and verify files.
	callers = 8
	// warmValues and warmGets size the latency measurement.
	warmValues = 10_000
	warmGets   = 1_000_000

	startTimeout = time.Minute
	stopTimeout  = 20 * time.Second
)

type settings struct {
	kvd       string
	tree      string
	transport string
	hosts     []string
}

func main() {
	var s settings
	pflag.StringVar(&s.kvd, "kvd-bin", "bin/kvd", "path of the kvd executable")
	pflag.StringVar(&s.tree, "tree", "", "directory whose files are stored and verified (default: Go's source tree)")
	pflag.StringVar(&s.transport, "transport", "auto", "read transport: auto, shm, verbs or tcp")
	pflag.StringSliceVar(&s.hosts, "hosts", nil, "local IP addresses, one for each of the three nodes (default: loopback)")
	pflag.Parse()

	// Writing to a closed pipe must not kill this process before it has stopped its nodes.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	err := run(ctx, s)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "demo:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, s settings) (err error) {
	tree, err := findTree(s.tree)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "kvd-demo-")
	if err != nil {
		return fmt.Errorf("create temporary directory: %w", err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()

	fmt.Fprintf(os.Stderr, "starting %d nodes with %d shards in %s\n", nodes, shards, dir)
	startCtx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	cluster, err := devcluster.Start(startCtx, devcluster.Config{
		Binary: s.kvd, Dir: dir, Nodes: nodes, Shards: shards, Hosts: s.hosts,
		Args: []string{"--shm-dir", filepath.Join(dir, "shm"), "--store", demoOrigin + "=file://" + tree},
	})
	if err != nil {
		return err
	}
	defer func() {
		stopCtx, cancel := context.WithTimeout(context.Background(), stopTimeout)
		defer cancel()
		err = errors.Join(err, cluster.Stop(stopCtx))
	}()
	d := &demo{cluster: cluster, tree: tree, transport: s.transport, out: os.Stdout, errOut: os.Stderr}
	return d.run(ctx)
}

// findTree returns the absolute path of the directory to store, which defaults to Go's source tree.
func findTree(dir string) (string, error) {
	if dir == "" {
		root, err := exec.Command("go", "env", "GOROOT").Output()
		if err != nil {
			return "", fmt.Errorf("find Go's source tree: %w; name another directory with --tree", err)
		}
		dir = filepath.Join(strings.TrimSpace(string(root)), "src")
	}
	// Some distributions link GOROOT/src to another directory, which a walk would not enter.
	dir, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return "", fmt.Errorf("open the directory to store: %w; check --tree", err)
	}
	return filepath.Abs(dir)
}
