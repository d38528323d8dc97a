package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/test/framework/faults"
)

// commandTimeout limits one attempt to send a fault command to a node.
const commandTimeout = 5 * time.Second

// sendCommand sends a fault command to a node. It retries while the process is running, because a
// node that has just restarted may not be listening yet.
func sendCommand(ctx context.Context, n *env.Node, o faults.Config) (faults.State, error) {
	// Faults must be cleared even after the run has ended.
	ctx = context.WithoutCancel(ctx)
	for end := time.Now().Add(effectTimeout); ; {
		once, cancel := context.WithTimeout(ctx, commandTimeout)
		st, err := faults.Send(once, n.Socket, o)
		cancel()
		if err == nil || n.PID() == 0 || time.Now().After(end) {
			return st, err
		}
		syncutil.Sleep(ctx, pollInterval)
	}
}

// withFault injects the fault o for the planned duration, or longer if it has had no effect yet.
// The callback returns the number of affected operations and a description of the effect.
func (r *Runner) withFault(
	ctx context.Context, e Event, n *env.Node, f *history.Fault, o faults.Config,
	met func(before, after faults.State) (uint64, string),
) error {
	before, err := sendCommand(ctx, n, o)
	if err != nil {
		_, rerr := clearFaults(ctx, n) // the node may have enabled the fault despite the error
		return errors.Join(err, rerr)
	}
	syncutil.Sleep(ctx, e.For)
	// Resending the fault command changes nothing and returns the node's current fault counters.
	r.until(ctx, func() bool {
		now, err := sendCommand(ctx, n, o)
		count, _ := met(before, now)
		return err != nil || count > 0
	})
	after, err := clearFaults(ctx, n)
	if err != nil {
		return err
	}
	count, what := met(before, after)
	f.Seen = count > 0
	f.Detail += fmt.Sprintf("%d %s", count, what)
	return nil
}

// clearFaults clears a node's injected faults. If the node does not respond, it is restarted, which
// has the same effect.
func clearFaults(ctx context.Context, n *env.Node) (faults.State, error) {
	st, err := sendCommand(ctx, n, faults.Config{})
	if err == nil || n.PID() == 0 {
		return st, err
	}
	_, kerr := n.Kill()
	return st, errors.Join(err, kerr, n.Start())
}

// abortFatalFault clears a fault that may already have made the node exit, and leaves the node
// running. The done argument is the channel returned by ExpectExit.
func abortFatalFault(ctx context.Context, n *env.Node, done <-chan struct{}) error {
	_, err := clearFaults(ctx, n)
	n.CancelExpectedExit()
	select {
	case <-done:
		if n.PID() == 0 {
			err = errors.Join(err, n.Start())
		}
	default:
	}
	return err
}

// increase returns the growth of a counter, or 0 if a restart made it smaller.
func increase(before, after uint64) uint64 { return after - min(after, before) }

func (r *Runner) slowDisk(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	slow := time.Duration(2+rand.New(rand.NewPCG(e.Seed, 0)).IntN(60)) * time.Millisecond
	f.Detail += fmt.Sprintf("%v each, ", slow)
	return r.withFault(ctx, e, n, f, faults.Config{Slow: slow}, func(before, after faults.State) (uint64, string) {
		return increase(before.Slowed, after.Slowed), "operations delayed"
	})
}

func (r *Runner) stallSync(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	return r.withFault(ctx, e, n, f, faults.Config{StallSync: true}, func(before, after faults.State) (uint64, string) {
		return increase(before.Stalled, after.Stalled), "syncs hung"
	})
}

// jumps are clock offsets chosen around kvd's time constants: the memory reuse delay (10 s) and the
// retention of write deduplication state (1 h).
var jumps = []time.Duration{
	-26 * time.Hour, -time.Hour, -15 * time.Second, -time.Second,
	time.Second, 15 * time.Second, time.Hour, 26 * time.Hour,
}

func (r *Runner) clockJump(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	jump := jumps[rand.New(rand.NewPCG(e.Seed, 0)).IntN(len(jumps))]
	f.Detail += fmt.Sprintf("by %v, ", jump)
	return r.withFault(ctx, e, n, f, faults.Config{Shift: jump}, func(before, after faults.State) (uint64, string) {
		return increase(before.Shifted, after.Shifted), "clock readings shifted"
	})
}

const syncFailed = "faults: sync: input/output error"

