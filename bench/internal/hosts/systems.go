package hosts

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/daemon"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const (
	systemKVD    = "kvd"
	systemS3     = "s3"
	systemRclone = "rclone"
)

// systemNames holds the names in the report.
var systemNames = map[string]string{systemKVD: harness.KVD, systemS3: "direct S3", systemRclone: "rclone"}

// A system is the way in which ranks reach the bucket.
type system interface {
	// start starts the hosts' caches, and waits until they are ready. Once ranks have connected, no
	// system has any keys left to list.
	start(ctx context.Context, r *harness.Run, hosts []*host) error
	// connect returns the request that connects a host's ranks.
	connect(h *host) dataset.Connect
	// warm loads the bucket into the cache that the hosts share, if there is one.
	warm(ctx context.Context) error
	// replicates reports whether a closed file survives the loss of a host before the bucket has it.
	replicates() bool
	// flush makes sure that the bucket will get all closed files without delay.
	flush(ctx context.Context) error
}

// independentHosts is the common part of the systems whose hosts know nothing of each other.
type independentHosts struct{}

func (independentHosts) warm(context.Context) error { return nil }

func (independentHosts) replicates() bool { return false }

func (independentHosts) flush(context.Context) error { return nil }

// s3Hosts lets each rank send its own requests to the bucket.
type s3Hosts struct {
	independentHosts
	bucket *s3test.Server
}

func (s3Hosts) start(context.Context, *harness.Run, []*host) error { return nil }

func (s s3Hosts) connect(*host) dataset.Connect {
	return dataset.Connect{Source: dataset.S3, Addresses: []string{s.bucket.URL}}
}

// rcloneHosts mounts the bucket on each host, with a cache on the host's disk.
type rcloneHosts struct {
	independentHosts
	bucket  *s3test.Server
	streams int // if set, the number of concurrent requests for one file
}

func (rcloneHosts) mountPoint(h *host) string { return filepath.Join(h.dir, "mount") }

func (s rcloneHosts) start(ctx context.Context, r *harness.Run, hosts []*host) error {
	for _, h := range hosts {
		dir := s.mountPoint(h)
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return err
		}
		command, err := r.RcloneCommand(ctx, s.bucket, dir, filepath.Join(h.dir, "cache"))
		if err != nil {
			return err
		}
		if s.streams > 0 {
			command = append(command, fmt.Sprint("--vfs-read-chunk-streams=", s.streams), "--vfs-read-chunk-size=4M")
		}
		if err := h.startCache("rclone", command[0], command[1:]...); err != nil {
			return err
		}
		listed := func(context.Context) error { return h.Do(func() error { return listMount(dir) }) }
		if err := daemon.WaitReady(ctx, "rclone", []*daemon.Process{h.cache}, listed); err != nil {
			return err
		}
	}
	return nil
}

func listMount(dir string) error {
	if err := harness.CheckMounted(dir); err != nil {
		return err
	}
	return filepath.WalkDir(dir, func(_ string, _ fs.DirEntry, err error) error { return err })
}

func (s rcloneHosts) connect(h *host) dataset.Connect {
	return dataset.Connect{Source: dataset.ConcurrentFiles, Addresses: []string{s.mountPoint(h)}}
}

// kvdHosts runs a node on each host.
type kvdHosts struct {
	bucket   *s3test.Server
	shards   int
	writable bool

	endpoints []string
	admin     *admin.Client
	sdk       *core.Client
}

