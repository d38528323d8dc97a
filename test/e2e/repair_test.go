//go:build e2e

package e2e

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/corrupt"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var corruptions = flag.Int("corruptions", len(corrupt.FileTypes), "number of rounds of TestSeededCorruption")

// damageRun damages one node after another in a three-node cluster.
type damageRun struct {
	*cluster
	t      *testing.T
	client *core.Client
	values map[string]string // every acknowledged write
}

func newDamageRun(t *testing.T) *damageRun {
	c := newCluster(t, devcluster.Config{})
	return &damageRun{cluster: c, t: t, client: c.dial(t, nil), values: map[string]string{}}
}

// write stores both small values, which go to Pebble, and large ones, which go to the value log.
func (r *damageRun) write() {
	maps.Copy(r.values, fill(r.t, r.client, fmt.Sprint(len(r.values)), 30, 300))
	maps.Copy(r.values, fill(r.t, r.client, fmt.Sprint(len(r.values)), 2, 10_000))
}

func (r *damageRun) stop(id uint64) {
	ctx, cancel := withTimeout(stopTimeout)
	defer cancel()
	require.NoError(r.t, r.Node(id).Stop(ctx))
}

// round runs one damage experiment. It damages the given node while it holds writes that a second
// node has missed. It restarts those two nodes before the third, so that undetected damage could
// lose the writes. The damage callback receives the data directory and an older copy of it. round
// reports whether the node detected the damage.
func (r *damageRun) round(id uint64, damage func(dir, older string)) (detected bool) {
	t, n, lagging, intact := r.t, r.Node(id), id%3+1, (id+1)%3+1
	r.write()
	r.stop(id) // a clean shutdown flushes the memtables to SSTables
	older := copyOf(t, n.DataDir)
	r.restart(t, id)
	r.awaitHealth(t, health.Healthy, shards)
	r.stop(lagging)
	r.write()
	require.NoError(t, r.Kill())
	damage(n.DataDir, older)
	require.NoError(t, os.RemoveAll(older))

	from := len(r.logOf(t, id))
	logged := func(text string) bool { return strings.Contains(r.logOf(t, id)[from:], text) }
	require.NoError(t, n.Start())
	r.restart(t, lagging)
	await(t, "the node waits for a repair or forms a quorum", func() error {
		if logged("data is damaged") || logged("waiting to join") {
			return nil
		}
		if report, out := r.health(t); report.Serving == 0 {
			return errors.New(out.text())
		}
		return nil
	})
	r.restart(t, intact)
	// kvctl cluster verify reads every file, so no undetected damage is left for the next round.
	await(t, "the cluster is healthy and verified", func() error {
		if left, _ := os.ReadDir(filepath.Join(n.DataDir, "damaged")); len(left) > 0 {
			return errors.New("the damaged data has not been deleted")
		}
		for _, check := range []string{"health", "verify"} {
			if out := r.kvctl(t, "cluster", check); out.code != 0 {
				return errors.New(out.text())
			}
		}
		return nil
	})
	checkValues(t, r.client, r.values)
	return logged("data is damaged")
}

// TestSeededCorruption flips a bit in or truncates each type of file. The cluster must keep every
// acknowledged write and return to healthy by itself.
func TestSeededCorruption(t *testing.T) {
	testutil.Slow(t)
	r, rng := newDamageRun(t), rand.New(rand.NewPCG(testutil.Seed(t), 0))
	repaired := 0
	for i := range *corruptions {
		pattern, name, edit := corrupt.FileTypes[i%len(corrupt.FileTypes)], "bit flip", corrupt.FlipBit
		if rng.IntN(3) == 0 {
			name, edit = "truncation", corrupt.Truncate
		}
		if r.round(rng.Uint64N(3)+1, func(dir, _ string) {
			where, err := corrupt.File(dir, pattern, edit, rng)
			require.NoError(t, err)
			t.Logf("round %d: %s in %s", i, name, cmp.Or(where, "no file, because none matches "+pattern))
		}) {
			repaired++
		}
	}
	t.Logf("%d rounds, %d nodes rebuilt, all %d writes intact", *corruptions, repaired, len(r.values))
}

func TestWipedAndRolledBackNodes(t *testing.T) {
	testutil.Slow(t)
	r := newDamageRun(t)
	r.round(1, func(dir, _ string) { require.NoError(t, os.RemoveAll(dir)) })
	require.True(t, r.round(3, func(dir, older string) {
		require.NoError(t, errors.Join(os.RemoveAll(dir), os.Rename(older, dir)))
	}))
}

// TestRepairWhileRunning checks that a running node recovers from disk damage without being
// restarted by a process supervisor.
func TestRepairWhileRunning(t *testing.T) {
	testutil.Slow(t)
	r := newDamageRun(t)
	r.write()
	r.awaitConverged(t)
	r.stop(2)
	r.restart(t, 2)
	r.awaitHealth(t, health.Healthy, shards)
	_, err := corrupt.File(r.Node(2).DataDir, "values/*", func([]byte, int) []byte {
		return nil
	}, rand.New(rand.NewPCG(1, 1)))
	require.NoError(t, err)
	require.NotZero(t, r.kvctl(t, "cluster", "verify").code)
	r.awaitHealth(t, health.Healthy, shards)
	awaitVoters(t, r.cluster, 3, 2)
	checkValues(t, r.client, r.values)
}

// TestRecoveryRunbook runs the commands of the guide to failures after two of three nodes are lost.
func TestRecoveryRunbook(t *testing.T) {
	guide, err := os.ReadFile(filepath.Join(moduleRoot, "docs/operating/failures.md"))
	require.NoError(t, err)
	blocks := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(string(guide), -1)
	require.Len(t, blocks, 4)
	r := newDamageRun(t)
	run := func(block int) result {
		return command{
			bin: "/bin/sh", args: []string{"-ec", strings.ReplaceAll(blocks[block][1], "/var/lib/kvd", r.Node(2).DataDir)},
			env: append(r.env(), "PATH="+filepath.Dir(kvdBin)+":"+os.Getenv("PATH"), "KVD_ENDPOINTS="+r.Node(2).Address),
		}.run(t)
	}
	// Replace node 1 first, so that the Raft logs of node 2, the only node that will keep its data,
	// contain membership changes.
	require.NoError(t, errors.Join(r.Node(1).Kill(), os.RemoveAll(r.Node(1).DataDir)))
	r.restart(t, 1)
	awaitVoters(t, r.cluster, 3, 1)
	r.write()
	attributes := writeAttributed(t, r.client)
	r.awaitConverged(t)
	require.NoError(t, errors.Join(r.Kill(), os.RemoveAll(r.Node(1).DataDir), os.RemoveAll(r.Node(3).DataDir)))

	require.Contains(t, succeeded(t, run(0)).stdout, "1-4")
	succeeded(t, run(1))
	t.Log(succeeded(t, run(2)).stdout)
	r.restartAll(t)
	awaitVoters(t, r.cluster, 3)
	await(t, "the cluster is healthy", func() error {
		if out := run(3); out.code != 0 {
			return errors.New(out.text())
		}
		return nil
	})
	require.NoError(t, r.Node(2).Kill())
	checkValues(t, r.dial(t, nil), r.values)
	attributes.check(t, r.dial(t, nil))
}
