//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

type shardJSON struct {
	Shard    uint32
	Leader   uint64
	Term     uint64
	ConfigID uint64 `json:"config_id"`
	Voters   []uint64
	Learners []uint64
	Keys     uint64
	Bytes    uint64
	Replicas []struct {
		Node  uint64
		Lag   *uint64 `json:"lag_entries"`
		State string
	}
}

func (c *cluster) shards(t testing.TB, args ...string) (rows []shardJSON) {
	t.Helper()
	decode(t, c.kvctl(t, append([]string{"-o", "json", "cluster", "shards"}, args...)...), &rows)
	return rows
}

// TestShardsAndTransfer checks the output of kvctl cluster shards, and that kvctl cluster transfer moves leadership
// without leaving writes with an unknown outcome.
func TestShardsAndTransfer(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{})
	ctx := context.Background()
	cl := c.dial(t, nil)
	bytes := uint64(0)
	for i := range 60 {
		key := fmt.Appendf(nil, "key/%d", i)
		_, err := cl.Put(ctx, key, make([]byte, 100))
		require.NoError(t, err)
		bytes += uint64(len(key)) + 100
	}
	c.awaitConverged(t)
	var rows []shardJSON
	await(t, "every shard has a leader and two caught-up followers", func() error {
		rows = c.shards(t)
		for _, r := range rows {
			for _, rep := range r.Replicas {
				// An election can happen at any time on a busy machine, so retry on a mismatch.
				want := map[bool]string{true: "leader", false: "follower"}[rep.Node == r.Leader]
				if r.Leader == 0 || rep.State != want || rep.Lag == nil || *rep.Lag != 0 {
					return fmt.Errorf("shard %d: node %d leads, node %d is %q and %d entries behind",
						r.Shard, r.Leader, rep.Node, rep.State, rep.Lag)
				}
			}
		}
		return nil
	})
	require.Len(t, rows, 5)
	keys := uint64(0)
	for i, r := range rows {
		require.Equal(t, uint32(i), r.Shard)
		require.Equal(t, []uint64{1, 2, 3}, r.Voters)
		require.NotZero(t, r.Term)
		require.Len(t, r.Replicas, 3)
		if r.Shard > 0 {
			keys, bytes = keys+r.Keys, bytes-r.Bytes
		}
	}
	require.Equal(t, uint64(60), keys)
	require.Zero(t, bytes)
	require.Contains(t, c.kvctl(t, "cluster", "shards", "2").stdout, "REPLICA LAG")
	c.kvctl(t, "cluster", "shards", "99").failed(t, 3, "shard 99")
	c.kvctl(t, "cluster", "shards", "x").failed(t, 2, `"x"`)

	key := []byte("key/0")
	shard := cl.ShardOf(key)
	number := strconv.Itoa(int(shard))
	var stop atomic.Bool
	var done atomic.Int64
	var writers sync.WaitGroup
	for range 4 {
		writers.Go(func() {
			for !stop.Load() {
				if _, err := cl.Put(ctx, key, []byte("x")); err == nil {
					done.Add(1)
				}
			}
		})
	}
	quiet, unsure := 0, 0
	for range 6 {
		before, lost := c.shards(t, number)[0], cl.Stats().AmbiguousAttempts
		to := before.Leader%3 + 1
		r := c.kvctl(t, "cluster", "transfer", number, strconv.FormatUint(to, 10))
		require.Zero(t, r.code, r.stderr)
		after := c.shards(t, number)[0]
		if after.Term == before.Term+1 && !strings.Contains(r.stdout, "already") { // No unrelated election interfered.
			require.Equal(t, to, after.Leader)
			require.Contains(t, r.stdout, fmt.Sprintf("node %d now leads shard %s", to, number))
			if cl.Stats().AmbiguousAttempts == lost {
				quiet++
			} else {
				unsure++
			}
		}
	}
	stop.Store(true)
	writers.Wait()
	t.Logf("%d clean transfers during %d writes", quiet, done.Load())
	require.Positive(t, quiet)
	// Allow one write to end with an unknown outcome, which an unrelated election can cause. If the
	// target of the leadership transfer wins that election, the test mistakes it for the transfer.
	require.LessOrEqual(t, unsure, 1, "leadership transfers left writes with an unknown outcome")

	c.kvctl(t, "cluster", "transfer", number, "17").failed(t, 3, "node 17")
	c.kvctl(t, "cluster", "transfer", "99", "1").failed(t, 3, "shard 99")
	c.kvctl(t, "cluster", "transfer", number, "one").failed(t, 2, "node ID")
	var leads uint64
	await(t, "a transfer to the current leader is a no-op", func() error { // Retry if the leader changes meanwhile.
		leads = c.shards(t, number)[0].Leader
		r := c.kvctl(t, "cluster", "transfer", number, strconv.FormatUint(leads, 10))
		if !strings.Contains(r.stdout, "already") {
			return errors.New(r.text())
		}
		return nil
	})
	dead := leads%3 + 1
	require.NoError(t, c.Node(dead).Kill())
	await(t, "the dead node is reported as unreachable", func() error {
		for _, rep := range c.shardsIgnoringStderr(t, number)[0].Replicas {
			if rep.Node == dead && rep.State != "unreachable" {
				return fmt.Errorf("replica state is %s", rep.State)
			}
		}
		return nil
	})
	r := c.kvctl(t, "--timeout", "5s", "cluster", "transfer", number, strconv.FormatUint(dead, 10))
	r.failed(t, 5, "not responding", fmt.Sprintf("node %d", dead))
}

// shardsIgnoringStderr is like shards but tolerates warnings about unreachable nodes.
func (c *cluster) shardsIgnoringStderr(t testing.TB, args ...string) (rows []shardJSON) {
	t.Helper()
	r := c.kvctl(t, append([]string{"-o", "json", "cluster", "shards"}, args...)...)
	r.stderr = ""
	decode(t, r, &rows)
	return rows
}
