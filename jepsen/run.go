package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/nemesis"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/jepsen/workload"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// largeInlineLimit is the size in bytes above which values are split into chunks in the workloads
// that test chunks.
const largeInlineLimit = 16 << 10

func (f *flags) testsChunks() bool {
	return f.workload == "large" || f.workload == "compose" || f.workload == "evict" || f.pieces
}

const (
	startTimeout = 90 * time.Second
	healTimeout  = 90 * time.Second
	// transferTimeout is short, so that a partitioned node does not delay other leadership transfers.
	transferTimeout = 500 * time.Millisecond

	verbsConnectTimeout = 20 * time.Second
	verbsHedgeMin       = 200 * time.Millisecond
)

func newLogger(w io.Writer) *slog.Logger { return slog.New(slog.NewTextHandler(w, nil)) }

// run holds the state of one test run.
type run struct {
	f     *flags
	logf  func(format string, args ...any)
	dir   string // directory for the run's artifacts
	data  string
	kinds []string // enabled fault kinds; unsupported ones are moved to the skipped field
	lanes nemesis.Lanes

	skipped []string

	load *workload.Workload

	env      *env.Env
	origins  map[uint64]*s3test.Server // by node; empty unless the origin is an S3 server
	workers  []*worker.Worker          // one per client host
	ctl      *worker.Worker
	clients  []clientRef
	rec      *history.Recorder
	ids      atomic.Uint64
	deleting atomic.Bool // the history no longer has all changes; see countLeaks

	succeeded successes
}

// clientRef identifies an SDK client within a worker.
type clientRef struct {
	w               *worker.Worker
	index           int
	name, transport string
}

func (f *flags) newRun(logf func(string, ...any)) (*run, error) {
	r := &run{f: f, logf: logf}
	var err error
	if r.kinds, err = nemesis.ParseKinds(f.nemesis); err != nil {
		return nil, err
	}
	settings := f.settings()
	settings.SharedMount = r.sharesMount()
	if r.load, err = workload.New(f.workload, settings); err != nil {
		return nil, err
	}
	return r, nil
}

// run executes the test, cleans up and returns the history.
func (r *run) run(ctx context.Context) (*history.History, error) {
	if err := r.prepare(ctx); err != nil {
		return nil, errors.Join(err, r.close())
	}
	end := r.execute(ctx)
	// Collect crashes and cleanup errors before closing the history. They invalidate the run, but
	// the operations can still be checked.
	for _, n := range r.env.Nodes {
		end.Crashes = append(end.Crashes, n.Crashes()...)
	}
	if err := r.close(); err != nil {
		end.Crashes = append(end.Crashes, "cleaning up: "+err.Error())
	}
	return r.rec.Close(end)
}

