package hosts

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/daemon"
	"github.com/kvd-io/kvd/test/framework/netns"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const (
	bucketAddr = "10.77.0.250"
	// trialTimeout only serves to end a trial that hangs.
	trialTimeout = 15 * time.Minute
)

func hostName(i int) string { return fmt.Sprint("host", i+1) }

// A host runs ranks and the server of the system under test.
type host struct {
	*netns.Host
	peerLink *netns.Link // to the other hosts; with one network, it is also the link to the bucket

	name  string
	dir   string          // its disk
	temp  string          // the same path on all hosts, but private to each
	cache *daemon.Process // nil if the system has no server, or while the host is down
	ranks harness.Workers // empty while the host is down
}

// start starts a process on the host, without the settings and proxies of this one's environment.
func (h *host) start(cmd *exec.Cmd) error {
	cmd.Env = append(cmd.Env, "PATH="+os.Getenv("PATH"), "HOME="+h.dir, "TMPDIR="+h.temp)
	return h.Start(cmd)
}

// startRank gives a rank one thread for Go code. Dozens of ranks share a few cores here, and waking a
// second thread for each response would use much of them.
func (h *host) startRank(cmd *exec.Cmd) error {
	cmd.Env = append(cmd.Env, "GOMAXPROCS=1")
	return h.start(cmd)
}

func (h *host) startCache(name, path string, args ...string) (err error) {
	h.cache, err = daemon.Start(h.start, h.dir, name, path, args...)
	return err
}

func (h *host) stop() {
	if h.cache != nil {
		h.cache.Stop() // first, because a rank can be waiting for its mount
		h.cache = nil
	}
	h.ranks.Stop()
}

type trial struct {
	cfg      config
	run      *harness.Run
	topology topology
	rates    rates
	rng      *rand.Rand

	hosts      []*host
	bucketHost *netns.Host
	contents   s3test.Bucket
	bucket     *s3test.Server
	system     system

	plans      []plan         // of the next epochs
	saves      int            // the checkpoints so far
	checkpoint []dataset.File // each rank's file of the latest one
	began      counters       // at the start of the current measurement
}

// startTrial starts the bucket, the system and the ranks, which last until r ends. The links have no limits yet.
func startTrial(
	ctx context.Context, r *harness.Run, cfg config, s scenario, topology topology, system string,
) (*trial, error) {
	t := &trial{
		cfg:      cfg,
		run:      r,
		topology: topology,
		rates:    topology.rates(cfg, s),
		rng:      rand.New(rand.NewPCG(harness.Seed, 0)),
		contents: new(s3test.Memory),
	}
	if s.fill != nil {
		dir := filepath.Join(r.Dir, "bucket")
		if err := os.Mkdir(dir, 0o700); err != nil {
			return nil, err
		}
		if err := s.fill(cfg, dir); err != nil {
			return nil, err
		}
		t.contents = s3test.Dir(dir)
	}
	network, err := netns.New()
	if err != nil {
		return nil, err
	}
	r.Cleanup(network.Close)
	if err := t.serveBucket(network); err != nil {
		return nil, err
	}
	if err := t.addHosts(network); err != nil {
		return nil, err
	}
	if topology.twoNetworks {
		if err := t.addSecondNetwork(); err != nil {
			return nil, err
		}
	}
	switch system {
	case systemKVD:
		t.system = &kvdHosts{bucket: t.bucket, shards: cfg.shards, writable: s.fill == nil}
	case systemRclone:
		t.system = rcloneHosts{bucket: t.bucket, streams: topology.streams()}
	case systemS3:
		t.system = s3Hosts{bucket: t.bucket}
	}
	cacheHosts := t.hosts
	if s.clientHost {
		cacheHosts = t.hosts[:len(t.hosts)-1]
	}
	if err := t.system.start(ctx, r, cacheHosts); err != nil {
		return nil, err
	}
	return t, t.startRanks(ctx)
}

func (t *trial) addHosts(network *netns.Network) (err error) {
	// The path is short because it holds Unix sockets.
	temp := filepath.Join(t.run.Dir, "tmp")
	if err := os.MkdirAll(temp, 0o700); err != nil {
		return err
	}
	for i := range t.cfg.hosts {
		h := &host{name: hostName(i), dir: filepath.Join(t.run.Dir, hostName(i)), temp: temp}
		if h.Host, err = network.Add(fmt.Sprint("10.77.0.", i+1)); err != nil {
			return err
		}
		if err := h.Isolate(h.name, h.temp); err != nil {
			return err
		}
		h.peerLink = h.Link
		t.hosts = append(t.hosts, h)
		t.run.Cleanup(h.stop)
	}
	return nil
}