func (s *kvdHosts) start(ctx context.Context, r *harness.Run, hosts []*host) error {
	for _, h := range hosts {
		s.endpoints = append(s.endpoints, nodeAddress(h))
	}
	nodes, err := s.startNodes(ctx, r, hosts)
	if err != nil {
		return err
	}
	// This process is outside the network, so it connects from the first host.
	cfg := core.Config{Config: kvd.Config{Endpoints: s.endpoints, Transport: kvd.TransportGRPC, Dialer: hosts[0].Dial}}
	if s.admin, err = admin.Dial(cfg.Config); err != nil {
		return err
	}
	r.Cleanup(func() { _ = s.admin.Close() })
	if err := daemon.WaitReady(ctx, "the cluster", nodes, s.checkBalanced); err != nil {
		return err
	}
	cfg.Namespace = harness.BucketURL
	cfg.Writable = s.writable
	if s.sdk, err = core.Dial(ctx, cfg); err != nil {
		return err
	}
	r.Cleanup(func() { _ = s.sdk.Close() })
	return nil
}

// startNodes starts the nodes and waits until each is serving.
func (s *kvdHosts) startNodes(ctx context.Context, r *harness.Run, hosts []*host) ([]*daemon.Process, error) {
	var nodes []*daemon.Process
	for _, h := range hosts {
		args := []string{
			"start", "--data-dir", h.dataDir(), "--shm-dir", h.temp,
			"--listen=:7400", "--advertise", h.peerLink.Addr,
			"--join", strings.Join(s.endpoints, ","), "--store", s.bucket.BucketURL(harness.Bucket),
			fmt.Sprint("--bootstrap-expect=", len(hosts)), fmt.Sprint("--shards=", s.shards),
			"--memory=1GiB", "--log-level=warn",
			"--bootstrap-delay=1ms", // the network is new, so it has no earlier cluster
			"--insecure",            // the hosts and the bucket are on a simulated network
		}
		if err := h.startCache("kvd", r.Program("kvd"), append(args, r.NodeArgs...)...); err != nil {
			return nil, err
		}
		nodes = append(nodes, h.cache)
	}
	for _, h := range hosts {
		ready := func(ctx context.Context) error { return checkServing(ctx, h) }
		if err := daemon.WaitReady(ctx, "the node of "+h.name, nodes, ready); err != nil {
			return nil, err
		}
	}
	return nodes, nil
}

func (h *host) dataDir() string { return filepath.Join(h.dir, "data") }

func nodeAddress(h *host) string { return h.peerLink.Addr + ":7400" }

// dialNode connects to a node from its own host, so that calls do not cross a link.
func dialNode(h *host) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+nodeAddress(h),
		grpc.WithContextDialer(h.Dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
}

func checkServing(ctx context.Context, h *host) error {
	conn, err := dialNode(h)
	if err != nil {
		return err
	}
	defer conn.Close()
	resp, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
	if err == nil && resp.GetStatus() != healthpb.HealthCheckResponse_SERVING {
		return fmt.Errorf("its status is %v", resp.GetStatus())
	}
	return err
}

func (s *kvdHosts) checkBalanced(ctx context.Context) error {
	members, err := s.admin.Members(ctx)
	if err != nil {
		return err
	}
	var live, leaders int
	for _, m := range members {
		if m.GetLive() {
			live++
		}
		leaders += int(m.GetLeaders())
	}
	if live < len(s.endpoints) || leaders < s.shards {
		return fmt.Errorf("%d nodes are live and %d shards have a leader", live, leaders)
	}
	plan, err := s.admin.Rebalance(ctx, false)
	if err != nil {
		return err
	}
	if pending := len(plan.GetMoves()) + int(plan.GetMoving()); pending > 0 {
		return fmt.Errorf("%d moves are pending", pending)
	}
	return nil
}

func (s *kvdHosts) connect(*host) dataset.Connect {
	return dataset.Connect{Source: dataset.KVD, Addresses: s.endpoints, Writable: s.writable}
}

func (s *kvdHosts) warm(ctx context.Context) error {
	_, err := s.sdk.Warm(ctx, nil, kvd.WarmOptions{})
	return err
}

func (s *kvdHosts) replicates() bool { return true }

func (s *kvdHosts) flush(ctx context.Context) error { return s.sdk.Flush(ctx, nil, nil) }