// prepare creates the directories and the environment, and starts the cluster and clients.
func (r *run) prepare(ctx context.Context) error {
	f := r.f
	if err := r.makeDirs(); err != nil {
		return err
	}
	namespaces := f.network == "namespaces"
	if len(f.addresses) > 0 {
		r.logf("using local addresses %v; network faults are disabled", f.addresses)
	} else if f.network == "loopback" {
		r.logf("using loopback; network faults are disabled")
	} else if cannot := env.CheckNamespaces(); cannot != nil {
		if namespaces {
			return fmt.Errorf("--net namespaces: %w", cannot)
		}
		r.logf("network namespaces are unavailable (%v); using loopback without network faults", cannot)
	} else {
		namespaces = true
	}
	if err := f.checkUpgradeFrom(ctx, *f.programs); err != nil {
		return err
	}
	r.skipByFlags()
	cfg := env.Config{
		Spare:      slices.ContainsFunc(r.kinds, nemesis.NeedsSpare),
		OldBinary:  f.upgradeFrom,
		Binary:     f.programs.kvd,
		Self:       f.programs.worker,
		Chaos:      f.programs.chaos,
		Broken:     f.broken,
		DataDir:    r.data,
		LogDir:     r.dir,
		Nodes:      f.nodes,
		Shards:     f.shards,
		Namespaces: namespaces,
		Addrs:      f.addresses,
		Clients:    []string{"local", "remote"},
		NodeArgs:   map[uint64][]string{},
		Args: []string{
			"--tick", "50ms", "--arena-size", f.arena, "--max-region-size", "2MiB", "--block-cache-size", "16MiB",
			"--min-free-disk", nemesis.MinFreeDisk,
			"--replication", strconv.Itoa(f.replicas()),
		},
	}
	if f.transport == verbs {
		cfg.Args = append(cfg.Args, "--transports", "verbs,tcp", "--require-rdma")
	}
	if f.testsChunks() {
		// A short grace period makes the nodes garbage collect chunks while faults are still
		// active.
		cfg.Args = append(cfg.Args, "--max-inline-size", strconv.Itoa(largeInlineLimit), "--chunk-grace", "500ms")
	}
	if f.pieces {
		cfg.Args = append(cfg.Args, "--piece-chunks", strconv.Itoa(pieceChunks))
	}
	if f.workload == "coordinate" {
		cfg.Args = append(cfg.Args, "--lock-ttl", workload.LockTTL.String())
	}
	cfg.Args = append(cfg.Args, f.nodeFlags...)
	if f.transport == "mixed" && f.nodes > 1 {
		// Restrict the last node to TCP, so that some gets read the object over one transport and
		// confirm the leader over another.
		cfg.NodeArgs[uint64(f.nodes)] = []string{"--transports", "tcp"}
	}
	if err := r.prepareForLoss(&cfg); err != nil {
		return err
	}
	var err error
	if r.env, err = env.New(cfg); err != nil {
		return err
	}
	if err := r.mountOrigin(); err != nil {
		return err
	}
	if err := r.planFaults(); err != nil {
		return err
	}
	if r.rec, err = history.Create(filepath.Join(r.dir, "history.jsonl"), r.header(namespaces)); err != nil {
		return err
	}
	if err := r.serveBucket(); err != nil {
		return err
	}
	return r.startCluster(ctx)
}

// makeDirs creates the artifact and data directories. The data path must be short enough for Unix
// sockets.
func (r *run) makeDirs() error {
	if err := os.MkdirAll(r.f.artifacts, 0o755); err != nil {
		return err
	}
	stamp := time.Now().Format("0102-150405")
	var err error
	r.dir, err = newDir(filepath.Join(r.f.artifacts,
		fmt.Sprintf("%s-%s-%d-%s", r.f.workload, r.f.transport, r.f.seed, stamp)))
	if err != nil {
		return err
	}
	parent := cmp.Or(r.f.dataDir, os.TempDir())
	env.RemoveLeftovers(parent)
	r.data, err = os.MkdirTemp(parent, fmt.Sprintf("kvdj%d-", os.Getpid()))
	return err
}

// newDir creates a directory, adding a numeric suffix if a concurrent run has taken the name.
func newDir(name string) (string, error) {
	dir := name
	for n := 2; ; n++ {
		err := os.Mkdir(dir, 0o755)
		if !errors.Is(err, fs.ErrExist) {
			return dir, err
		}
		dir = fmt.Sprintf("%s-%d", name, n)
	}
}

// skip disables the matching fault kinds and records them so that the history header and the
// verdict list them as skipped.
func (r *run) skip(which func(kind string) bool) {
	r.kinds = slices.DeleteFunc(r.kinds, func(k string) bool {
		if which(k) {
			r.skipped = append(r.skipped, k)
			return true
		}
		return false
	})
}

// skipByFlags disables the faults that the flags rule out in any environment.
func (r *run) skipByFlags() {
	r.skip(func(k string) bool {
		why := r.f.skipReason(k)
		if why != "" {
			r.logf("skipping fault %s: %s", k, why)
		}
		return why != ""
	})
	if r.losesNodes() {
		r.skip(func(k string) bool { return !nemesis.AllowsLoss(k) })
	}
}