// failSync makes syncs fail and expects the node to exit.
func (r *Runner) failSync(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	done := n.ExpectExit()
	if done == nil {
		return fmt.Errorf("nemesis: node %d is not running", n.ID)
	}
	from := n.LogSize()
	if _, err := sendCommand(ctx, n, faults.Config{FailSync: true}); err != nil {
		return errors.Join(err, abortFatalFault(ctx, n, done))
	}
	var err error
	select {
	case <-done:
		f.Seen = n.Logged(syncFailed, from)
		f.Detail += "the node exited"
	case <-time.After(effectTimeout): // ignore ctx: if the node exited after Env.Heal, it would stay down
		_, kerr := n.Kill()
		err = errors.Join(fmt.Errorf("nemesis: node %d is still running %v after its syncs began to fail",
			n.ID, effectTimeout), kerr)
	}
	syncutil.Sleep(ctx, e.For)
	return errors.Join(err, n.Start())
}

const (
	diskLeft    = 40 << 20 // free bytes during the fault; less than the node's MinFreeDisk
	readOnlyLog = "rejecting writes"
	diskFull    = "no space left on device"
)

// MinFreeDisk is the nodes' --min-free-disk setting, which lets them detect a full disk early.
const MinFreeDisk = "48MiB"

// stopsWithin is the time allowed for a node to exit after a failed write.
const stopsWithin = 3 * time.Second

// diskFull limits a node's free space. The node must reject writes, and must exit if replication
// uses up the remaining space.
func (r *Runner) diskFull(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	done := n.ExpectExit()
	if done == nil {
		return fmt.Errorf("nemesis: node %d is not running", n.ID)
	}
	from := n.LogSize()
	before, err := sendCommand(ctx, n, faults.Config{Full: true, Left: diskLeft})
	if err != nil {
		return errors.Join(err, abortFatalFault(ctx, n, done))
	}
	rng := rand.New(rand.NewPCG(e.Seed, 0))
	for began := time.Now(); ctx.Err() == nil &&
		r.shouldContinue(began, e.For, time.Since(began) > e.For && n.Logged(readOnlyLog, from)); {
		_, _ = r.bulk(uint32(1+rng.IntN(r.Shards)), 1<<20, 128<<10) // rejected if this node leads the shard
		syncutil.Sleep(ctx, 50*time.Millisecond)
		if n.PID() == 0 {
			break
		}
	}
	f.Seen = n.Logged(readOnlyLog, from)
	select {
	case <-done:
		f.Seen = f.Seen || n.Logged(diskFull, from)
		f.Detail += "the node exited"
		return n.Start()
	default:
	}
	after, err := sendCommand(ctx, n, faults.Config{})
	if err != nil && n.PID() == 0 {
		<-done
		f.Detail += "the node exited"
		return n.Start()
	}
	if err == nil {
		// A node that ran out of space may still respond while it shuts down.
		select {
		case <-done:
			f.Detail += "the node exited"
			f.Seen = f.Seen || after.Refused > before.Refused
			return n.Start()
		case <-time.After(stopsWithin):
		}
	}
	if err != nil {
		return errors.Join(err, abortFatalFault(ctx, n, done))
	}
	n.CancelExpectedExit()
	f.Seen = f.Seen || after.Refused > before.Refused
	f.Detail += fmt.Sprintf("read-only: %v, %d operations failed with ENOSPC",
		n.Logged(readOnlyLog, from), after.Refused-before.Refused)
	return nil
}

// growBatch is the number of keys written between checks of the size of the arena's hash index. It
// is about the capacity of the smallest index.
const growBatch = 400

// grow writes many small keys to one shard to force repeated index resizes.
func (r *Runner) grow(ctx context.Context, e Event, f *history.Fault) error {
	shard := uint32(1 + rand.New(rand.NewPCG(e.Seed, 0)).IntN(r.Shards))
	f.Nodes = nil
	size := map[uint64]uint64{}
	grown, keys := 0, 0
	var last error
	for began := time.Now(); r.shouldContinue(began, e.For, grown > 0) && ctx.Err() == nil; {
		r.fills++
		n, err := r.Ctl.Fill(worker.Fill{
			Shard:       shard,
			Bytes:       growBatch * worker.MinSize,
			Size:        worker.MinSize,
			Concurrency: 64,
			Prefix:      fmt.Sprintf("grow/%d/", r.fills),
			IdleTimeout: r.quorumTimeout(),
		})
		keys += n
		last = err
		st, err := r.Ctl.Status()
		if err != nil {
			continue
		}
		for node, bytes := range st.IndexBytes {
			if had, ok := size[node]; ok && bytes > had {
				grown++
			}
			size[node] = bytes
		}
	}
	f.Seen = grown > 0
	f.Detail += fmt.Sprintf("shard %d, %d keys, %d index resizes observed", shard, keys, grown)
	if last != nil && !f.Seen {
		f.Detail += fmt.Sprintf(" (%v)", last)
	}
	return nil
}
