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

	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/testutil"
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
	decode(t, c.kvctl(t, append([]string{"-o", "json", "shards"}, args...)...), &rows)
	return rows
}

// TestShardsAndTransfer checks the output of kvctl shards, and that kvctl transfer moves leadership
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
	require.Contains(t, c.kvctl(t, "shards", "2").stdout, "REPLICA LAG")
	c.kvctl(t, "shards", "99").failed(t, 3, "shard 99")
	c.kvctl(t, "shards", "x").failed(t, 2, `"x"`)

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
		r := c.kvctl(t, "transfer", number, strconv.FormatUint(to, 10))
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

	c.kvctl(t, "transfer", number, "17").failed(t, 3, "node 17")
	c.kvctl(t, "transfer", "99", "1").failed(t, 3, "shard 99")
	c.kvctl(t, "transfer", number, "one").failed(t, 2, "node ID")
	var leads uint64
	await(t, "a transfer to the current leader is a no-op", func() error { // Retry if the leader changes meanwhile.
		leads = c.shards(t, number)[0].Leader
		if r := c.kvctl(t, "transfer", number, strconv.FormatUint(leads, 10)); !strings.Contains(r.stdout, "already") {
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
	r := c.kvctl(t, "--timeout", "5s", "transfer", number, strconv.FormatUint(dead, 10))
	r.failed(t, 5, "not responding", fmt.Sprintf("node %d", dead))
}

// shardsIgnoringStderr is like shards but tolerates warnings about unreachable nodes.
func (c *cluster) shardsIgnoringStderr(t testing.TB, args ...string) (rows []shardJSON) {
	t.Helper()
	r := c.kvctl(t, append([]string{"-o", "json", "shards"}, args...)...)
	r.stderr = ""
	decode(t, r, &rows)
	return rows
}

type explainJSON struct {
	Shard    uint32
	Leader   uint64
	Voters   []uint64
	Get      string
	Replicas []struct {
		Node      uint64
		Leader    bool
		Transport string
		Located   bool `json:"location_known"`
		Stored    bool
		Version   uint64
		Resident  bool
		Region    uint32
		Length    uint32 `json:"object_bytes"`
		Class     uint32 `json:"class_bytes"`
		Reason    string
		Detail    string
	}
}

// TestExplain checks that kvctl explain reports each replica's transport, and either the key's
// location or the reason that it is not in memory.
func TestExplain(t *testing.T) {
	testutil.Slow(t)
	c := sharedNodes(t)
	require.Zero(t, c.kvctl(t, "put", "explain/a", "value").code)
	c.awaitConverged(t)
	explain := func(args ...string) (x explainJSON) {
		t.Helper()
		decode(t, c.kvctl(t, append([]string{"-o", "json", "explain"}, args...)...), &x)
		require.Len(t, x.Replicas, 3)
		require.Equal(t, []uint64{1, 2, 3}, x.Voters)
		return x
	}
	for _, transport := range []string{"shm", "tcp"} {
		var x explainJSON
		await(t, "the get is served via "+transport, func() error { // Gets use gRPC until the session is open.
			if x = explain("explain/a", "--transport", transport); !strings.Contains(x.Get, "served via "+transport) {
				return errors.New(x.Get)
			}
			return nil
		})
		for _, r := range x.Replicas {
			require.True(t, r.Stored && r.Resident, r)
			require.Empty(t, r.Reason)
			require.Equal(t, transport, r.Transport)
			require.Equal(t, r.Node == x.Leader, r.Leader)
			require.Equal(t, r.Leader, r.Located, "only the location on the leader should be known")
			require.Positive(t, r.Version)
			require.Positive(t, r.Region)
			require.GreaterOrEqual(t, r.Class, r.Length)
		}
	}
	for _, r := range explain("explain/none").Replicas {
		require.False(t, r.Stored || r.Resident)
		require.Equal(t, "absent", r.Reason)
	}
	text := c.kvctl(t, "explain", "explain/a", "--transport", "grpc")
	require.Zero(t, text.code, text.stderr)
	for _, words := range []string{"gRPC is configured", "region", "block size", "(leader)", "version", "not known"} {
		require.Contains(t, text.stdout, words)
	}
	c.kvctl(t, "explain", "").failed(t, 2, "empty")
	c.kvctl(t, "-n", "nowhere", "explain", "x").failed(t, 3, "nowhere")

	// Exceed the namespace's memory quota so that the first keys are evicted.
	a := c.admin(t)
	_, err := a.CreateNamespace(context.Background(), admin.NamespaceSpec{Name: "explain-small", MemoryQuota: 2 << 20})
	require.NoError(t, err)
	small := c.dial(t, func(cfg *core.Config) { cfg.Namespace = "explain-small" })
	for i := range 200 {
		_, err := small.Put(context.Background(), fmt.Appendf(nil, "k%03d", i), make([]byte, 100_000))
		require.NoError(t, err)
	}
	c.awaitConverged(t)
	gone := map[string]int{}
	for i := range 5 {
		for _, r := range explain("-n", "explain-small", "--transport", "grpc", fmt.Sprintf("k%03d", i)).Replicas {
			require.True(t, r.Stored)
			if !r.Leader {
				require.False(t, r.Resident)
			} else if !r.Resident {
				gone[r.Reason]++
				require.Contains(t, r.Detail, "bytes")
			}
		}
	}
	t.Logf("%v", gone)
	require.NotEmpty(t, gone)
	for why := range gone {
		require.Contains(t, []string{"evicted", "memory_full", "evicted_or_memory_full"}, why)
	}
}