// skipReason returns why the flags rule out a fault kind, or "" if they allow it.
func (f *flags) skipReason(kind string) string {
	switch {
	case nemesis.NeedsNetwork(kind) && (f.network == "loopback" || len(f.addresses) > 0):
		return "requires network namespaces"
	case nemesis.NeedsPeers(kind) && f.nodes == 1:
		return "requires more than one node"
	case nemesis.NeedsReplicas(kind) && f.replicas() == 1:
		return "requires more than one replica"
	case nemesis.NeedsSpare(kind) && len(f.addresses) > 0:
		return "--addresses has no address for a spare node"
	case nemesis.IsLoss(kind) && len(f.addresses) > 0:
		return "--addresses has no addresses for cache nodes"
	case (nemesis.NeedsCache(kind) || nemesis.IsLoss(kind)) && f.workload != "cache":
		return "requires the cache workload"
	case nemesis.NeedsWriteBack(kind) && !f.writesBack():
		return "requires the checkpoint workload or --pieces"
	case kind == nemesis.Upgrade && f.upgradeFrom == "":
		return "requires --upgrade-from"
	}
	return ""
}

// planFaults builds the schedule and then removes the faults that the environment does not support,
// so that a seed yields the same remaining faults everywhere. It fails if faults were requested and
// none remain.
func (r *run) planFaults() error {
	requested := slices.Clone(r.kinds)
	r.skip(func(k string) bool {
		switch {
		case nemesis.NeedsNetwork(k) && !r.env.CanCut():
			r.logf("skipping fault %s: requires network namespaces", k)
		case nemesis.NeedsChaos(k) && !r.f.programs.chaos:
			r.logf("skipping fault %s: kvd was built without the chaos tag", k)
		case k == nemesis.OOM && r.env.NoCgroups != nil:
			r.logf("skipping fault %s: %v", k, r.env.NoCgroups)
		default:
			return false
		}
		return true
	})
	if err := r.checkFaultsRemain(); err != nil {
		return err
	}
	var err error
	if r.lanes, err = r.f.planned(requested); err != nil {
		return err
	}
	left := 0
	for i, lane := range r.lanes {
		r.lanes[i] = slices.DeleteFunc(lane, func(e nemesis.Event) bool { return !slices.Contains(r.kinds, e.Kind) })
		left += len(r.lanes[i])
	}
	if len(r.kinds) > 0 && left == 0 {
		return fmt.Errorf("--seed %d, --time %v: this environment supports none of the scheduled faults (see --plan); "+
			"increase --time or change --seed or --nemesis", r.f.seed, r.f.length)
	}
	return nil
}

// checkFaultsRemain returns an error if every requested fault kind was skipped.
func (r *run) checkFaultsRemain() error {
	if len(r.kinds) == 0 && len(r.skipped) > 0 {
		return fmt.Errorf("--nemesis %s: this environment supports none of these faults; choose others or use --nemesis none",
			r.f.nemesis)
	}
	return nil
}

// longest returns the maximum duration of the workload phase.
func (f *flags) longest() time.Duration { return max(f.length, f.untilSeen) }

// planned returns the fault schedule, or an error if the run is too short for any fault.
func (f *flags) planned(kinds []string) (nemesis.Lanes, error) {
	lanes := nemesis.Plan(f.seed, kinds, f.longest(), f.nodes, f.tempo)
	if len(kinds) > 0 && len(slices.Concat(lanes[:]...)) == 0 {
		return lanes, fmt.Errorf("--time %v: too short for any fault of --nemesis %s: want at least %v, or --nemesis none",
			f.length, f.nemesis, nemesis.MinDuration(f.tempo))
	}
	return lanes, nil
}

