package harness

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/daemon"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const (
	// Nodes is the size of a cluster on one host.
	Nodes = 3
	// Shards is kvd's default number of shards.
	Shards = 8

	// Bucket is the name of the simulated bucket, and BucketURL is how a job refers to it.
	Bucket    = "bucket"
	BucketURL = "s3://" + Bucket

	// MinIOKey is both the access key and the secret key of StartMinIO.
	MinIOKey = "benchmark"
)

// LikeS3 holds the latency and the bandwidth per connection of S3.
var LikeS3 = s3test.Faults{Latency: 30 * time.Millisecond, BytesPerSecond: 90e6}

// StartBucket serves a bucket that behaves like S3 until the run ends.
func (r *Run) StartBucket(contents s3test.Bucket) *s3test.Server {
	s := s3test.Start(map[string]s3test.Bucket{Bucket: contents})
	s.SetFaults(LikeS3)
	r.Cleanup(s.Close)
	return s
}

// Servers are the running processes of one system.
type Servers struct {
	Addresses []string
	PIDs      []int
}

// ServersOf returns the current nodes of a cluster.
func ServersOf(c *devcluster.Cluster) Servers {
	s := Servers{Addresses: c.Endpoints()}
	for _, n := range c.Nodes() {
		s.PIDs = append(s.PIDs, n.PID())
	}
	return s
}

// StartKVD is like StartCluster with the usual numbers of nodes and shards.
func (r *Run) StartKVD(ctx context.Context, args ...string) (Servers, error) {
	c, err := r.StartCluster(ctx, Nodes, Shards, args...)
	if err != nil {
		return Servers{}, err
	}
	return ServersOf(c), nil
}

// StartCluster starts nodes with the given flags, and waits until they accept writes. They are killed when
// the run ends.
func (r *Run) StartCluster(ctx context.Context, nodes, shards int, args ...string) (*devcluster.Cluster, error) {
	if _, err := os.Stat(r.Program("kvd")); err != nil {
		return nil, fmt.Errorf("find kvd: %w; run make build", err)
	}
	dir, err := os.MkdirTemp(r.Dir, "")
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, 2*daemon.ReadyTimeout)
	defer cancel()
	c, err := devcluster.Start(ctx, devcluster.Config{
		Binary: r.Program("kvd"),
		Dir:    dir,
		Nodes:  nodes,
		Shards: shards,
		Args:   slices.Concat([]string{"--log-level=warn", "--shm-dir", filepath.Join(dir, "shm")}, args, r.NodeArgs),
	})
	if err != nil {
		return nil, err
	}
	r.Cleanup(func() { _ = c.Kill() })
	return c, daemon.WaitReady(ctx, "kvd", nil, func(ctx context.Context) error { return touchShards(ctx, c, shards) })
}

// touchShards writes enough keys to reach nearly every shard.
func touchShards(ctx context.Context, c *devcluster.Cluster, shards int) error {
	sdk, err := core.Dial(ctx, core.Config{Config: kvd.Config{Endpoints: c.Endpoints()}})
	if err != nil {
		return err
	}
	defer sdk.Close()
	entries := make([]kvd.Entry, 4*shards)
	for i := range entries {
		entries[i] = kvd.Entry{Key: fmt.Appendf(nil, "touch-%d", i), Value: []byte("value")}
	}
	for _, result := range sdk.PutMany(ctx, entries) {
		if result.Err != nil {
			return result.Err
		}
	}
	return nil
}

// Warm loads everything under a URL into a cluster's cache, and returns the ID of that revision.
func Warm(ctx context.Context, endpoints []string, url string) (string, error) {
	sdk, err := core.Dial(ctx, core.Config{Config: kvd.Config{Endpoints: endpoints, Namespace: url}})
	if err != nil {
		return "", err
	}
	defer sdk.Close()
	view, err := sdk.At(ctx, "")
	if err != nil {
		return "", err
	}
	_, err = view.Warm(ctx, nil, kvd.WarmOptions{})
	return view.Revision(), err
}

