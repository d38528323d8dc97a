//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// shards is the default shard count of newCluster.
const shards = 4

// readers runs gets in a loop on several clients and records the first error or wrong value.
type readers struct {
	stop  context.CancelFunc
	wg    sync.WaitGroup
	gets  atomic.Int64
	fault atomic.Pointer[error]
}

func startReaders(t testing.TB, values map[string]string, clients ...*core.Client) *readers {
	ctx, stop := context.WithCancel(context.Background())
	r := &readers{stop: stop}
	var keys []string
	for k := range values {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	for i, c := range clients {
		r.wg.Go(func() {
			for n := i * 7; ctx.Err() == nil; n++ {
				k := keys[n%len(keys)]
				v, err := c.Get(ctx, []byte(k))
				if err == nil && string(v.Data) != values[k] {
					err = errors.New("value mismatch")
				}
				if err != nil && ctx.Err() == nil {
					err = fmt.Errorf("get %s: %w", k, err)
					r.fault.CompareAndSwap(nil, &err)
					return
				}
				r.gets.Add(1)
			}
		})
	}
	t.Cleanup(r.end)
	return r
}

func (r *readers) end() {
	r.stop()
	r.wg.Wait()
}

func (r *readers) requireNoErrors(t testing.TB) {
	t.Helper()
	r.end()
	if err := r.fault.Load(); err != nil {
		require.NoError(t, *err)
	}
	require.NotZero(t, r.gets.Load())
}

// awaitVoters waits until every shard has the given number of voters, none of them on the excluded
// nodes.
func awaitVoters(t testing.TB, c *cluster, voters int, without ...uint64) {
	t.Helper()
	a := c.admin(t)
	await(t, fmt.Sprintf("every shard has %d voters", voters), func() error {
		ctx, cancel := withTimeout(waitTimeout)
		defer cancel()
		nodes, err := a.Status(ctx)
		if err != nil {
			return err
		}
		seen := map[uint32]bool{}
		for _, n := range nodes {
			for _, s := range n.Status.GetShards() {
				if s.GetShard() == 0 || s.GetLeaderNode() != n.NodeID {
					continue
				}
				seen[s.GetShard()] = true
				if len(s.GetVoters()) != voters {
					return fmt.Errorf("shard %d has voters %v", s.GetShard(), s.GetVoters())
				}
				for _, id := range without {
					if slices.Contains(s.GetVoters(), id) {
						return fmt.Errorf("shard %d is still on node %d", s.GetShard(), id)
					}
				}
			}
		}
		if len(seen) != shards {
			return fmt.Errorf("%d of %d shards have a leader", len(seen), shards)
		}
		return nil
	})
}

// TestGrow grows a cluster from one node to three under load. No request may fail, and the data
// must survive the loss of the first node.
func TestGrow(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{Nodes: 1})
	values := fill(t, c.dial(t, nil), "held", 300, 2000)
	first := c.dial(t, nil)
	warmUp(t, first, values)
	r := startReaders(t, values, first, c.dial(t, nil), c.dial(t, func(cfg *core.Config) { cfg.Transport = "tcp" }))
	l := startLoad(t, "load", c.dial(t, nil))
	for range 2 {
		ctx, cancel := withTimeout(waitTimeout)
		_, err := c.Join(ctx)
		cancel()
		require.NoError(t, err)
	}
	awaitVoters(t, c, 3)
	l.awaitProgress(t)
	r.requireNoErrors(t)
	l.pause()
	require.Empty(t, l.errors(), "puts failed or had an unknown outcome")
	l.verify(t, first)

	require.NoError(t, c.Node(1).Kill())
	checkValues(t, first, values)
	l.verify(t, first)
	c.restart(t, 1)
	fresh := c.dial(t, func(cfg *core.Config) { cfg.Endpoints = []string{c.Node(3).Address} })
	checkValues(t, fresh, values)
}

// awaitActive waits until the given number of nodes are active.
func awaitActive(t testing.TB, c *cluster, nodes int) {
	t.Helper()
	a := c.admin(t)
	await(t, fmt.Sprintf("%d active nodes", nodes), func() error {
		ctx, cancel := withTimeout(waitTimeout)
		defer cancel()
		members, err := a.Members(ctx)
		if err != nil {
			return err
		}
		active := 0
		for _, m := range members {
			if m.GetNode().GetState() == kvdv1.NodeState_NODE_STATE_ACTIVE {
				active++
			}
		}
		if active != nodes {
			return fmt.Errorf("%d nodes are active: %v", active, members)
		}
		return nil
	})
}

func succeeded(t testing.TB, r result) result {
	t.Helper()
	require.Zero(t, r.code, "exit code; output:\n%s", r.text())
	return r
}

