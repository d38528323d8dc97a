// Command demo shows kvd as a key-value store, and what it does for a training job.
//
// It puts three local nodes in front of a simulated S3 bucket that holds real files. It first has
// kvctl store a value and explain how it is read, freezes the nodes to show that reads are
// one-sided, and measures the cluster. It then reads the files without kvd and through it, saves a
// checkpoint that reaches the bucket, and kills a node before the next has. It fails if any byte
// differs. Run it with
//
//	make demo DEMO_ARGS='--tree /data/small --transport tcp --counters'
//
// "make demo-rdma" runs the first two steps over RDMA, in the virtual machine of command rdmaguest.
// To run all steps over software RDMA, use an interface that has three addresses:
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
	guest     bool
}

func main() {
	var s settings
	pflag.StringVar(&s.kvd, "kvd-bin", "bin/kvd", "path of the kvd executable, with kvctl beside it")
	pflag.StringVar(&s.tree, "tree", "", "directory whose files are the dataset (default: Go's source tree)")
	pflag.StringVar(&s.transport, "transport", "auto", "read transport: auto, shm, verbs or tcp")
	pflag.StringSliceVar(&s.hosts, "hosts", nil, "local IP addresses, one for each of the three nodes (default: loopback)")
	pflag.BoolVar(&s.counters, "counters", false, "also print the client's counters after each epoch")
	pflag.BoolVar(&s.guest, "guest", false, "run the steps of make demo-rdma, in its virtual machine")
	pflag.Parse()

	// Writing to a closed pipe must not kill this process before it has stopped its nodes.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	ctx, stop := untilInterrupted()
	err := run(ctx, s)
	if err != nil && ctx.Err() != nil {
		err = errors.New("interrupted")
	}
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "demo:", err)
		os.Exit(1)
	}
}

// untilInterrupted returns a context that ends when the user wants the demo to stop. The demo then
// still thaws and kills its nodes.
func untilInterrupted() (context.Context, context.CancelFunc) {
	return signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
}

func run(ctx context.Context, s settings) (err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	dir, err := os.MkdirTemp("", "kvd-demo-")
	if err != nil {
		return fmt.Errorf("create temporary directory: %w", err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	if s.guest {
		return runInGuest(ctx, s.kvd, dir)
	}
	return runOnHost(ctx, s, dir)
}

// runInGuest is make demo-rdma.
func runInGuest(ctx context.Context, kvdPath, dir string) (err error) {
	device := os.Getenv("KVD_GUEST_RXE")
	addresses := strings.Split(os.Getenv("KVD_GUEST_RXE_ADDRS"), ",")
	if device == "" || len(addresses) < nodes {
		return errors.New("--guest works only in the virtual machine; run make demo-rdma")
	}
	// The guest also has an iWARP device. This variable is for the demo's clients and for kvctl.
	if err := os.Setenv("KVD_RDMA_DEVICES", device); err != nil {
		return err
	}
	say(os.Stdout, "Starting three kvd nodes on %s, a Soft-RoCE device. The verbs and the RDMA READs are real, "+
		"but the device is EMULATED, so timings and rates mean nothing.", device)
	cluster, err := devcluster.Start(ctx, devcluster.Config{
		Binary: kvdPath,
		Dir:    dir,
		Nodes:  nodes,
		Shards: 1, // even idle shards take much of an emulated CPU
		Hosts:  addresses[:nodes],
		Args: []string{
			"--transports", "verbs,tcp", "--require-rdma", "--rdma-devices", device,
			"--tick", "500ms", // avoids needless elections on emulated CPUs
			"--insecure", // the guest has no network to the outside
		},
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Kill()) }()
	cfg := clientConfig(cluster, "verbs")
	cfg.ConnectTimeout = cfg.CallTimeout
	store := &storeStory{out: os.Stdout, kvctl: newKvctl(kvdPath, cfg), nodes: cluster.Nodes(), cfg: cfg}
	return store.tell(ctx)
}

// runOnHost is make demo.
func runOnHost(ctx context.Context, s settings, dir string) (err error) {
	tree, err := findTree(s.tree)
	if err != nil {
		return err
	}
	say(os.Stdout, "Starting three kvd nodes on this host.")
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

	cfg := clientConfig(cluster, s.transport)
	store := &storeStory{out: os.Stdout, kvctl: newKvctl(s.kvd, cfg), nodes: cluster.Nodes(), cfg: cfg}
	if err := store.tell(ctx); err != nil {
		return err
	}
	say(os.Stdout, "\n3. Measure puts and gets, and the CPU time that each transport costs the nodes")
	// kvctl bench also fails if this host's RDMA setup has a problem, which does not keep the cache
	// from working.
	benchErr := store.kvctl.showTables(ctx, os.Stdout, "bench", "--duration", "200ms")

	cache := &cacheStory{
		out:      os.Stdout,
		counters: s.counters,
		s3:       s3,
		victim:   cluster.Node(1),
		saved:    saved,
	}
	return errors.Join(benchErr, tellCacheStory(ctx, cache, cfg, tree))
}

func clientConfig(cluster *devcluster.Cluster, transport string) client.Config {
	return client.Config{
		Endpoints:      cluster.Endpoints(),
		Transport:      transport,
		ConnectTimeout: 2 * time.Second,
		CallTimeout:    30 * time.Second,
	}
}

// tellCacheStory gives the story its clients and its dataset, and tells it.
func tellCacheStory(ctx context.Context, story *cacheStory, cfg client.Config, tree string) error {
	live, err := openNamespace(ctx, cfg, admin.NamespaceSpec{Name: datasetName, Origin: "s3://" + datasetName})
	if err != nil {
		return err
	}
	defer func() { _ = live.Close() }()
	// A training job reads one revision, so that its files never change and cached ones need no request.
	if story.reader, err = live.At(ctx, ""); err != nil {
		return err
	}
	story.writer, err = openNamespace(ctx, cfg,
		admin.NamespaceSpec{Name: checkpointsName, Origin: "s3://" + checkpointsName, Writable: true})
	if err != nil {
		return err
	}
	defer func() { _ = story.writer.Close() }()
	if story.data, err = listDataset(ctx, story.reader, tree); err != nil {
		return err
	}
	return story.tell(ctx)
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
