package main

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

const (
	systemKVD    = "kvd"
	systemS3     = "s3"
	systemRclone = "rclone"
)

var hostsSystems = []string{systemKVD, systemS3, systemRclone}

// A hostsSystem is the way in which ranks reach the bucket.
type hostsSystem interface {
	// start adds hosts, and waits until they are ready and know the bucket's keys.
	start(ctx context.Context, hosts []*host) error
	// readers returns the source of a host's ranks.
	readers(h *host) readerConfig
	// warm loads the bucket into the cache that the hosts share, if there is one.
	warm(ctx context.Context) error
	// replicates reports whether a closed file survives the loss of a host before the bucket has it.
	replicates() bool
	// flush makes sure that the bucket will get all closed files without delay.
	flush(ctx context.Context) error
	// terms returns the term of each Raft group.
	terms(ctx context.Context) (map[uint32]uint64, error)
	close()
}

func (o *hostsBench) newSystem(name string, s hostsScenario, bucket *s3test.Server, writable bool) hostsSystem {
	switch name {
	case systemKVD:
		flags := o.nodeFlags
		if s.nodeArgs != nil {
			flags.args = slices.Concat(s.nodeArgs(o), flags.args)
		}
		return &kvdHosts{flags: &flags, shards: o.shards, store: bucket.BucketURL(originBucket), writable: writable}
	case systemRclone:
		return rcloneHosts{program: o.rclone, endpoint: bucket.URL}
	default:
		return s3Hosts{endpoint: bucket.URL}
	}
}

// independentHosts is the common part of the systems whose hosts know nothing of each other.
type independentHosts struct{}

func (independentHosts) warm(context.Context) error                       { return nil }
func (independentHosts) replicates() bool                                 { return false }
func (independentHosts) flush(context.Context) error                      { return nil }
func (independentHosts) terms(context.Context) (map[uint32]uint64, error) { return nil, nil }
func (independentHosts) close()                                           {}

// s3Hosts lets each rank send its own requests to the bucket.
type s3Hosts struct {
	independentHosts
	endpoint string
}

func (s3Hosts) start(context.Context, []*host) error { return nil }

func (s s3Hosts) readers(*host) readerConfig {
	return readerConfig{Source: "s3", Addresses: []string{s.endpoint + "/" + originBucket + "/"}}
}

// rcloneHosts mounts the bucket on each host, with a cache on the host's disk.
type rcloneHosts struct {
	independentHosts
	program, endpoint string
}

func (rcloneHosts) mountPoint(h *host) string { return filepath.Join(h.dir, "mount") }

func (s rcloneHosts) start(ctx context.Context, hosts []*host) error {
	for _, h := range hosts {
		if err := os.MkdirAll(s.mountPoint(h), 0o700); err != nil {
			return err
		}
		err := h.startCache("rclone", s.program, "mount", ":s3:"+originBucket, s.mountPoint(h),
			"--s3-provider=Other", "--s3-endpoint="+s.endpoint, "--s3-no-check-bucket", "--s3-no-head",
			"--vfs-cache-mode=full", "--cache-dir="+filepath.Join(h.dir, "cache"), "--vfs-write-back=0",
			"--use-server-modtime", "--dir-cache-time=1h", "--attr-timeout=1h",
			"--ignore-checksum") // the bucket's ETags are not MD5 sums
		if err != nil {
			return err
		}
	}
	for _, h := range hosts {
		dir := s.mountPoint(h)
		list := func() error {
			if err := checkMounted(dir); err != nil {
				return err
			}
			return filepath.WalkDir(dir, func(_ string, _ fs.DirEntry, err error) error { return err })
		}
		if err := waitReady(ctx, "rclone", []*process{h.cache}, func(context.Context) error {
			return h.Do(list)
		}); err != nil {
			return err
		}
	}
	return nil
}

func (s rcloneHosts) readers(h *host) readerConfig {
	return readerConfig{Source: "concurrent files", Addresses: []string{s.mountPoint(h)}}
}

// kvdHosts runs a node on each host, with one cache namespace for the bucket.
type kvdHosts struct {
	flags    *nodeFlags
	shards   int
	store    string
	writable bool

	hosts     []*host
	endpoints []string // of the hosts that founded the cluster
	admin     *admin.Client
	sdk       *client.Client
}