// TestDrain drains one of four nodes under load and then decommissions it. No request may fail.
func TestDrain(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{Nodes: 1})
	for range 3 {
		ctx, cancel := withTimeout(waitTimeout)
		_, err := c.Join(ctx)
		cancel()
		require.NoError(t, err)
	}
	awaitActive(t, c, 4) // The last node may still be joining.
	awaitVoters(t, c, 3)
	all := c.dial(t, nil)
	values := fill(t, all, "held", 200, 1500)
	warmUp(t, all, values)

	// A drained node is not safe to stop while another voter of one of its shards is down.
	await(t, "nodes 3 and 4 vote in one shard", func() error {
		for _, r := range c.shards(t) {
			if r.Shard > 0 && slices.Contains(r.Voters, 3) && slices.Contains(r.Voters, 4) {
				return nil
			}
		}
		return errors.New("no shard has both voters")
	})
	require.NoError(t, c.Node(4).Kill())
	unsafe := c.kvctl(t, "drain", "3", "--leaders-only", "--yes")
	require.Equal(t, 5, unsafe.code, unsafe.text())
	require.Empty(t, unsafe.stdout)
	// Progress lines may precede the error.
	require.Regexp(t, `(?m)^kvctl: .*node 3 .*not safe to stop.*shard.*\n\z`, unsafe.stderr)
	succeeded(t, c.kvctl(t, "drain", "3", "--undo"))
	c.restart(t, 4)

	r := startReaders(t, values, all, c.dial(t, func(cfg *core.Config) { cfg.Transport = "tcp" }))
	l := startLoad(t, "load", c.dial(t, nil))

	c.kvctl(t, "drain", "2").failed(t, 2, "--yes")
	c.kvctl(t, "drain", "0", "--yes").failed(t, 2, "node ID")
	c.kvctl(t, "drain", "9", "--yes").failed(t, 3, "node 9")
	succeeded(t, c.kvctl(t, "cluster", "rebalance", "--dry-run", "-o", "json"))
	require.Contains(t, succeeded(t, c.kvctl(t, "drain", "2", "--yes")).stdout, "safe to stop")
	awaitVoters(t, c, 3, 2)
	require.Contains(t, succeeded(t, c.kvctl(t, "cluster", "members")).stdout, "draining")
	c.kvctl(t, "drain", "3", "--yes").failed(t, 4, "would leave 2 nodes for the 3 replicas")
	l.awaitProgress(t)
	r.requireNoErrors(t)
	l.pause()
	require.Empty(t, l.errors())

	ctx, cancel := withTimeout(waitTimeout)
	require.NoError(t, c.Node(2).Stop(ctx))
	cancel()
	checkValues(t, all, values)
	require.Contains(t, succeeded(t, c.kvctl(t, "decommission", "2", "--yes")).stdout, "has been removed")
	require.Contains(t, succeeded(t, c.kvctl(t, "decommission", "2", "--yes")).stdout, "already been removed")
	require.NotContains(t, succeeded(t, c.kvctl(t, "cluster", "members")).stdout, "decommissioning")
	require.Contains(t, succeeded(t, c.kvctl(t, "cluster", "members", "--all")).stdout, "removed")
	second := command{bin: kvdBin, args: c.Node(2).Args()}.run(t)
	second.startFailed(t, 3, "cannot be reused", "--join")
	l.verify(t, all)
	checkValues(t, all, values)

	// A node cannot join another cluster with its existing data directory.
	other := newCluster(t, devcluster.Config{Nodes: 1})
	ctx, cancel = withTimeout(waitTimeout)
	require.NoError(t, c.Node(4).Stop(ctx))
	cancel()
	args := withoutFlag(c.Node(4).Args(), "--join")
	wrong := command{bin: kvdBin, args: append(args, "--join", other.Node(1).Address)}.run(t)
	wrong.startFailed(t, 3, "correct --join")
}

// TestKillsWhileMoving kills nodes during replica moves. The moves must complete, and no
// acknowledged write may be lost.
func TestKillsWhileMoving(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{Nodes: 1})
	for range 3 {
		ctx, cancel := withTimeout(waitTimeout)
		_, err := c.Join(ctx)
		cancel()
		require.NoError(t, err)
	}
	awaitActive(t, c, 4)
	awaitVoters(t, c, 3)
	cl := c.dial(t, nil)
	values := fill(t, cl, "held", 200, 1500)
	l := startLoad(t, "load", cl)
	for round := range 6 {
		drained, killed := uint64(1+round%4), uint64(1+(round*3+1)%4)
		id := fmt.Sprint(drained)
		succeeded(t, c.kvctl(t, "drain", id, "--yes", "--no-wait"))
		await(t, "a move has begun", func() error {
			for _, n := range c.Nodes() {
				if strings.Contains(n.LogTail(6), "created replica") ||
					strings.Contains(n.LogTail(6), "changed the Raft membership of a shard") {
					return nil
				}
			}
			return errors.New("no replica move was logged")
		})
		require.NoError(t, c.Node(killed).Kill())
		c.restart(t, killed)
		await(t, "the drain is undone", func() error {
			if r := c.kvctl(t, "drain", id, "--undo"); r.code != 0 {
				return errors.New(r.text())
			}
			return nil
		})
	}
	awaitVoters(t, c, 3)
	l.awaitProgress(t)
	l.pause()
	l.verify(t, cl)
	checkValues(t, cl, values)
	for _, n := range c.Nodes() { // The result must also survive a crash of all nodes.
		require.NoError(t, n.Kill())
	}
	c.restartAll(t)
	awaitVoters(t, c, 3)
	l.verify(t, cl)
	checkValues(t, cl, values)
}
