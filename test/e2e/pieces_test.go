//go:build e2e

package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// ranks is the number of data files in a checkpoint. With so many, every pair of nodes holds some.
const ranks = 24

// savingCluster has the writable namespace "runs", and a client of it.
type savingCluster struct {
	*stoppingCluster
	runs *core.Client
}

func newSavingCluster(t *testing.T, cfg devcluster.Config, cacheNodes int) savingCluster {
	cfg.Args = append(cfg.Args, "--chunk-grace=8s")
	c := savingCluster{stoppingCluster: startWritable(t, cfg)}
	c.joinCache(cacheNodes)
	c.runs = c.dial(t, func(cfg *core.Config) { cfg.Namespace = "runs" })
	return c
}

// joinCache adds cache nodes, and waits until they are active. A node serves requests earlier, but new
// pieces go to active nodes if possible, so a quick save would put a copy of every piece on a server.
func (c savingCluster) joinCache(count int) {
	ctx, cancel := withTimeout(startTimeout)
	defer cancel()
	_, err := c.JoinCache(ctx, count)
	require.NoError(c.t, err)
	c.awaitReport(health.NodeStarting, false)
}

func (c savingCluster) inRuns(args ...string) result {
	c.t.Helper()
	return c.kvctl(c.t, append([]string{"-n", "runs"}, args...)...)
}

// contentsOf returns size random bytes that depend on a key.
func contentsOf(key string, size int) []byte {
	var seed [32]byte
	copy(seed[:], key)
	data := make([]byte, size)
	_, _ = rand.NewChaCha8(seed).Read(data) // never fails
	return data
}

// filesOf returns the keys of a checkpoint in the order in which they are written.
func filesOf(step string) (keys []string) {
	for rank := range ranks {
		keys = append(keys, fmt.Sprintf("%s/rank-%02d", step, rank))
	}
	return append(keys, step+"/done")
}

const fileSize = 1<<20 + 1 // the least that is stored in a piece

func (c savingCluster) save(step string) {
	c.t.Helper()
	for _, key := range filesOf(step) {
		_, err := c.runs.Put(c.t.Context(), []byte(key), contentsOf(key, fileSize))
		require.NoError(c.t, err)
	}
}

// requireSaved checks a checkpoint in the namespace and in the bucket.
func (c savingCluster) requireSaved(step string) {
	c.t.Helper()
	for _, key := range filesOf(step) {
		want := contentsOf(key, fileSize)
		got, err := c.runs.Get(c.t.Context(), []byte(key))
		require.NoError(c.t, err)
		require.True(c.t, bytes.Equal(want, got.Data), key)
		object, ok := c.bucket.Get(key)
		require.True(c.t, ok && bytes.Equal(want, object.Bytes()), key)
	}
}

// copiesOn returns the files of a node's copies of pieces.
func (c savingCluster) copiesOn(node uint64) []string {
	paths, err := filepath.Glob(filepath.Join(c.Node(node).DataDir, "pieces/*/*"))
	require.NoError(c.t, err)
	return paths
}

func (c savingCluster) awaitNoCopies(nodes ...uint64) {
	c.t.Helper()
	await(c.t, "the copies to be deleted", func() error {
		for _, id := range nodes {
			if left := c.copiesOn(id); len(left) > 0 {
				return fmt.Errorf("node %d has %q", id, left)
			}
		}
		return nil
	})
}

// reports returns whether the cluster's health has a reason.
func (c savingCluster) reports(code health.Code) bool {
	report, _ := c.health(c.t)
	return slices.ContainsFunc(report.Reasons, func(r health.Reason) bool { return r.Code == code })
}

func (c savingCluster) awaitReport(code health.Code, want bool) {
	c.t.Helper()
	deadline := time.Now().Add(replaceHoldersAfter + waitTimeout)
	for c.reports(code) != want {
		require.True(c.t, time.Now().Before(deadline), "health should report %s: %v", code, want)
		time.Sleep(200 * time.Millisecond)
	}
}

