package nemesis

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// Runner injects the faults of a plan.
type Runner struct {
	Env *env.Env
	Ctl Control
	// Record is called after each fault ends.
	Record func(history.Fault)
	Logf   func(format string, args ...any)
	Shards int
	// InlineLimit, if set, caps the size of the values that faults write to fill a shard. Larger
	// values would be split into chunks that land on other shards.
	InlineLimit int
	// Gets, if set, returns the number of completed gets by transport.
	Gets func() map[string]uint64
	// Origins holds the S3 server of each node, by ID. Only origin and upload faults need it.
	Origins map[uint64]*s3test.Server
	// KillWriter starts a client process, lets it write for some time and kills it. It returns the number
	// of writes that were in flight.
	KillWriter func(ctx context.Context, seed uint64, after time.Duration) (interrupted int, err error)
	// Succeeded reports whether an operation of a kind that began after the given time has succeeded, and
	// Reconnect turns Ctl to the cluster that now runs. Only the faults of the group "loss" need them.
	Succeeded func(kind history.Kind, after int64) bool
	Reconnect func() error

	fills uint64 // makes filler keys unique; only process faults use it, one at a time
	// quiet, while set, keeps new process and network faults from starting. See await.
	quiet atomic.Bool
	// exclusive is read-locked by process and network faults. Runner.damage write-locks it to
	// suspend them.
	exclusive sync.RWMutex
	damaged   atomic.Pointer[env.Node] // the node awaiting a rebuild, if any
	net       network                  // overrides Env's network in tests
	// timeout, if nonzero, overrides effectTimeout and noQuorum in tests.
	timeout time.Duration
}

// Control queries and administers the cluster from a host that is never partitioned.
type Control interface {
	Status() (*worker.Status, error)
	Transfer(worker.Transfer) error
	Fill(worker.Fill) (int, error)
	Members() ([]worker.Member, error)
	Drain(worker.Drain) error
	Moving() (int, error)
	Health() ([]health.Reason, error)
	Read(shards []uint32) (map[string]uint64, error)
}

// network is the part of env.Env that network faults use.
type network interface {
	Cut(cuts []env.Cut) error
	VerifyCuts() error
	Dropped() (uint64, error)
	Link(host string, up bool) error
	Reachable(from, to string) bool
}

func (r *Runner) network() network {
	if r.net != nil {
		return r.net
	}
	return r.Env
}

// snapshotInstallLog is the message that a node logs before it installs a snapshot.
const snapshotInstallLog = "installing snapshot"

// compactionLog is the message that a node logs before it relocates values.
const compactionLog = "compacting the value log"

// Run injects faults until the plan or ctx ends. Call Env.Heal afterward to undo interrupted
// faults.
func (r *Runner) Run(ctx context.Context, lanes Lanes) {
	began := time.Now()
	var wg sync.WaitGroup
	for _, lane := range lanes {
		wg.Go(func() {
			var held time.Duration
			for _, e := range lane {
				if !syncutil.Sleep(ctx, time.Until(began.Add(e.At+held))) || ctx.Err() != nil {
					return
				}
				if !NeedsSpare(e.Kind) {
					held += r.waitWhileQuiet(ctx)
				}
				f := r.injectWithRetry(ctx, e)
				r.Record(f)
				r.Logf("%5.1f s  %s", time.Since(began).Seconds(), describe(f))
			}
		})
	}
	wg.Wait()
}

// attempts is how many times a fault without an effect is tried. It is enough to try every node of
// a three-node cluster.
const attempts = 3

