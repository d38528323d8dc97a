package jobsim

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/faultfs"
)

// Sizes are small, to make seeds cheap. Most timeouts have their defaults.
const (
	inlineBytes = 4 << 10
	stateName   = "s3://" + storeName + "/" + stateDir
)

// A fleet is the hosts, and the automation that keeps a node running on each.
type fleet struct {
	*timeline
	t         *testing.T
	bucket    *bucket
	ledger    *ledger
	names     []string // of all hosts
	servers   []string
	endpoints []string
	hosts     map[string]*host
	clients   traffic
	// replacing admits one call of replaceDisks at a time. Waiting for a mutex would stop the
	// clock.
	replacing chan struct{}
	// monitor is the client of the latest health check, unless that is in use or has failed. New
	// connections for each check would be much of the cost of a seed.
	monitor atomic.Pointer[admin.Client]

	mu sync.Mutex // guards the hosts' fields
}

// A host keeps its name and address when it is replaced.
type host struct {
	hostSpec
	cfg     server.Config
	drive   *faultfs.FS                     // of the pieces
	skew    *atomic.Int64                   // of its clock
	traffic traffic                         // of its nodes
	node    atomic.Pointer[servertest.Node] // the latest that has started

	fault   faultfs.Fault
	stopped int       // the number of events that keep the node from starting
	process *process  // the latest one to use the disk, or nil
	blankAt time.Time // when a server lost its disk, unless the cluster has been healthy since
}

// A process is "kvd start" under a supervisor that restarts it if it fails.
type process struct {
	sigterm, sigkill context.CancelFunc
	exited           chan struct{}
	err              error // nil for exit status 0; set once exited is closed
}

var errKilled = errors.New("killed")

// newFleet returns a fleet whose nodes are kept stopped.
func newFleet(t *testing.T, sc scenario, b *bucket, l *ledger, tl *timeline) *fleet {
	f := &fleet{timeline: tl, t: t, bucket: b, ledger: l, hosts: map[string]*host{}, replacing: make(chan struct{}, 1)}
	f.names = sc.hostsWhere(isAnyHost)
	f.servers = sc.hostsWhere(isServer)
	for _, spec := range sc.hostSpecs {
		h := &host{hostSpec: spec, stopped: 1}
		h.cfg, h.skew = hostConfig(t, spec.isServer)
		h.drive = faultfs.New(h.cfg.FS, "/pieces")
		if spec.isServer {
			f.endpoints = append(f.endpoints, h.cfg.ListenAddr)
		}
		f.hosts[spec.name] = h
	}
	for _, h := range f.hosts {
		cfg := &h.cfg
		cfg.Join, cfg.BootstrapExpect = f.endpoints, len(f.endpoints)
		cfg.BootstrapTimeout, cfg.BootstrapDelay = 0, 4*time.Second
		cfg.TickInterval, cfg.ElectionTicks = 350*time.Millisecond, 3 // the usual timeout, with fewer heartbeats
		cfg.Zone, cfg.Host, cfg.HostID = h.zone, h.name, h.name
		cfg.MaxInlineBytes, cfg.PieceChunks = inlineBytes, sc.pieceChunks
		cfg.State = stateName
		cfg.EagerPruning = sc.eagerPruning
		cfg.OriginRequestLifetime = 10 * time.Second // No request to this bucket takes longer.
		cfg.FS = h.drive
		cfg.Logger = cfg.Logger.With("host", h.name)
	}
	return f
}

func (f *fleet) close() {
	f.keepStopped(f.names)
	f.kill(f.names)
	f.setMonitor(nil)
}

// each calls do for the named hosts, and may read and change their fields.
func (f *fleet) each(names []string, do func(*host)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, name := range names {
		do(f.hosts[name])
	}
}

// bytesSent returns how much all processes have sent.
func (f *fleet) bytesSent() int64 {
	sent := f.clients.sent.Load()
	f.each(f.names, func(h *host) { sent += h.traffic.sent.Load() })
	return sent
}

// keepStopped keeps nodes that stop from starting again, until allowStart.
func (f *fleet) keepStopped(names []string) { f.each(names, func(h *host) { h.stopped++ }) }

