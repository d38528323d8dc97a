// Command demo shows kvd as a key-value store, and what it does for a training job.
//
// It puts three local nodes in front of a simulated S3 bucket that holds real files. It first has
// kvctl store a value, explain how it is read, and measure the cluster. It then reads the files
// without kvd and through it, saves a checkpoint that reaches the bucket, and kills a node before
// the next has. It fails if any byte differs. Run it with
//
//	make demo DEMO_ARGS='--tree /data/small --transport tcp --counters'
//
// To use software RDMA on an interface that has three addresses:
//
//	rdma link add rxe0 type rxe netdev eth1
//	make demo DEMO_ARGS='--hosts 10.0.0.1,10.0.0.2,10.0.0.3 --transport verbs'
//
// This package is not public: it may change in any release.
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

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const (
	nodes = 3

	// Each of these names a bucket, its store and the namespace that caches it.
	datasetName     = "dataset"
	checkpointsName = "checkpoints"

	// timeout only keeps a broken demo from hanging.
	timeout = 10 * time.Minute
)

// likeS3 gives the simulated buckets the latency of S3 and its bandwidth per connection.
var likeS3 = s3test.Faults{Latency: 30 * time.Millisecond, BytesPerSecond: 90e6}

type settings struct {
	kvd       string
	tree      string
	transport string
	hosts     []string
	counters  bool
}

func main() {
	var s settings
	pflag.StringVar(&s.kvd, "kvd-bin", "bin/kvd", "path of the kvd executable, with kvctl beside it")
	pflag.StringVar(&s.tree, "tree", "", "directory whose files are the dataset (default: Go's source tree)")
	pflag.StringVar(&s.transport, "transport", "auto", "read transport: auto, shm, verbs or tcp")
	pflag.StringSliceVar(&s.hosts, "hosts", nil, "local IP addresses, one for each of the three nodes (default: loopback)")
	pflag.BoolVar(&s.counters, "counters", false, "also print the client's counters after each epoch")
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
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	tree, err := findTree(s.tree)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "kvd-demo-")
	if err != nil {
		return fmt.Errorf("create temporary directory: %w", err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()

	fmt.Fprintln(os.Stderr, "starting the nodes and listing the files")
	saved := &s3test.Memory{}
	s3 := s3test.Start(map[string]s3test.Bucket{datasetName: s3test.Dir(tree), checkpointsName: saved})
	defer s3.Close()
	s3.SetFaults(likeS3)
	cluster, err := devcluster.Start(ctx, devcluster.Config{
		Binary: s.kvd,
		Dir:    dir,
		Nodes:  nodes,
		Hosts:  s.hosts,
		Args: []string{
			"--shm-dir", filepath.Join(dir, "shm"),
			// Other addresses than loopback need it. The stores are the demo's own fake buckets.
			fmt.Sprint("--insecure=", len(s.hosts) > 0),
			"--store", s3.BucketURL(datasetName),
			"--store", s3.BucketURL(checkpointsName),
		},
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Kill()) }()

	cfg := client.Config{Endpoints: cluster.Endpoints(), Transport: s.transport, CallTimeout: 30 * time.Second}
	live, err := openNamespace(ctx, cfg, admin.NamespaceSpec{Name: datasetName, Origin: "s3://" + datasetName})
	if err != nil {
		return err
	}
	defer func() { _ = live.Close() }()
	// A training job reads one revision, so that its files never change and cached ones need no request.
	reader, err := live.At(ctx, "")
	if err != nil {
		return err
	}
	writer, err := openNamespace(ctx, cfg,
		admin.NamespaceSpec{Name: checkpointsName, Origin: "s3://" + checkpointsName, Writable: true})
	if err != nil {
		return err
	}
	defer func() { _ = writer.Close() }()
	data, err := listDataset(ctx, reader, tree)
	if err != nil {
		return err
	}
	st := &story{
		out:      os.Stdout,
		counters: s.counters,
		kvctl: kvctl{
			path:  filepath.Join(filepath.Dir(s.kvd), "kvctl"),
			flags: []string{"--endpoints", strings.Join(cluster.Endpoints(), ","), "--transport", s.transport},
		},
		s3:     s3,
		victim: cluster.Node(1),
		data:   data,
		reader: reader,
		writer: writer,
		saved:  saved,
	}
	return st.tell(ctx)
}

// openNamespace creates a namespace and returns a client of it.
func openNamespace(ctx context.Context, cfg client.Config, spec admin.NamespaceSpec) (*client.Client, error) {
	a, err := admin.Dial(kvd.Config{Endpoints: cfg.Endpoints, CallTimeout: cfg.CallTimeout})
	if err != nil {
		return nil, err
	}
	defer func() { _ = a.Close() }()
	if _, err := a.CreateNamespace(ctx, spec); err != nil {
		return nil, err
	}
	cfg.Namespace = spec.Name
	return client.Dial(ctx, cfg)
}

// findTree returns the absolute path of the dataset's directory, which defaults to Go's source tree.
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
		return "", fmt.Errorf("open the dataset's directory: %w; check --tree", err)
	}
	return filepath.Abs(dir)
}