// injectWithRetry injects a fault, moving to another node if it has no effect. The first target may
// hold no replicas, be leaving the cluster, or be isolated by another fault.
func (r *Runner) injectWithRetry(ctx context.Context, e Event) history.Fault {
	before := ""
	for try := 1; ; try++ {
		f := history.Fault{Kind: e.Kind, Start: worker.Now()}
		err := r.inject(ctx, e, &f)
		f.End = worker.Now()
		if err != nil {
			f.Seen = false
			f.Detail += " failed: " + err.Error()
		}
		f.Interrupted = !f.Seen && ctx.Err() != nil
		f.Detail = before + f.Detail
		// Membership faults are not retried here, because they have their own retry loops.
		if f.Seen || f.Interrupted || f.WrongHealth != "" || try == attempts || NeedsSpare(e.Kind) ||
			errors.Is(err, errNoQuorum) {
			return f
		}
		before = fmt.Sprintf("%s; nodes %v, had no observed effect and was retried: ", f.Detail, f.Nodes)
		e = e.nextTarget()
	}
}

// until polls the callback until it reports that the fault had an effect, the wait times out or ctx
// ends.
func (r *Runner) until(ctx context.Context, seen func() bool) {
	for began := time.Now(); !seen() && r.shouldContinue(began, 0, false) && syncutil.Sleep(ctx, pollInterval); {
	}
}

// shouldContinue reports whether a fault should go on. It lasts for its minimum duration and then
// until its effect is observed or the wait times out.
func (r *Runner) shouldContinue(began time.Time, least time.Duration, seen bool) bool {
	took := time.Since(began)
	return took < least || (!seen && took < least+cmp.Or(r.timeout, effectTimeout))
}

// waitWhileQuiet blocks while r.quiet is set and returns the time it waited.
func (r *Runner) waitWhileQuiet(ctx context.Context) time.Duration {
	began := time.Now()
	for r.quiet.Load() && syncutil.Sleep(ctx, pollInterval) {
	}
	return time.Since(began)
}

func describe(f history.Fault) string {
	seen := "seen"
	if !f.Seen {
		seen = "NOT SEEN"
	}
	if f.Interrupted {
		seen = "interrupted by the end of the run"
	}
	return fmt.Sprintf("%-14s nodes %v, %.1f s, %s: %s", f.Kind, f.Nodes, float64(f.End-f.Start)/1e9, seen, f.Detail)
}

