package main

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

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/internal/test/netns"
	"github.com/kvd-io/kvd/internal/test/s3test"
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
	name  string
	dir   string   // its disk
	temp  string   // the same path on all hosts, but private to each
	cache *process // nil if the system has no server, or while the host is down
	ranks workers  // empty while the host is down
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
	h.cache, err = startProcessWith(h.start, h.dir, name, path, args...)
	return err
}

func (h *host) stop() {
	if h.cache != nil {
		h.cache.stop() // first, because a rank can be waiting for its mount
		h.cache = nil
	}
	h.ranks.stop()
}

// cacheCPU returns the CPU time of the host's server. It fails if that has exited.
func (h *host) cacheCPU() (time.Duration, error) {
	if h.cache == nil {
		return 0, nil
	}
	cpu, ok := cpuTime([]int{h.cache.pid()})
	if !ok {
		<-h.cache.done
		return 0, fmt.Errorf("%s: %w", h.name, h.cache.exitError())
	}
	return cpu, nil
}

// A trial is one run of a scenario with one system, on hosts of its own.
type trial struct {
	bench     *hostsBench
	rates     linkRates
	unlimited bool // the links never get limits
	rng       *rand.Rand
	data      *dataset

	hosts      []*host
	bucketHost *netns.Host
	contents   s3test.Bucket
	bucket     *s3test.Server
	system     hostsSystem
	plan       [][]int // the samples of each rank, from planLocalEpoch
	lastWindow []client.Range
	saves      int // the checkpoints so far
}

// runTrial returns the usage of each phase of a scenario.
func runTrial(ctx context.Context, o *hostsBench, s hostsScenario, key trialKey, dir string) (_ []usage, err error) {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	t := &trial{bench: o, rates: o.rates(s, key.bucket), rng: rand.New(rand.NewPCG(o.seed, 0))}
	t.data = o.datasetOf(s)
	t.unlimited = s.unlimited
	if t.contents, err = s.bucket(o); err != nil {
		return nil, err
	}
	network, err := netns.New()
	if err != nil {
		return nil, err
	}
	defer network.Close()
	if err := t.addHosts(network, dir); err != nil {
		return nil, err
	}
	if err := t.serveBucket(network); err != nil {
		return nil, err
	}
	defer t.bucket.Close()
	_, writable := t.contents.(*s3test.Memory)
	t.system = o.newSystem(key.system, s, t.bucket, writable)
	defer func() {
		t.system.close()
		for _, h := range t.hosts {
			h.stop()
		}
	}()
	return t.runPhases(ctx, s.phasesOf(key.system))
}