func (f *fleet) allowStart(names []string) {
	f.each(names, func(h *host) {
		h.stopped--
		if h.stopped == 0 {
			h.drive.Set(h.fault)
			h.process = f.spawn(h)
		}
	})
}

func (f *fleet) spawn(h *host) *process {
	name, cfg := h.name, h.cfg
	alive, sigkill := context.WithCancel(context.Background())
	running, sigterm := context.WithCancel(alive)
	p := &process{sigterm: sigterm, sigkill: sigkill, exited: make(chan struct{})}
	cfg.Stores = append(cfg.Stores, f.bucket.Store(storeName, f.bucket.routeFor(alive)))
	link := link{alive: alive, traffic: &h.traffic}
	cfg.Dial, cfg.Listen = link.dial, link.wrapListen(cfg.Listen)
	go func() {
		defer close(p.exited)
		defer sigkill()
		for {
			p.err = h.serve(alive, running, cfg)
			switch {
			case alive.Err() != nil:
				p.err = errKilled
				return
			case p.err == nil:
				f.logf("%s exits with status 0", name)
			default:
				f.logf("%s exits: %v", name, p.err)
			}
			if running.Err() != nil || !syncutil.Sleep(running, 2*time.Second) {
				return
			}
		}
	}()
	return p
}

// serve does what cmd/kvd does. running ends with either signal, and alive with SIGKILL.
func (h *host) serve(alive, running context.Context, cfg server.Config) error {
	notDisposable := server.CheckDisposable(cfg)
	node, err := servertest.StartNode(running, cfg)
	if err != nil {
		if running.Err() != nil {
			return notDisposable
		}
		return err
	}
	h.node.Store(node)
	select {
	case err = <-node.Fatal():
		return errors.Join(err, node.Stop(alive))
	case <-running.Done():
	}
	if alive.Err() != nil {
		return node.Kill()
	}
	return node.Shutdown(alive)
}

// signal calls send for the hosts' processes, and waits until they have exited or ctx is done.
func (f *fleet) signal(ctx context.Context, names []string, send func(*host)) {
	var processes []*process
	f.each(names, func(h *host) {
		if h.process != nil {
			send(h)
			processes = append(processes, h.process)
		}
	})
	for _, p := range processes {
		select {
		case <-p.exited:
		case <-ctx.Done():
		}
	}
}

func (f *fleet) terminate(ctx context.Context, names []string) {
	f.signal(ctx, names, func(h *host) { h.process.sigterm() })
}

func (f *fleet) kill(names []string) {
	f.signal(context.Background(), names, func(h *host) {
		h.process.sigkill()
		h.drive.Set(faultfs.None) // A goroutine, unlike a process, cannot end while it hangs.
	})
}

// replaceDisks kills the nodes, which must be kept stopped, and gives their hosts empty disks. It
// returns the old data directories. assurance is why the disks should be dispensable, apart from
// exit statuses.
//
// If most servers are left without their data, it replaces the others too, as an operator would.
func (f *fleet) replaceDisks(names []string, a assurance) (dirs []string) {
	f.replacing <- struct{}{}
	defer func() { <-f.replacing }()
	blank := 0
	var otherServers []string
	f.each(f.servers, func(h *host) {
		named := slices.Contains(names, h.name)
		if named || !h.blankAt.IsZero() {
			blank++
		}
		if !named {
			otherServers = append(otherServers, h.name)
		}
	})
	endsCluster := blank > len(f.servers)/2
	replaced := names
	if endsCluster {
		replaced = slices.Concat(names, otherServers)
		f.keepStopped(otherServers)
		defer f.allowStart(otherServers)
	}
	f.kill(replaced)

	var disks []disk
	f.each(f.names, func(h *host) {
		d := disk{hostSpec: h.hostSpec, tags: readTags(h.cfg.DataDir), vanishes: slices.Contains(replaced, h.name)}
		if d.vanishes {
			if slices.Contains(names, h.name) {
				d.assurance = a
			}
			if h.process == nil || h.process.err == nil {
				d.assurance = exitedCleanly
			}
			dirs = append(dirs, h.cfg.DataDir)
			h.cfg.DataDir, h.cfg.State = f.t.TempDir(), stateName
			h.process, h.blankAt = nil, time.Now()
		}
		if endsCluster {
			h.blankAt = time.Time{}
		}
		disks = append(disks, d)
	})
	f.logf("the disks of %v vanish", replaced)
	f.ledger.disksVanished(disks, endsCluster)
	return dirs
}