func (r *Runner) inject(ctx context.Context, e Event, f *history.Fault) error {
	if Damages(e.Kind) {
		return r.damage(ctx, e, f)
	}
	if !NeedsSpare(e.Kind) {
		r.exclusive.RLock()
		defer r.exclusive.RUnlock()
		f.Start = worker.Now() // exclude the time spent waiting for r.exclusive
	}
	if IsLoss(e.Kind) {
		return r.lose(ctx, e, f)
	}
	id := e.Node
	if !r.Env.Node(id).InUse() { // the spare node has not joined the cluster yet
		id = e.Order[1]
	}
	if e.Leader || e.Kind == IsolateLeader || e.Kind == ClientLeader ||
		(e.Kind == Stop && len(r.shardsLedBy(r.Env.Node(id).Member())) == 0) {
		switch leader, err := r.awaitLeader(ctx); {
		case err == nil:
			id = leader
			f.Detail = "leader; "
		case e.Kind == IsolateLeader || e.Kind == ClientLeader:
			return err
		}
	}
	f.Nodes = []uint64{id}
	n := r.Env.Node(id)
	if slices.Contains(laneKinds[0], e.Kind) && e.Kind != KillAll && e.Kind != RollingRestart && e.Kind != Upgrade {
		defer n.Claim()()
	}
	if NeedsCache(e.Kind) && (r.damaged.Load() == n || n.Member() == 0 || n.Leaving()) {
		f.Detail += "the node is changing its ID, so health cannot be checked"
		return nil
	}
	switch e.Kind {
	case Kill:
		return r.kill(ctx, e, n, f)
	case KillAll:
		return r.killAll(ctx, e, f)
	case Stop:
		return r.stop(ctx, e, n, f)
	case Transfer:
		return r.transfer(ctx, e, f)
	case Snapshot:
		return r.snapshot(ctx, e, n, f)
	case Compaction:
		return r.compaction(ctx, e, n, f)
	case Tiny:
		return r.tiny(ctx, e, n, f)
	case OOM:
		return r.oom(ctx, e, n, f)
	case Grow:
		return r.grow(ctx, e, f)
	case SlowDisk:
		return r.slowDisk(ctx, e, n, f)
	case StallSync:
		return r.stallSync(ctx, e, n, f)
	case FailSync:
		return r.failSync(ctx, e, n, f)
	case DiskFull:
		return r.diskFull(ctx, e, n, f)
	case DriveHang, DriveSlow, DriveFull, DriveFail, DriveWrong:
		return checkHealth(ctx, n, f, func() error { return r.drive(ctx, e, n, f) })
	case OriginHang, OriginReset, OriginDeny, OriginGarble, OriginOutage:
		return checkHealth(ctx, n, f, func() error { return r.origin(ctx, e, n, f) })
	case UploadFail, UploadRefuse, UploadLost, UploadLate:
		return r.upload(ctx, e, f)
	case KillWriter:
		return r.killWriter(ctx, e, f)
	case ClockJump:
		return r.clockJump(ctx, e, n, f)
	case Halves:
		f.Nodes = e.Order[:len(e.Order)/2]
		return r.cut(ctx, e, f, halves(e.Order))
	case Bridge:
		f.Nodes = e.Order[len(e.Order)-1:]
		return r.cut(ctx, e, f, bridge(e.Order))
	case Ring:
		f.Nodes = e.Order
		return r.cut(ctx, e, f, ring(e.Order))
	case OneWay:
		f.Detail += map[bool]string{true: "incoming; ", false: "outgoing; "}[e.Mode == 1]
		return r.cut(ctx, e, f, oneWay(id, e.Order, e.Mode))
	case IsolateLeader:
		return r.cut(ctx, e, f, partition([]uint64{id}, others(id, e.Order)))
	case ClientLeader:
		f.Detail += [3]string{"both ways; ", "requests only; ", "responses only; "}[e.Mode]
		return r.cut(ctx, e, f, fromClients(id, r.Env.ClientHosts(), e.Mode, e.Seed))
	case Flap:
		return r.flap(ctx, e, id, f)
	case RollingRestart:
		return r.rollingRestart(ctx, e, f)
	case Upgrade:
		return r.upgrade(ctx, e, f)
	case Drain:
		return r.rollingDrain(ctx, e, f)
	case Replace:
		return r.replaceDead(ctx, e, f)
	case Churn:
		return r.churn(ctx, e, f)
	case Moves:
		return r.moves(ctx, e, f)
	}
	return fmt.Errorf("nemesis: unknown fault %q", e.Kind)
}

// effectTimeout limits the wait for a fault's effect, which concurrent faults can delay.
const effectTimeout = 15 * time.Second

// leaderTimeout limits the wait for an election after the previous fault.
const leaderTimeout = 5 * time.Second

func (r *Runner) awaitLeader(ctx context.Context) (uint64, error) {
	for end := time.Now().Add(leaderTimeout); ; {
		id, err := r.leader()
		if err == nil || time.Now().After(end) || !syncutil.Sleep(ctx, 50*time.Millisecond) {
			return id, err
		}
	}
}

// leaders returns each shard's leader. A deposed leader may still claim to lead, so the replica
// that serves the highest term wins.
func leaders(st *worker.Status) map[uint32]worker.Replica {
	lead := map[uint32]worker.Replica{}
	for _, rep := range st.Replicas {
		if rep.Shard != 0 && rep.ServedTerm > lead[rep.Shard].ServedTerm {
			lead[rep.Shard] = rep
		}
	}
	return lead
}

// leader returns the node that leads the most shards.
func (r *Runner) leader() (uint64, error) {
	st, err := r.Ctl.Status()
	if err != nil {
		return 0, err
	}
	count := map[uint64]int{}
	var best uint64
	for _, rep := range leaders(st) {
		n := r.Env.ByMember(rep.Node)
		if n == nil {
			continue // the node has just joined, and the harness does not know its ID yet
		}
		count[n.ID]++
		if best == 0 || count[n.ID] > count[best] || (count[n.ID] == count[best] && n.ID < best) {
			best = n.ID
		}
	}
	if best == 0 {
		return 0, errors.New("nemesis: no shard has a leader now")
	}
	return best, nil
}