func (t *trial) addHosts(network *netns.Network, dir string) (err error) {
	// The path is short because it holds Unix sockets.
	temp := filepath.Join(t.bench.benchRun.dir, "tmp")
	if err := os.MkdirAll(temp, 0o700); err != nil {
		return err
	}
	for i := range t.bench.hosts {
		h := &host{name: hostName(i), dir: filepath.Join(dir, hostName(i)), temp: temp}
		if h.Host, err = network.Add(fmt.Sprint("10.77.0.", i+1)); err != nil {
			return err
		}
		if err := h.Isolate(h.name, h.temp); err != nil {
			return err
		}
		t.hosts = append(t.hosts, h)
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
	t.bucket = s3test.Serve(l, map[string]s3test.Bucket{originBucket: t.contents})
	t.bucket.SetFaults(s3test.Faults{Latency: likeS3.Latency})
	return nil
}

func (t *trial) runPhases(ctx context.Context, phases []hostsPhase) (usages []usage, err error) {
	var begin counters
	for _, p := range phases {
		if err := t.runSteps(ctx, p.prepare); err != nil {
			return nil, fmt.Errorf("prepare %s: %w", p.name, err)
		}
		floor, floorCPU, err := t.timeFloor(ctx, p)
		if err != nil {
			return nil, fmt.Errorf("measure the floor of %s: %w", p.name, err)
		}
		if !p.continues {
			if begin, err = t.begin(ctx); err != nil {
				return nil, err
			}
		}
		runs := 1
		if _, isKVD := t.system.(*kvdHosts); isKVD {
			runs = max(p.kvdRuns, 1)
		}
		runErr := t.runSteps(ctx, slices.Repeat(p.run, runs))
		end, err := t.readCounters(ctx)
		if err != nil {
			return nil, errors.Join(runErr, err)
		}
		u := end.since(begin)
		u.runs = runs
		u.floor = floor
		u.floorCPU = floorCPU
		if len(usages) > 0 {
			u.previous = usages[len(usages)-1].took
		}
		if runErr != nil {
			return nil, fmt.Errorf("%s, after %v: %w", p.name, u, runErr)
		}
		t.bench.logf("%s: %v", p.name, u)
		usages = append(usages, u)
	}
	return usages, nil
}

// timeFloor returns the duration and the CPU time of a phase's floor, or zeros if the trial needs none.
func (t *trial) timeFloor(ctx context.Context, p hostsPhase) (took, cpu time.Duration, err error) {
	if _, isKVD := t.system.(*kvdHosts); !isKVD || p.floor == nil {
		return 0, 0, nil
	}
	begin, err := t.begin(ctx)
	if err != nil {
		return 0, 0, err
	}
	self := []int{os.Getpid()}
	before, _ := cpuTime(self)
	err = p.floor(t, ctx)
	after, _ := cpuTime(self)
	return time.Since(begin.at), after - before, err
}

func (t *trial) runSteps(ctx context.Context, steps []step) error {
	for _, s := range steps {
		if err := s(t, ctx); err != nil {
			return err
		}
	}
	return nil
}

// begin waits until the preparations have died down, limits the links and starts a measurement.
func (t *trial) begin(ctx context.Context) (counters, error) {
	t.settle(ctx)
	if err := t.limit(t.rates.bucket, t.rates.host); err != nil {
		return counters{}, err
	}
	c, err := t.readCounters(ctx)
	c.at = time.Now() // excludes the time to read them
	return c, err
}

// limit sets the rates of the links, in Mbit/s.
func (t *trial) limit(bucketRate, hostRate int) error {
	if t.unlimited {
		return nil
	}
	var g errgroup.Group
	g.Go(func() error { return t.bucketHost.Limit(bucketRate) })
	for _, h := range t.hosts {
		g.Go(func() error { return h.Limit(hostRate) })
	}
	return g.Wait()
}

// liftLimits speeds up the preparations for the next measurement.
func (t *trial) liftLimits(context.Context) error {
	const factor = 10
	return t.limit(factor*t.rates.bucket, factor*t.rates.host)
}

// settle waits until the servers use little more CPU than idle nodes do, or gives up. New nodes are busy
// until they have prefaulted their memory.
func (t *trial) settle(ctx context.Context) {
	const interval, attempts, idleShare = 250 * time.Millisecond, 120, 16
	var pids []int
	for _, h := range t.hosts {
		if h.cache != nil {
			pids = append(pids, h.cache.pid())
		}
	}
	for range attempts {
		before, _ := cpuTime(pids)
		syncutil.Sleep(ctx, interval)
		if after, _ := cpuTime(pids); after-before <= time.Duration(len(pids))*interval/idleShare {
			return
		}
	}
}

// ranks returns the ranks of all hosts that are up, host by host.
func (t *trial) ranks() (all workers) {
	for _, h := range t.hosts {
		all = slices.Concat(all, h.ranks)
	}
	return all
}

func (t *trial) startAll(ctx context.Context) error { return t.start(ctx, t.hosts) }

func (t *trial) startAllButLast(ctx context.Context) error {
	return t.start(ctx, t.hosts[:len(t.hosts)-1])
}

func (t *trial) joinLast(ctx context.Context) error { return t.start(ctx, t.hosts[len(t.hosts)-1:]) }

func (t *trial) start(ctx context.Context, hosts []*host) error {
	if err := t.system.start(ctx, hosts); err != nil {
		return err
	}
	return t.startRanks(ctx, hosts)
}

// startRanks replaces the ranks of some hosts, and waits until the new ones are connected.
func (t *trial) startRanks(ctx context.Context, hosts []*host) error {
	var g errgroup.Group
	for _, h := range hosts {
		cfg := t.system.readers(h)
		cfg.Data = t.data
		cfg.Batch = t.bench.batchSize()
		g.Go(func() error {
			h.ranks.stop()
			if err := h.ranks.spawn(ctx, t.bench.ranks, h.startRank); err != nil {
				return err
			}
			return h.ranks.doAll(cfg)
		})
	}
	return g.Wait()
}

func (t *trial) restartRanks(ctx context.Context) error { return t.startRanks(ctx, t.hosts) }

// killLast cuts the link first, so that the other hosts hear nothing, not even a reset.
func (t *trial) killLast(context.Context) error {
	h := t.hosts[len(t.hosts)-1]
	if err := h.SetLink(false); err != nil {
		return err
	}
	h.stop()
	return nil
}

// counters is a snapshot of everything that a trial counts.
type counters struct {
	at       time.Time
	machine  machineTicks
	bucket   netns.Traffic
	requests int64
	hosts    []hostCounters
	terms    map[uint32]uint64 // by shard
}

type hostCounters struct {
	link               netns.Traffic
	cacheCPU, ranksCPU time.Duration // zero while the host is down
}

func (t *trial) readCounters(ctx context.Context) (c counters, err error) {
	c.at = time.Now()
	c.requests = t.bucket.Counts().Requests()
	if c.machine, err = readMachineTicks(); err != nil {
		return c, err
	}
	if c.bucket, err = t.bucketHost.Traffic(); err != nil {
		return c, err
	}
	c.hosts = make([]hostCounters, len(t.hosts))
	for i, h := range t.hosts {
		if c.hosts[i].link, err = h.Traffic(); err != nil {
			return c, err
		}
		if c.hosts[i].cacheCPU, err = h.cacheCPU(); err != nil {
			return c, err
		}
		c.hosts[i].ranksCPU, _ = cpuTime(h.ranks.pids())
	}
	c.terms, err = t.system.terms(ctx)
	return c, err
}

// usage is what one phase took.
type usage struct {
	runs               int // of the phase's work; the other fields cover all of them
	took               time.Duration
	allowed            time.Duration // by the links, for the phase's minimum
	previous           time.Duration // what the phase before took
	floor, floorCPU    time.Duration
	bucket             netns.Traffic
	hosts              []netns.Traffic
	requests           int64 // to the bucket
	elections          int   // including transfers of leadership
	cacheCPU, ranksCPU time.Duration
	idlePercent        float64 // of the whole machine
}

func (c counters) since(begin counters) usage {
	u := usage{
		took:        c.at.Sub(begin.at),
		bucket:      c.bucket.Sub(begin.bucket),
		requests:    c.requests - begin.requests,
		idlePercent: 100 * float64(c.machine.idle-begin.machine.idle) / float64(c.machine.total-begin.machine.total),
	}
	for i, h := range c.hosts {
		u.hosts = append(u.hosts, h.link.Sub(begin.hosts[i].link))
		u.cacheCPU += max(h.cacheCPU-begin.hosts[i].cacheCPU, 0)
		u.ranksCPU += max(h.ranksCPU-begin.hosts[i].ranksCPU, 0)
	}
	for shard, term := range begin.terms {
		u.elections += int(max(c.terms[shard], term) - term)
	}
	return u
}

func (u usage) secondsPerRun() float64 { return u.took.Seconds() / float64(u.runs) }

func (u usage) String() string {
	return fmt.Sprintf("%.2f s, %d MiB between hosts, %d requests to the bucket, %d elections",
		u.took.Seconds(), u.betweenHosts()/mib, u.requests, u.elections)
}

func (u usage) allHosts() (total netns.Traffic) {
	for _, h := range u.hosts {
		total.Sent += h.Sent
		total.Received += h.Received
	}
	return total
}

// betweenHosts returns the bytes that hosts have sent to each other. What the bridge drops or still queues
// cannot be told apart by destination. It counts, unless the bucket is mostly receiving: the bucket's link is
// then the one that overflows.
func (u usage) betweenHosts() int64 {
	hosts := u.allHosts()
	if u.bucket.Received > u.bucket.Sent {
		return max(hosts.Received-u.bucket.Sent, 0)
	}
	return max(hosts.Sent-u.bucket.Received, 0)
}

// dropped returns the bytes that did not fit into the bridge's queues.
func (u usage) dropped() int64 {
	hosts := u.allHosts()
	return max(hosts.Sent+u.bucket.Sent-hosts.Received-u.bucket.Received, 0)
}