// replaceHoldersAfter is how long a holder may be unreachable before its copies count as gone.
const replaceHoldersAfter = 30 * time.Second

func TestSaveWhileAnotherShardIsDown(t *testing.T) {
	testutil.Slow(t)
	c := newSavingCluster(t, devcluster.Config{Nodes: 12, Shards: 24, Args: []string{"--tick=200ms"}}, 0)
	shards := c.shards(t)
	ownShard := c.runs.ShardOf([]byte("model.pt"))
	own := shards[slices.IndexFunc(shards, func(s shardJSON) bool { return s.Shard == ownShard })].Voters
	var victims []uint64
	for _, s := range shards {
		others := slices.DeleteFunc(slices.Clone(s.Voters), func(id uint64) bool { return slices.Contains(own, id) })
		if s.Shard != 0 && len(others) >= 2 {
			victims = others[:2]
		}
	}
	require.Len(t, victims, 2)
	for _, id := range victims {
		require.NoError(t, c.Node(id).Kill())
	}

	model := contentsOf("model.pt", 32<<20)
	saved := c.kvctlIn(t, model, "-n", "runs", "put", "model.pt", "-")
	require.Zero(t, saved.code, saved.text())
	require.True(t, string(model) == c.inRuns("get", "model.pt").stdout)
	c.run("-n", "runs", "flush")
	object, ok := c.bucket.Get("model.pt")
	require.True(t, ok && bytes.Equal(model, object.Bytes()))
	c.awaitReport(health.NoQuorum, true)
}

// The three cache nodes are each other's partners, so some pieces have no copy on the server.
func TestHoldersRestartAndLeave(t *testing.T) {
	testutil.Slow(t)
	c := newSavingCluster(t, devcluster.Config{Nodes: 1}, 3)
	c.origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	c.save("step-1")

	// One cache node may restart, but not all of them.
	c.run("drain", "2", "--leaders-only", "--yes")
	var refusals []result
	for _, node := range []string{"3", "4"} {
		if r := c.kvctl(t, "drain", node, "--leaders-only", "--yes", "--wait=10s"); r.code != 0 {
			refusals = append(refusals, r)
		}
	}
	require.NotEmpty(t, refusals)
	require.Equal(t, 5, refusals[0].code)
	require.Contains(t, refusals[0].stderr, "the last copy of writes to runs")
	for _, node := range []string{"2", "3", "4"} {
		c.run("drain", node, "--undo")
	}

	require.False(t, c.reports(health.LackingCopies))
	require.NoError(t, c.Node(2).Kill())
	c.awaitReport(health.LackingCopies, true)
	c.restart(t, 2)
	c.awaitReport(health.LackingCopies, false)

	// Only the server survives, and it gets all pieces from nodes that are drained or repaired in time.
	c.run("drain", "2", "--yes")
	c.awaitNoCopies(2)
	require.NoError(t, c.Node(2).Kill())
	require.NoError(t, c.Node(3).Kill())
	c.awaitReport(health.LackingCopies, true)
	c.awaitReport(health.LackingCopies, false)
	require.NoError(t, c.Node(4).Kill())
	c.origin.SetFaults(s3test.Faults{})
	c.run("-n", "runs", "flush")
	c.requireSaved("step-1")

	c.restart(t, 4)
	c.run("-n", "runs", "del", "--prefix", "step-1/")
	c.run("-n", "runs", "flush")
	c.awaitNoCopies(1, 4)
}

// A drain waits for the leader of each writable namespace, so that must report even if it has never had a write.
func TestRollingRestartWithIdleNamespace(t *testing.T) {
	testutil.Slow(t)
	c := startWritable(t, devcluster.Config{Nodes: 3})
	for _, n := range c.Nodes() {
		require.NoError(t, n.Kill())
	}
	c.restartAll(t)
	for _, n := range c.Nodes() {
		c.awaitHealth(t, health.Healthy, 4)
		node := fmt.Sprint(n.ID)
		c.run("drain", node, "--leaders-only", "--yes", "--wait=30s")
		require.NoError(t, n.Kill())
		c.restart(t, n.ID)
		c.run("drain", node, "--undo")
	}
}