func (r *Runner) kill(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	ran, err := n.Kill()
	f.Seen = ran
	syncutil.Sleep(ctx, e.For)
	return errors.Join(err, n.Start())
}

func (r *Runner) killAll(ctx context.Context, e Event, f *history.Fault) error {
	f.Nodes = nil
	var dying []<-chan struct{}
	var all []*env.Node
	for _, n := range r.Env.Nodes {
		defer n.Claim()()
		if n.InUse() {
			all = append(all, n)
		}
	}
	for _, n := range all {
		if done := n.ExpectExit(); done != nil {
			dying = append(dying, done)
			f.Nodes = append(f.Nodes, n.ID)
		}
	}
	var errs []error
	for _, n := range all {
		errs = append(errs, n.Signal(syscall.SIGKILL))
	}
	for _, done := range dying {
		<-done
	}
	f.Seen = len(dying) == len(all)
	f.Detail = fmt.Sprintf("%d of %d target nodes were running before the kill", len(dying), len(all))
	syncutil.Sleep(ctx, e.For)
	return errors.Join(errors.Join(errs...), startEach(all))
}

// uncontested is the time after pausing a leader during which no new leader can have been elected.
// It is below the minimum election timeout of ten ticks.
const uncontested = 350 * time.Millisecond

// stop suspends a node and reads from the shards it leads. If the node supports one-sided reads,
// the fault counts as effective only if a client reads a value from the suspended node's memory.
func (r *Runner) stop(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	led, readable := r.ledBy(ctx, n.Member())
	if err := n.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	// On a busy host the signal can take a while to stop every thread.
	stopped := false
	for end := time.Now().Add(effectTimeout); !stopped && n.PID() != 0 && time.Now().Before(end) &&
		syncutil.Sleep(ctx, 2*time.Millisecond); {
		stopped = n.Stopped()
	}
	if stopped {
		before := r.gets()
		began, calls := time.Now(), 0
		f.Gets = map[string]uint64{}
		for len(led) > 0 {
			calls += len(led)
			got, err := r.Ctl.Read(led)
			if err == nil && time.Since(began) < uncontested { // later reads may be served by a new leader
				for via, count := range got {
					f.Gets[via] += count
				}
			}
			if !syncutil.Sleep(ctx, 10*time.Millisecond) || time.Since(began) > min(e.For, uncontested) {
				break
			}
		}
		syncutil.Sleep(ctx, e.For-time.Since(began))
		clients := map[string]uint64{}
		for via, count := range r.gets() {
			clients[via] = increase(before[via], count)
		}
		f.Seen = calls > 0 && (!readable || oneSided(f.Gets) > 0)
		f.Detail += fmt.Sprintf("the node led %d shards and its memory served %d gets; client gets during the stop: %v",
			len(led), oneSided(f.Gets), clients)
	}
	return n.Signal(syscall.SIGCONT)
}

// shardsLedBy returns the shards that the given member leads, in order, or none if that is unknown.
func (r *Runner) shardsLedBy(member uint64) (led []uint32) {
	st, err := r.Ctl.Status()
	if err != nil {
		return nil
	}
	for shard, rep := range leaders(st) {
		if rep.Node == member {
			led = append(led, shard)
		}
	}
	slices.Sort(led)
	return led
}

// ledBy returns the shards that the given member leads and whether it serves one-sided reads. It
// also makes the administrative client cache its routes to those shards.
func (r *Runner) ledBy(ctx context.Context, member uint64) (led []uint32, readable bool) {
	led = r.shardsLedBy(member)
	end := time.Now().Add(time.Second)
	for len(led) > 0 && time.Now().Before(end) && syncutil.Sleep(ctx, 10*time.Millisecond) {
		got, err := r.Ctl.Read(led)
		readable = oneSided(got) > 0
		if readable || (err == nil && got["tcp"] > 0) {
			break
		}
	}
	return led, readable
}