func (t *trial) addSecondNetwork() error {
	network, err := netns.New()
	if err != nil {
		return err
	}
	t.run.Cleanup(network.Close)
	for i, h := range t.hosts {
		if h.peerLink, err = network.Attach(h.Host, fmt.Sprint("10.78.0.", i+1)); err != nil {
			return err
		}
	}
	return nil
}

func (t *trial) serveBucket(network *netns.Network) (err error) {
	if t.bucketHost, err = network.Add(bucketAddr); err != nil {
		return err
	}
	l, err := t.bucketHost.Listen(bucketAddr + ":9000")
	if err != nil {
		return err
	}
	t.bucket = s3test.Serve(l, map[string]s3test.Bucket{harness.Bucket: t.contents})
	t.bucket.SetFaults(s3test.Faults{Latency: harness.LikeS3.Latency})
	t.run.Cleanup(t.bucket.Close)
	return nil
}

// ranks returns the ranks of all hosts that are up, host by host.
func (t *trial) ranks() (all harness.Workers) {
	for _, h := range t.hosts {
		all = slices.Concat(all, h.ranks)
	}
	return all
}

// startRanks replaces all ranks, and waits until the new ones are connected.
func (t *trial) startRanks(ctx context.Context) error {
	var g errgroup.Group
	for _, h := range t.hosts {
		connect := t.system.connect(h)
		connect.Batch = t.cfg.batchSize()
		g.Go(func() error {
			h.ranks.Stop()
			if err := h.ranks.Spawn(ctx, t.cfg.ranks, h.startRank); err != nil {
				return err
			}
			return h.ranks.DoAll(connect)
		})
	}
	return g.Wait()
}

func (t *trial) measure(ctx context.Context, p phase) (usage, error) {
	if err := t.runSteps(ctx, p.prepare); err != nil {
		return usage{}, err
	}
	if !p.continues {
		if err := t.begin(ctx); err != nil {
			return usage{}, err
		}
	}
	runs := 1
	if _, isKVD := t.system.(*kvdHosts); isKVD {
		runs = max(p.kvdRuns, 1)
	}
	runErr := t.runSteps(ctx, slices.Repeat(p.run, runs))
	end, err := t.readCounters()
	if err := errors.Join(runErr, err); err != nil {
		return usage{}, err
	}
	u := t.usageUntil(end, runs)
	if err := u.checkNetworks(); err != nil {
		return usage{}, err
	}
	return u, t.runSteps(ctx, p.verify)
}

func (t *trial) runSteps(ctx context.Context, steps []step) error {
	for _, s := range steps {
		if err := s(t, ctx); err != nil {
			return err
		}
	}
	return nil
}

// begin waits until the caches are idle, limits the links and starts a measurement.
func (t *trial) begin(ctx context.Context) (err error) {
	var pids []int
	for _, h := range t.hosts {
		if h.cache != nil {
			pids = append(pids, h.cache.PID())
		}
	}
	harness.Settle(ctx, pids)
	if err := t.limit(1); err != nil {
		return err
	}
	t.began, err = t.readCounters()
	t.began.at = time.Now() // excludes the time to read them
	return err
}

// limit sets each link and flow to a multiple of its rate.
func (t *trial) limit(factor int) error {
	var g errgroup.Group
	g.Go(func() error { return t.bucketHost.Limit(factor * t.rates.bucket) })
	for _, h := range t.hosts {
		g.Go(func() error { return h.Limit(factor * t.rates.first) })
		if t.rates.second > 0 {
			g.Go(func() error { return h.peerLink.Limit(factor * t.rates.second) })
		}
	}
	if flow := factor * t.rates.flowKbit; flow > 0 {
		g.Go(func() error { return t.bucketHost.LimitFlows(flow) })
		for _, h := range t.hosts {
			g.Go(func() error { return h.LimitFlows(flow) })
		}
	}
	return g.Wait()
}

// raiseLimits speeds up the steps before the next measurement.
func (t *trial) raiseLimits(context.Context) error { return t.limit(10) }