func TestRollbackAfterHoldersAreLost(t *testing.T) {
	testutil.Slow(t)
	c := newSavingCluster(t, devcluster.Config{Nodes: 1}, 3)
	c.save("step-1")
	c.run("-n", "runs", "flush")
	require.Contains(t, c.inRuns("resolve", "--rollback").stdout, "nothing to roll back")

	c.origin.SetFaults(s3test.Faults{ReadOnly: true})
	c.save("step-2")
	c.run("-n", "runs", "del", "--prefix", "step-1/")
	for _, n := range c.Nodes()[1:] {
		require.NoError(t, n.Kill())
	}
	c.origin.SetFaults(s3test.Faults{})
	c.awaitReport(health.ValueLost, true)

	const remedy = "step-2/ --rollback"
	c.inRuns("flush").failed(t, 1, `"step-2/rank-`, remedy)
	c.inRuns("put", "new", "value").failed(t, 1, remedy)
	require.False(t, c.uploaded("step-2/done"))

	asked := c.inRuns("resolve", "--rollback")
	require.Equal(t, 2, asked.code, asked.text())
	require.Contains(t, asked.stderr, "delete  step-1/done\n")
	firstLine, _, _ := strings.Cut(asked.stderr, "\n")
	require.Regexp(t, `^write +step-2/rank-\d+ \(.*, lost\)$`, firstLine)
	lost := strings.Fields(firstLine)[1]
	c.inRuns("get", lost).failed(t, 1, lost)

	c.run("-n", "runs", "resolve", "--rollback", "--yes")
	c.requireSaved("step-1")
	for _, key := range []string{lost, "step-2/done"} {
		_, err := c.runs.Stat(t.Context(), []byte(key))
		require.ErrorIs(t, err, kvd.ErrNotFound)
		require.False(t, c.uploaded(key))
	}
	require.Empty(t, c.bucket.Uploads())

	_, err := c.runs.Put(t.Context(), []byte("step-2/done"), nil)
	require.ErrorIs(t, err, kvd.ErrFenced)
	c.awaitReport(health.FencedClients, true)
	require.NoError(t, c.runs.Close())
	c.runs = c.dial(t, func(cfg *core.Config) { cfg.Namespace = "runs" })

	c.joinCache(1)
	c.save("step-3")
	c.inRuns("flush").failed(t, 1, lost, "--acknowledge")
	c.run("-n", "runs", "resolve", "--acknowledge")
	c.run("-n", "runs", "flush")
	c.requireSaved("step-3")
	c.awaitHealth(t, health.Healthy, 4)
}

func TestSaveGoesAroundAPausedHolder(t *testing.T) {
	testutil.Slow(t)
	c := newSavingCluster(t, devcluster.Config{Nodes: 1}, 3)
	c.save("step-1")
	require.NoError(t, c.Node(3).Signal(syscall.SIGSTOP))
	c.save("step-2")
	c.run("-n", "runs", "flush")
	c.requireSaved("step-1")
	c.requireSaved("step-2")
}

func TestKilledWriterLeavesNoCopies(t *testing.T) {
	testutil.Slow(t)
	c := newSavingCluster(t, devcluster.Config{Nodes: 1}, 1)
	writer := exec.Command(kvctlBin, "-n", "runs", "put", "model.pt", "-")
	writer.Env = append(os.Environ(), c.env()...)
	stdin, err := writer.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, writer.Start())
	_, err = stdin.Write(contentsOf("model.pt", 80<<20)) // a sealed piece, and an open one
	require.NoError(t, errors.Join(err, writer.Process.Kill()))
	require.Error(t, writer.Wait())
	require.NotEmpty(t, c.copiesOn(1))
	require.NotEmpty(t, c.copiesOn(2))

	c.awaitNoCopies(1, 2)
	_, err = c.runs.Stat(t.Context(), []byte("model.pt"))
	require.ErrorIs(t, err, kvd.ErrNotFound)
}