// oneSided returns the number of gets that read server memory directly, over shared memory or RDMA.
func oneSided(gets map[string]uint64) uint64 { return gets["shm"] + gets["verbs"] }

func (r *Runner) gets() map[string]uint64 {
	if r.Gets == nil {
		return nil
	}
	return r.Gets()
}

// concurrentTransfers is the number of leadership transfers requested at once, so that the others
// proceed if a partition blocks one.
const concurrentTransfers = 3

func (r *Runner) transfer(ctx context.Context, e Event, f *history.Fault) error {
	rng := rand.New(rand.NewPCG(e.Seed, 0))
	f.Nodes = nil
	done, calls := 0, 0
	agreed := map[uint32]uint64{} // by shard, the target node of an accepted transfer that is still pending
	counted := func() map[uint32]worker.Replica {
		st, err := r.Ctl.Status()
		if err != nil {
			return nil
		}
		lead := leaders(st)
		for shard, to := range agreed {
			if lead[shard].Node == to {
				done++
				delete(agreed, shard)
			}
		}
		return lead
	}
	for began := time.Now(); r.shouldContinue(began, e.For, done > 0) && ctx.Err() == nil; {
		lead := counted()
		var requests []worker.Transfer
		for _, i := range rng.Perm(r.Shards)[:min(r.Shards, concurrentTransfers)] {
			shard := uint32(1 + i)
			// Skip the current leader, for which a transfer is a no-op.
			if to := others(lead[shard].Node, lead[shard].Voters); len(to) > 0 {
				requests = append(requests, worker.Transfer{Shard: shard, To: to[rng.IntN(len(to))]})
			}
		}
		errs := make([]error, len(requests))
		var wg sync.WaitGroup
		for i, t := range requests {
			wg.Go(func() { errs[i] = r.Ctl.Transfer(t) })
		}
		wg.Wait()
		for i, t := range requests {
			if errs[i] == nil {
				agreed[t.Shard] = t.To
			}
		}
		calls += len(requests)
		syncutil.Sleep(ctx, time.Duration(rng.IntN(60*concurrentTransfers))*time.Millisecond)
	}
	counted()
	f.Seen = done > 0
	f.Detail = fmt.Sprintf("%d leaders changed, %d transfers requested", done, calls)
	return nil
}

// bulk writes filler data to a shard and returns the bytes acknowledged. It gives up after
// quorumTimeout without progress.
func (r *Runner) bulk(shard uint32, bytes int64, size int) (int64, error) {
	size = min(size, cmp.Or(r.InlineLimit, size))
	r.fills++
	n, err := r.Ctl.Fill(worker.Fill{
		Shard:       shard,
		Bytes:       bytes,
		Size:        size,
		Prefix:      fmt.Sprintf("bulk/%d/", r.fills),
		IdleTimeout: r.quorumTimeout(),
	})
	return int64(n) * int64(size), err
}

// noQuorum is how long a shard may acknowledge no writes before a fault gives up. It exceeds the
// longest planned partition plus an election.
const noQuorum = 10 * time.Second

func (r *Runner) quorumTimeout() time.Duration { return cmp.Or(r.timeout, noQuorum) }

// errNoQuorum aborts a fault when a shard appears to have no quorum without the stopped node. The
// fault is not retried, since that would stop another replica of the same shard.
var errNoQuorum = errors.New("nemesis: no quorum")

