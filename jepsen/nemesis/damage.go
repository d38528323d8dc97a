package nemesis

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/test/framework/corrupt"
)

const (
	// exposure is how long the damaged node and the lagging node run while all others are down. It
	// spans several election timeouts.
	exposure = 2500 * time.Millisecond

	servingLog = "node is serving"
	joiningLog = "waiting to join"
	damagedLog = "data is damaged"
	corruptLog = "found corrupt data"
	foreignLog = "a node of another cluster"
)

// damage tampers with one node while another lags behind, and then runs only those two. If they
// formed a quorum, they could lose the writes that the lagging node missed.
//
// Other faults are suspended until all nodes are running again. A rollback is detected only by a
// peer that saw a later start of the node, and a partition could keep the lagging node from seeing
// that start.
func (r *Runner) damage(ctx context.Context, e Event, f *history.Fault) error {
	if err := r.activateAll(ctx, f); err != nil {
		return err
	}
	n := r.Env.Node(e.Order[0])
	lagging := r.Env.Node(e.Order[1])
	f.Nodes = []uint64{n.ID, lagging.ID}
	r.exclusive.Lock()
	err := errors.Join(r.expose(ctx, e, n, lagging, f), r.Env.Heal())
	r.exclusive.Unlock()
	if err != nil {
		return err
	}
	if err := r.awaitRebuild(ctx, f); ctx.Err() == nil {
		return err
	}
	return nil // Runner.Settle waits for the node to be rebuilt
}

func (r *Runner) expose(ctx context.Context, e Event, n, lagging *env.Node, f *history.Fault) error {
	for _, other := range r.Env.Nodes {
		if _, err := r.awaitCatchUp(ctx, other); err != nil || ctx.Err() != nil {
			return err
		}
	}
	if e.Kind == Rollback {
		if err := errors.Join(killNodes(n), os.CopyFS(spareDir(n), os.DirFS(n.DataDir)), n.Start()); err != nil {
			return err
		}
		defer func() { _ = os.RemoveAll(spareDir(n)) }()
		if _, err := r.awaitCatchUp(ctx, n); err != nil {
			return err
		}
		// Give the restarted node n time to connect to the lagging node, which can detect the
		// rollback only if it has recorded this restart. Waiting for n to catch up is not enough,
		// because n can catch up without contacting the lagging node.
		syncutil.Sleep(ctx, exposure)
	}
	if err := killNodes(lagging); err != nil || !syncutil.Sleep(ctx, e.For) {
		return err
	}
	if e.Kind == AddressReuse {
		return r.reuseAddress(ctx, n, lagging, f)
	}
	from := n.LogSize()
	laggingFrom := lagging.LogSize()
	r.damaged.Store(n)
	if err := errors.Join(killNodes(r.Env.Nodes...), tamper(e, n, f), lagging.Start(), n.Start()); err != nil {
		return err
	}
	// On a busy host, starting can take longer than the exposure.
	r.until(ctx, func() bool {
		started := n.Logged(servingLog, from) || n.Logged(joiningLog, from) || n.Logged(damagedLog, from)
		return started && lagging.Logged(servingLog, laggingFrom)
	})
	syncutil.Sleep(ctx, exposure)
	if e.Kind == Wipe || n.Logged(damagedLog, from) {
		f.Seen = true
		return nil
	}
	// The damage is harmless, has not been read yet, or is kept for the sake of a quorum. Wipe the
	// node, so that the damage cannot surface while the next fault damages a second node.
	f.Seen = n.Logged(corruptLog, from)
	f.Detail += "the node kept its data, so it was wiped; "
	return errors.Join(killNodes(n), os.RemoveAll(n.DataDir))
}

func tamper(e Event, n *env.Node, f *history.Fault) error {
	edit := corrupt.FlipBit
	switch e.Kind {
	case Wipe:
		return os.RemoveAll(n.DataDir)
	case Rollback:
		return errors.Join(os.RemoveAll(n.DataDir), os.Rename(spareDir(n), n.DataDir))
	case Truncate:
		edit = corrupt.Truncate
	}
	// Prefer the write-ahead log, which holds the writes that the lagging node missed.
	rng := rand.New(rand.NewPCG(e.Seed, n.ID))
	pattern := corrupt.FileTypes[0]
	if rng.IntN(2) == 0 {
		pattern = corrupt.FileTypes[rng.IntN(len(corrupt.FileTypes))]
	}
	where, err := corrupt.File(n.DataDir, pattern, edit, rng)
	f.Detail += cmp.Or(where, "no file matches "+pattern) + "; "
	return err
}

// reuseAddress runs a new cluster at n's address while the lagging node restarts and catches up.
func (r *Runner) reuseAddress(ctx context.Context, n, lagging *env.Node, f *history.Fault) error {
	from := n.LogSize()
	laggingFrom := lagging.LogSize()
	err := errors.Join(killNodes(n), n.StartAlone(spareDir(n)))
	r.until(ctx, func() bool { return n.Logged("created cluster", from) })
	err = errors.Join(err, lagging.Start())
	r.until(ctx, func() bool {
		f.Seen = lagging.Logged(foreignLog, laggingFrom)
		return f.Seen
	})
	syncutil.Sleep(ctx, exposure)
	return errors.Join(err, killNodes(n), os.RemoveAll(spareDir(n)))
}

// awaitRebuild waits until the cluster has replaced the damaged node automatically.
func (r *Runner) awaitRebuild(ctx context.Context, f *history.Fault) error {
	n := r.damaged.Load()
	if n == nil {
		return nil
	}
	_, err := r.await(ctx, moveTimeout, fmt.Sprintf("node %d (ID %d) is rebuilt", n.ID, n.Member()), func() error {
		m, err := r.member(n)
		if err == nil && m.State != removed {
			err = fmt.Errorf("node is in state %s and has %d replicas", m.State, m.Replicas)
		}
		return err
	})
	if err != nil {
		return err
	}
	n.Joined(0)
	r.damaged.Store(nil)
	return r.awaitJoin(ctx, n, f)
}

func spareDir(n *env.Node) string { return n.DataDir + ".other" }

func killNodes(nodes ...*env.Node) (errs error) {
	for _, n := range nodes {
		_, err := n.Kill()
		errs = errors.Join(errs, err)
	}
	return errs
}
