package nemesis

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
)

// successorTimeout is the time for a new cluster to form, load the state and wait for its lease.
const successorTimeout = 45 * time.Second

func (r *Runner) lose(ctx context.Context, e Event, f *history.Fault) error {
	for _, n := range r.Env.Nodes {
		defer n.Claim()()
	}
	if e.Kind == LoseMost {
		return r.loseMost(ctx, e, f)
	}
	return r.loseAll(ctx, e, f)
}

// loseMost leaves no group a quorum, and in one variant no server at all. It counts if an epoch succeeds
// meanwhile. The cache nodes return with empty disks.
func (r *Runner) loseMost(ctx context.Context, e Event, f *history.Fault) error {
	order := e.Order
	if e.Mode != 0 {
		order = order[:len(order)/2+1]
	}
	var servers []*env.Node
	for _, id := range order {
		servers = append(servers, r.Env.Node(id))
	}
	caches := r.Env.CacheNodes()[1:]
	victims := slices.Concat(servers, caches)
	err := errors.Join(killEach(victims, f), wipeEach(caches))

	killed := worker.Now()
	read := func() bool { return r.Succeeded(history.Epoch, killed) }
	syncutil.Sleep(ctx, e.For)
	r.until(ctx, read)
	f.Seen = read()
	f.Detail = fmt.Sprintf("%d servers were down; an epoch succeeded meanwhile: %t", len(servers), f.Seen)
	return errors.Join(err, startEach(victims))
}

// loseAll replaces the cluster by one that has only its state. In one variant, the cache nodes survive. It
// counts once a client of the old cluster has taken a revision in the new one, and all nodes
// have joined that.
func (r *Runner) loseAll(ctx context.Context, e Event, f *history.Fault) error {
	victims := r.Env.Nodes
	if e.Mode == 0 {
		victims = r.Env.InitialNodes()
	}
	err := errors.Join(killEach(victims, f), wipeEach(victims))
	syncutil.Sleep(ctx, e.For)
	began := time.Now()
	restarted := worker.Now()
	if err := errors.Join(err, startEach(victims), r.Reconnect()); err != nil {
		return err
	}
	for !f.Seen && time.Since(began) < successorTimeout && syncutil.Sleep(ctx, pollInterval) {
		if r.Succeeded(history.Snapshot, restarted) {
			members, _ := r.Ctl.Members()
			f.Seen = len(members) == len(r.Env.Nodes)
		}
	}
	f.Detail = fmt.Sprintf("%d nodes were wiped; waited %.1f s for the successor",
		len(victims), time.Since(began).Seconds())
	return nil
}

func killEach(nodes []*env.Node, f *history.Fault) error {
	for _, n := range nodes {
		f.Nodes = append(f.Nodes, n.ID)
	}
	return killNodes(nodes...)
}

func wipeEach(nodes []*env.Node) (errs error) {
	for _, n := range nodes {
		errs = errors.Join(errs, os.RemoveAll(n.DataDir))
	}
	return errs
}

func startEach(nodes []*env.Node) (errs error) {
	for _, n := range nodes {
		errs = errors.Join(errs, n.Start())
	}
	return errs
}