// snapshot makes a node fall far enough behind to need a snapshot, then kills it during the
// installation.
func (r *Runner) snapshot(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	rng := rand.New(rand.NewPCG(e.Seed, 0))
	shard := uint32(1 + rng.IntN(r.Shards))
	st, err := r.awaitStatus(ctx)
	if err != nil {
		return err
	}
	held := map[uint32]uint64{} // applied index by shard
	for _, rep := range st.Replicas {
		if rep.Node == n.Member() && rep.Shard != 0 {
			held[rep.Shard] = rep.Applied
		}
	}
	for range r.Shards { // find a shard with a replica on this node
		if _, has := held[shard]; has {
			break
		}
		shard = shard%uint32(r.Shards) + 1
	}
	had := held[shard]
	if _, err := n.Kill(); err != nil {
		return err
	}
	wrote, err := r.writeUntilTruncated(ctx, shard, had, n.Member())
	f.Detail += fmt.Sprintf("shard %d, %d MiB written, ", shard, wrote>>20)
	from := n.LogSize()
	if err = errors.Join(err, n.Start()); err != nil {
		return err
	}
	for end := time.Now().Add(20 * time.Second); !n.Logged(snapshotInstallLog, from); {
		if time.Now().After(end) || !syncutil.Sleep(ctx, 2*time.Millisecond) {
			f.Detail += "no snapshot was received"
			return nil
		}
	}
	delay := time.Duration(rng.IntN(30)) * time.Millisecond
	syncutil.Sleep(ctx, delay)
	ran, err := n.Kill()
	f.Seen = ran
	f.Detail += fmt.Sprintf("killed %v into the installation", delay)
	return errors.Join(err, n.Start())
}

const (
	bulkBatch = 8 << 20
	// maxBulkBytes exceeds the amount of large values after which a node flushes its state. It
	// cannot truncate its log before that.
	maxBulkBytes = 400 << 20

	// truncateTimeout limits how long a node is kept down while waiting for log truncation.
	truncateTimeout = time.Minute
)

// awaitStatus returns the cluster status. It retries because concurrent faults can make the request
// fail.
func (r *Runner) awaitStatus(ctx context.Context) (*worker.Status, error) {
	for end := time.Now().Add(effectTimeout); ; {
		st, err := r.Ctl.Status()
		if err == nil || time.Now().After(end) || !syncutil.Sleep(ctx, 50*time.Millisecond) {
			return st, err
		}
	}
}

// writeUntilTruncated writes until every live replica has truncated the log entry that follows the
// given index. It returns errNoQuorum if writes stop succeeding, since the shard may now depend on
// the node that is down.
func (r *Runner) writeUntilTruncated(ctx context.Context, shard uint32, index, away uint64) (wrote int64, err error) {
	began := time.Now()
	last := began
	for wrote < maxBulkBytes && time.Since(began) < truncateTimeout && ctx.Err() == nil {
		n, err := r.bulk(shard, bulkBatch, 256<<10)
		wrote += n
		if n > 0 {
			last = time.Now()
		}
		if err != nil {
			if idle := time.Since(last); idle > r.quorumTimeout() {
				return wrote, fmt.Errorf("%w: shard %d acknowledged no write for %.0f s with node ID %d down (limit %v); "+
					"restarting the node: %w", errNoQuorum, shard, idle.Seconds(), away, r.quorumTimeout(), err)
			}
			syncutil.Sleep(ctx, pollInterval)
			continue // retry, because a temporary partition may have failed the write
		}
		st, err := r.awaitStatus(ctx)
		if err != nil {
			return wrote, err
		}
		left := false
		for _, rep := range st.Replicas {
			left = left || (rep.Shard == shard && rep.Node != away && rep.First <= index+1)
		}
		if !left {
			return wrote, nil
		}
	}
	return wrote, nil
}

// compaction overwrites filler keys until n starts to compact its value log, and kills n while it
// is relocating the workload's live values.
func (r *Runner) compaction(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	from := n.LogSize()
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	wg.Go(func() {
		for i := 0; syncutil.Sleep(ctx, 50*time.Millisecond); i++ {
			// Overwrite the same keys to create garbage in the value log. Errors are ignored
			// because concurrent faults can cause them.
			_, _ = r.Ctl.Fill(worker.Fill{
				Shard:       uint32(1 + i%r.Shards),
				Bytes:       1 << 20,
				Size:        512 << 10,
				Concurrency: 1,
				Prefix:      "bulk/garbage/",
				IdleTimeout: r.quorumTimeout(),
			})
		}
	})
	for !n.Logged(compactionLog, from) {
		if !syncutil.Sleep(ctx, 2*time.Millisecond) {
			f.Detail += "no compaction started"
			return nil
		}
	}
	delay := time.Duration(e.Seed%15) * time.Millisecond
	syncutil.Sleep(ctx, delay)
	ran, err := n.Kill()
	f.Seen = ran
	f.Detail += fmt.Sprintf("killed %v into the compaction", delay)
	return errors.Join(err, n.Start())
}