func (s *kvdHosts) start(ctx context.Context, hosts []*host) error {
	if s.hosts == nil {
		return s.found(ctx, hosts)
	}
	return s.addNodes(ctx, hosts)
}

func (s *kvdHosts) found(ctx context.Context, hosts []*host) (err error) {
	for _, h := range hosts {
		s.endpoints = append(s.endpoints, nodeAddress(h))
	}
	// This process is outside the network, so it connects from the first host.
	cfg := client.Config{Endpoints: s.endpoints, Transport: client.TransportGRPC, Dialer: hosts[0].Dial}
	if s.admin, err = admin.Dial(cfg); err != nil {
		return err
	}
	if err := s.addNodes(
		ctx, hosts, fmt.Sprint("--bootstrap-expect=", len(hosts)), fmt.Sprint("--shards=", s.shards),
		"--bootstrap-delay=1ms", // the network is new, so it has no earlier cluster
	); err != nil {
		return err
	}
	spec := admin.NamespaceSpec{Name: epochNamespace, Origin: "s3://" + originBucket, Writable: s.writable}
	if _, err := s.admin.CreateNamespace(ctx, spec); err != nil {
		return err
	}
	cfg.Namespace = spec.Name
	if s.sdk, err = client.Dial(ctx, cfg); err != nil {
		return err
	}
	_, err = s.sdk.Refresh(ctx, nil, client.RefreshOptions{})
	return err
}

// addNodes starts nodes and waits until the cluster is balanced.
func (s *kvdHosts) addNodes(ctx context.Context, hosts []*host, extra ...string) error {
	var started []*process
	for _, h := range hosts {
		args := []string{
			"start", "--data-dir", filepath.Join(h.dir, "data"), "--listen", nodeAddress(h), "--shm-dir", h.temp,
			"--join", strings.Join(s.endpoints, ","), "--store", s.store,
			"--memory=1GiB", "--log-level", s.flags.logLevel,
			"--insecure", // the hosts and the bucket are on a simulated network
		}
		if err := h.startCache("kvd", s.flags.binary, slices.Concat(args, extra, s.flags.args)...); err != nil {
			return err
		}
		s.hosts = append(s.hosts, h)
		started = append(started, h.cache)
	}
	// Connecting only then spares the admin client its delay after a refused connection.
	for _, h := range hosts {
		ready := func(ctx context.Context) error { return checkServing(ctx, h) }
		if err := waitReady(ctx, "the node of "+h.name, started, ready); err != nil {
			return err
		}
	}
	return waitReady(ctx, "the cluster", started, s.checkBalanced)
}

func nodeAddress(h *host) string { return h.Addr + ":7400" }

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
	if live < len(s.hosts) || leaders < s.shards {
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

func (s *kvdHosts) readers(*host) readerConfig {
	return readerConfig{Source: "auto", Method: "listed", Addresses: s.endpoints, Namespace: epochNamespace}
}

func (s *kvdHosts) warm(ctx context.Context) error {
	_, err := s.sdk.Warm(ctx, nil, client.WarmOptions{})
	return err
}

func (s *kvdHosts) replicates() bool { return true }

func (s *kvdHosts) flush(ctx context.Context) error { return s.sdk.Flush(ctx, nil, nil) }

func (s *kvdHosts) terms(ctx context.Context) (map[uint32]uint64, error) {
	terms := map[uint32]uint64{}
	for _, h := range s.hosts {
		if h.cache == nil {
			continue
		}
		replicas, err := listReplicas(ctx, h)
		if err != nil {
			return nil, fmt.Errorf("list the replicas of %s: %w", h.name, err)
		}
		for _, r := range replicas {
			terms[r.GetShard()] = max(terms[r.GetShard()], r.GetTerm())
		}
	}
	return terms, nil
}

// listReplicas asks one node. The admin client would ask all, and wait for dead ones.
func listReplicas(ctx context.Context, h *host) ([]*kvdv1.ShardReplica, error) {
	conn, err := dialNode(h)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	resp, err := kvdv1.NewOperatorClient(conn).Shards(ctx, &kvdv1.ShardsRequest{})
	return resp.GetReplicas(), err
}

func (s *kvdHosts) close() {
	if s.sdk != nil {
		_ = s.sdk.Close()
	}
	if s.admin != nil {
		_ = s.admin.Close()
	}
}