// readTags returns the tags in all files in which a node stores large values.
func readTags(dataDir string) map[tag]bool {
	tags := map[tag]bool{}
	_ = filepath.WalkDir(filepath.Join(dataDir, "pieces"), func(path string, _ fs.DirEntry, _ error) error {
		data, _ := os.ReadFile(path) // It may be a directory, or the node may have deleted it.
		for part := range bytes.SplitSeq(data, []byte("<")) {
			if len(part) == tagBytes-1 {
				tags["<"+tag(part)] = true
			}
		}
		return nil
	})
	return tags
}

func (f *fleet) clientConfig(alive context.Context, host, namespace string) core.Config {
	return core.Config{Config: kvd.Config{
		Endpoints: f.endpoints,
		Namespace: namespace,
		HostID:    host,
		Transport: kvd.TransportGRPC,
		Dialer:    link{alive: alive, traffic: &f.clients}.dial,
	}}
}

// administer calls do with a new connection, as each run of kvctl has.
func (f *fleet) administer(do func(context.Context, *admin.Client) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	a, err := admin.Dial(f.clientConfig(ctx, "operator", "").Config)
	if err != nil {
		return err
	}
	return errors.Join(do(ctx, a), a.Close())
}

// health is "kvctl cluster health".
func (f *fleet) health() health.Report {
	asked := time.Now()
	report := f.checkHealth()
	f.each(f.servers, func(h *host) {
		if report.Verdict == health.Healthy && h.process != nil && h.blankAt.Before(asked) {
			h.blankAt = time.Time{}
		}
	})
	return report
}

func (f *fleet) checkHealth() health.Report {
	report := health.Report{Verdict: health.Unavailable}
	a := f.monitor.Swap(nil)
	if a == nil {
		var err error
		if a, err = admin.Dial(f.clientConfig(context.Background(), "operator", "").Config); err != nil {
			return report
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if cluster, err := a.Report(ctx); err == nil {
		report = health.Check(cluster, health.Limits{})
	}
	f.setMonitor(a)
	if report.Reachable < len(f.names) {
		f.setMonitor(nil) // It would keep redialing, or stay bound to a cluster that is gone.
	}
	return report
}

func (f *fleet) setMonitor(a *admin.Client) {
	if old := f.monitor.Swap(a); old != nil {
		_ = old.Close() // It has only read.
	}
}

// awaitHealth reports whether health comes to meet a condition within a minute.
func (f *fleet) awaitHealth(want func(health.Report) bool) bool {
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); {
		time.Sleep(time.Second)
		if want(f.health()) {
			return true
		}
	}
	return false
}

func (f *fleet) awaitHealthy() bool {
	return f.awaitHealth(func(r health.Report) bool { return r.Verdict == health.Healthy && r.Reachable >= len(f.names) })
}

func describeHealth(r health.Report) string {
	texts := []string{string(r.Verdict)}
	for _, reason := range r.Reasons {
		if reason.Level != health.Info {
			texts = append(texts, string(reason.Code)+": "+reason.Text)
		}
	}
	return strings.Join(texts, "; ")
}

// hostConfig returns the configuration of a node, and the offset of its clock in nanoseconds.
func hostConfig(t *testing.T, isServer bool) (cfg server.Config, skew *atomic.Int64) {
	wrong := &servertest.SkewedClock{Clock: clock.System}
	cfg = servertest.NodeConfig(t, 0, 2)
	cfg.Clock, cfg.Logger = wrong, servertest.Logger(t)
	if !isServer {
		cfg.Role = kvdv1.Role_ROLE_CACHE
	}
	return cfg, &wrong.Offset
}