// tinyArena holds the kvd flags that make the arena smaller than the workloads' working set.
var tinyArena = []string{"--arena-size", "4MiB", "--max-region-size", "2MiB"}

func (r *Runner) tiny(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	rng := rand.New(rand.NewPCG(e.Seed, 0))
	if _, err := n.Kill(); err != nil {
		return err
	}
	if err := n.Start(tinyArena...); err != nil {
		return err
	}
	var evicted uint64
	var last error
	for began := time.Now(); r.shouldContinue(began, e.For, evicted > 0) && ctx.Err() == nil; {
		// Write filler data to evict the workload's keys from the arena. The filler values are
		// small, so that followers keep them in memory too. The write may fail because of
		// concurrent faults.
		_, last = r.bulk(uint32(1+rng.IntN(r.Shards)), 1<<20, 7<<10)
		if st, err := r.Ctl.Status(); err == nil {
			evicted = max(evicted, st.Evictions[n.Member()])
		}
		syncutil.Sleep(ctx, 100*time.Millisecond)
	}
	f.Seen = evicted > 0
	f.Detail += fmt.Sprintf("%d evictions", evicted)
	if last != nil && !f.Seen {
		f.Detail += fmt.Sprintf(" (%v)", last)
	}
	if _, err := n.Kill(); err != nil {
		return err
	}
	return n.Start()
}

func (r *Runner) oom(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	kills, err := r.Env.OOM(ctx, n)
	f.Seen = kills > 0
	f.Detail += fmt.Sprintf("%d OOM kills", kills)
	syncutil.Sleep(ctx, e.For)
	if n.PID() == 0 {
		err = errors.Join(err, n.Start())
	}
	return err
}

func (r *Runner) cut(ctx context.Context, e Event, f *history.Fault, cuts []env.Cut) error {
	if err := r.network().Cut(cuts); err != nil {
		return err
	}
	verr := r.network().VerifyCuts()
	before, err := r.network().Dropped() // baseline, so that the probes sent by VerifyCuts are not counted
	if err != nil {
		return errors.Join(err, r.network().Cut(nil)) // remove the partition before returning
	}
	after, derr := before, error(nil)
	syncutil.Sleep(ctx, e.For)
	r.until(ctx, func() bool {
		after, derr = r.network().Dropped()
		return verr != nil || derr != nil || after > before
	})
	f.Seen = verr == nil && derr == nil && after > before
	f.Detail += fmt.Sprintf("%d one-way links blocked and verified; %d packets dropped", len(cuts), after-before)
	return errors.Join(verr, derr, r.network().Cut(nil), r.network().VerifyCuts())
}

func (r *Runner) flap(ctx context.Context, e Event, id uint64, f *history.Fault) error {
	rng := rand.New(rand.NewPCG(e.Seed, 0))
	host := hostOf(id)
	downs, seen := 0, 0
	for began := time.Now(); r.shouldContinue(began, e.For, seen > 0) && ctx.Err() == nil; downs++ {
		if err := r.network().Link(host, false); err != nil {
			return err
		}
		if !r.network().Reachable(env.Control, host) {
			seen++
		}
		syncutil.Sleep(ctx, time.Duration(50+rng.IntN(450))*time.Millisecond)
		if err := r.network().Link(host, true); err != nil {
			return err
		}
		syncutil.Sleep(ctx, time.Duration(100+rng.IntN(500))*time.Millisecond)
	}
	f.Seen = seen > 0
	f.Detail += fmt.Sprintf("link set down %d times, confirmed %d times", downs, seen)
	return r.network().VerifyCuts()
}