func (r *run) header(namespaces bool) history.Header {
	f := r.f
	h := history.Header{
		Workload: f.workload,
		Nemesis:  f.nemesis,
		Skipped:  r.skipped,
		Seed:     f.seed,
		Settings: map[string]string{
			"transport": f.transport, "time": f.length.String(), "until-seen": f.untilSeen.String(),
			"tempo": strconv.FormatFloat(f.tempo, 'g', -1, 64), "nodes": strconv.Itoa(f.nodes),
			"replication": strconv.Itoa(f.replicas()), "shards": strconv.Itoa(f.shards),
			"concurrency": strconv.Itoa(f.concurrency), "rate": strconv.FormatFloat(f.rate, 'g', -1, 64),
			"keys":     strconv.Itoa(f.keys),
			"min-size": strconv.Itoa(f.minSize), "max-size": strconv.Itoa(f.maxSize),
			"op-timeout": f.opTimeout.String(), "arena-size": f.arena,
			"namespaces": strconv.FormatBool(namespaces), "addresses": strings.Join(f.addresses, ","),
			"node-flags": strings.Join(f.nodeFlags, ","),
		},
	}
	if f.pieces {
		h.Settings["pieces"] = "true"
	}
	if f.broken != "" {
		h.Settings["broken"] = f.broken
	}
	for _, lane := range r.lanes {
		for _, e := range lane {
			b, err := json.Marshal(e)
			if err != nil {
				panic("jepsen: failed to marshal a fault event") // bug: events are plain data
			}
			h.Schedule = append(h.Schedule, b)
		}
	}
	return h
}

// readers returns the client transports by host. Only the local host uses shared memory.
func (r *run) readers() map[string][]string {
	switch r.f.transport {
	case "shm":
		return map[string][]string{"local": {"shm"}}
	case "tcp":
		return map[string][]string{"local": {"tcp"}, "remote": {"tcp"}}
	case verbs:
		return map[string][]string{"local": {"verbs", "tcp"}}
	}
	return map[string][]string{"local": {"shm", "auto"}, "remote": {"tcp", "grpc", "tcp"}}
}

// clientSpecs returns the configurations of a host's SDK clients. Logical processes share these
// clients.
func (r *run) clientSpecs(host string, transports []string, hosts int) []worker.ClientConfig {
	const perClient = 3
	processes := (r.f.concurrency + hosts - 1) / hosts
	n := max(len(transports), (processes+perClient-1)/perClient)
	var out []worker.ClientConfig
	for i := range n {
		transport := transports[i%len(transports)]
		out = append(out, worker.ClientConfig{Name: fmt.Sprintf("%s%d-%s", host, i+1, transport), Transport: transport})
	}
	return out
}

// startCluster starts the nodes and clients and waits until they make progress. It fails
// immediately if a node exits.
func (r *run) startCluster(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	ctx, ended := context.WithCancelCause(ctx)
	var watchers sync.WaitGroup
	defer watchers.Wait()
	defer ended(nil)
	for _, n := range r.env.InUse() {
		if err := n.Start(); err != nil {
			return err
		}
		watchers.Go(func() {
			select {
			case <-n.Exited():
				ended(errors.New(strings.Join(n.Crashes(), "; ")))
			case <-ctx.Done():
			}
		})
	}
	err := r.startClients(ctx)
	cause := context.Cause(ctx)
	if err != nil && cause != nil && !errors.Is(cause, context.DeadlineExceeded) && !errors.Is(cause, context.Canceled) {
		return fmt.Errorf("failed to start the cluster: %w", cause) // report why ctx was canceled; err is only a symptom
	}
	return err
}

func (r *run) startClients(ctx context.Context) error {
	transports := r.readers()
	var err error
	if r.ctl, err = r.startWorker(ctx, env.Control, []worker.ClientConfig{{Name: "ctl", Transport: "grpc"}}); err != nil {
		return err
	}
	for _, host := range r.env.ClientHosts() {
		if len(transports[host]) == 0 {
			continue
		}
		specs := r.clientSpecs(host, transports[host], len(transports))
		w, err := r.startWorker(ctx, host, specs)
		if err != nil {
			return err
		}
		r.workers = append(r.workers, w)
		for i, s := range specs {
			r.clients = append(r.clients, clientRef{w, i, s.Name, s.Transport})
		}
	}
	if err := r.awaitProgress(ctx); err != nil {
		return fmt.Errorf("failed to start the cluster: %w", err)
	}
	return r.env.VerifyCuts()
}