// Install runs a script of test/framework/tools that installs a program if necessary and prints its
// path.
func Install(ctx context.Context, script string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, filepath.Join("test/framework/tools", script), args...)
	cmd.Stderr = os.Stderr
	path, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("run %s: %w; bench must run in the repository root", script, err)
	}
	return strings.TrimSpace(string(path)), nil
}

// Start starts a server that is killed when the run ends.
func (r *Run) Start(name, path string, args ...string) (*daemon.Process, error) {
	p, err := daemon.Start((*exec.Cmd).Start, r.Dir, name, path, args...)
	if err != nil {
		return nil, err
	}
	r.Cleanup(p.Stop)
	return p, nil
}

// Serve is like Start for a server that args tells to listen on a free loopback port. It waits until the
// server accepts connections.
func (r *Run) Serve(ctx context.Context, name, path string, args func(host, port string) []string) (Servers, error) {
	const host = "127.0.0.1"
	free, err := ports.Take(host, 1)
	if err != nil {
		return Servers{}, err
	}
	port := strconv.Itoa(free[0])
	p, err := r.Start(name, path, args(host, port)...)
	if err != nil {
		return Servers{}, err
	}
	address := net.JoinHostPort(host, port)
	err = daemon.WaitReady(ctx, name, []*daemon.Process{p}, func(context.Context) error {
		conn, err := net.Dial("tcp", address)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	return Servers{Addresses: []string{address}, PIDs: []int{p.PID()}}, err
}

// StartValkey starts one server. By default it holds its data only in memory.
func (r *Run) StartValkey(ctx context.Context, args ...string) (Servers, error) {
	program, err := Install(ctx, "conda-bin.sh", "valkey-server", "valkey-server")
	if err != nil {
		return Servers{}, err
	}
	version, _, _ := strings.Cut(VersionOf(program, "--version"), " sha=")
	r.Describe("Valkey", version)
	return r.Serve(ctx, "valkey", program, func(host, port string) []string {
		return append([]string{"--bind", host, "--port", port, "--save", ""}, args...)
	})
}

// StartMinIO starts a server with one drive and no buckets. It may refuse its first requests.
func (r *Run) StartMinIO(ctx context.Context) (Servers, error) {
	program, err := Install(ctx, "conda-bin.sh", "minio", "minio-server")
	if err != nil {
		return Servers{}, err
	}
	r.Describe("MinIO", VersionOf(program, "--version"))
	return r.Serve(ctx, "minio", "env", func(host, port string) []string {
		return []string{
			"MINIO_ROOT_USER=" + MinIOKey, "MINIO_ROOT_PASSWORD=" + MinIOKey, "MINIO_BROWSER=off", "MINIO_UPDATE=off",
			program, "server", "--quiet", "--address", net.JoinHostPort(host, port), filepath.Join(r.Dir, "minio"),
		}
	})
}

// RcloneCommand returns a command line that mounts the bucket on dir, with a disk cache in cacheDir.
func (r *Run) RcloneCommand(ctx context.Context, bucket *s3test.Server, dir, cacheDir string) ([]string, error) {
	program, err := Install(ctx, "conda-bin.sh", "rclone", "rclone")
	if err != nil {
		return nil, err
	}
	r.Describe("rclone", VersionOf(program, "version"))
	return []string{
		program, "mount", ":s3:" + Bucket, dir,
		"--s3-provider=Other", "--s3-endpoint=" + bucket.URL, "--s3-no-check-bucket", "--s3-no-head",
		"--vfs-cache-mode=full", "--cache-dir=" + cacheDir, "--vfs-write-back=0",
		"--use-server-modtime", "--dir-cache-time=1h", "--attr-timeout=1h",
		"--ignore-checksum", // the bucket's ETags are not MD5 sums
	}, nil
}