func (r *run) startWorker(ctx context.Context, host string, clients []worker.ClientConfig) (*worker.Worker, error) {
	logFile, err := os.OpenFile(filepath.Join(r.dir, "worker-"+host+".log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o666)
	if err != nil {
		return nil, err
	}
	defer func() { _ = logFile.Close() }() // the child has its own descriptor
	cmd := exec.Command(r.f.programs.worker, "worker")
	if r.f.broken != "" {
		cmd.Env = append(os.Environ(), "KVD_CHAOS_BREAK="+r.f.broken)
	}
	cmd.Stderr = logFile
	cfg := worker.Config{
		Name:            host,
		Endpoints:       r.env.Endpoints(),
		Clients:         clients,
		Origin:          r.origin(),
		OriginURL:       r.originURL(),
		WriteBack:       r.f.writesBack(),
		Pieces:          r.f.pieces,
		Evict:           r.f.workload == "evict",
		CallTimeout:     r.f.opTimeout,
		DialTimeout:     startTimeout,
		TransferTimeout: transferTimeout,
		CAFile:          r.env.Credentials.CAFile(),
		RootToken:       r.env.Credentials.RootToken,
	}
	if r.f.transport == verbs {
		// Software RDMA on an emulated CPU is slow to connect and to read, and so is an election.
		cfg.ConnectTimeout = verbsConnectTimeout
		cfg.HedgeMin = verbsHedgeMin
		cfg.TransferTimeout = r.f.opTimeout
	}
	return worker.Start(ctx, cfg, cmd, r.env.Starter(host))
}

// awaitProgress waits until every client has written and read a key in every shard.
func (r *run) awaitProgress(ctx context.Context) error {
	var wg sync.WaitGroup
	errs := make([]error, len(r.clients))
	for i, c := range r.clients {
		wg.Go(func() { errs[i] = r.clientProgress(ctx, c) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

// awaitNodes waits until every node is reachable and has caught up to the highest indexes applied
// at the time of the call.
func (r *run) awaitNodes(ctx context.Context) error {
	goal := map[uint32]uint64{}
	for first := true; ; first = false {
		st, err := r.ctl.Status()
		if err == nil && first {
			for _, rep := range st.Replicas {
				goal[rep.Shard] = max(goal[rep.Shard], rep.Applied)
			}
		}
		if err == nil {
			err = checkCaughtUp(st, goal, len(r.env.InUse()))
		}
		if err == nil || !syncutil.Sleep(ctx, 50*time.Millisecond) {
			return err
		}
	}
}

func checkCaughtUp(st *worker.Status, goal map[uint32]uint64, nodes int) error {
	if len(st.Reachable) < nodes {
		return fmt.Errorf("only nodes %v are reachable", st.Reachable)
	}
	for _, rep := range st.Replicas {
		if rep.Applied < goal[rep.Shard] {
			return fmt.Errorf("node %d has applied the log of shard %d up to index %d, want %d",
				rep.Node, rep.Shard, rep.Applied, goal[rep.Shard])
		}
	}
	return nil
}

func (r *run) clientProgress(ctx context.Context, c clientRef) error {
	done := map[uint32]bool{}
	var last string
	for n := uint64(0); len(done) < r.f.shards; n++ {
		key := fmt.Sprintf("%s%s/%d", worker.ProbePrefix, c.name, n%uint64(20*r.f.shards))
		put, err := c.w.Run(c.index, &history.Op{Kind: history.Put, Key: key, Value: n + 1, Size: worker.MinSize})
		if err != nil {
			return err
		}
		if put.Outcome == history.OK && !done[put.Shard] {
			get, err := c.w.Run(c.index, &history.Op{Kind: history.Get, Key: key})
			if err != nil {
				return err
			}
			if (get.Outcome == history.OK && get.Got == n+1) || r.f.broken != "" {
				done[put.Shard] = true
				continue
			}
			last = fmt.Sprintf("get of %s: %s %s", key, get.Outcome, get.Err)
		} else if put.Outcome != history.OK {
			last = fmt.Sprintf("put of %s: %s %s", key, put.Outcome, put.Err)
		}
		if ctx.Err() != nil {
			return fmt.Errorf("client %s made progress on only %d of %d shards (%s)", c.name, len(done), r.f.shards, last)
		}
	}
	return nil
}

// execute runs the workload and faults, heals the cluster, waits for progress and performs the
// final reads.
func (r *run) execute(ctx context.Context) *history.End {
	end := &history.End{Call: worker.Now(), Counts: map[string]uint64{}}
	load, stop := context.WithTimeout(ctx, r.f.longest())
	defer stop()
	goal := newGoal(r.kinds, stop)
	if r.f.untilSeen > r.f.length {
		least := time.AfterFunc(r.f.length, goal.longEnough)
		defer least.Stop()
	}
	record := func(f history.Fault) {
		r.rec.Fault(f)
		goal.record(f)
	}
	n := &nemesis.Runner{
		Env:        r.env,
		Ctl:        r.ctl,
		Record:     record,
		Logf:       r.logf,
		Shards:     r.f.shards,
		Gets:       r.gets,
		Origins:    r.origins,
		KillWriter: r.killWriter,
		Succeeded:  r.succeeded.after,
		Reconnect:  r.ctl.Reconnect,
	}
	if r.f.testsChunks() {
		n.InlineLimit = largeInlineLimit
	}
	before := r.gets() // exclude the gets that checked progress at startup
	var wg sync.WaitGroup
	wg.Go(func() { n.Run(load, r.lanes) })
	wg.Go(func() { r.blockUploads(load) })
	procs := r.processes()
	for _, p := range procs {
		wg.Go(func() { p.loop(load) })
	}
	wg.Wait()
	end.Gets = since(before, r.gets())
	began := time.Now()
	herr := r.env.Heal()
	if ctx.Err() != nil {
		end.Stopped = true
		return end
	}
	r.logf("removed all faults; waiting for clients and nodes to recover")
	limit := healTimeout
	if r.f.broken != "" {
		limit = controlHeal
	}
	heal, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	err := errors.Join(herr, r.env.VerifyCuts(), n.Settle(heal), r.reconnect(), r.awaitProgress(heal),
		r.awaitNodes(heal), r.flush(heal, procs[0]))
	if err != nil {
		end.Progress = err.Error()
	} else {
		took := time.Since(began)
		r.logf("all clients and nodes recovered %.1f s after the faults were removed", took.Seconds())
		end.Counts["milliseconds from healing to progress"] = uint64(took.Milliseconds())
		err := r.finalReads(procs)
		if err == nil && r.f.testsChunks() {
			end.Leaked, err = r.countLeaks(ctx)
		}
		if err != nil {
			end.Progress = err.Error()
		}
	}
	r.collectStats(end)
	return end
}

// gets returns the number of completed gets by transport.
func (r *run) gets() map[string]uint64 {
	sum := map[string]uint64{}
	for _, w := range r.workers {
		st, err := w.Stats()
		if err != nil {
			continue // collectStats reports the crashed worker
		}
		for transport, n := range st.Gets {
			sum[transport] += n
		}
	}
	return sum
}

// since returns the increase of each counter. It omits counters that went down because a worker
// crashed.
func since(before, now map[string]uint64) map[string]uint64 {
	out := map[string]uint64{}
	for transport, n := range now {
		if n > before[transport] {
			out[transport] = n - before[transport]
		}
	}
	return out
}

// collectStats sums the client counters and reports unresponsive workers as crashed. It leaves out
// gets, which are counted elsewhere so that the harness's own progress checks are excluded.
func (r *run) collectStats(end *history.End) {
	for _, w := range append([]*worker.Worker{r.ctl}, r.workers...) {
		st, serr := w.Stats()
		if serr != nil {
			end.Crashes = append(end.Crashes, serr.Error())
			continue
		}
		if w == r.ctl {
			continue
		}
		for what, k := range st.Counts {
			end.Counts[what] += k
		}
	}
}

// close stops the workers and nodes and removes their data.
func (r *run) close() error {
	var errs []error
	for _, w := range append(r.workers, r.ctl) {
		if w != nil {
			errs = append(errs, w.Close())
		}
	}
	if r.env != nil {
		errs = append(errs, r.env.Close())
	}
	for _, s := range r.origins {
		s.Close()
	}
	if r.data != "" {
		errs = append(errs, os.RemoveAll(r.data))
	}
	return errors.Join(errs...)
}
