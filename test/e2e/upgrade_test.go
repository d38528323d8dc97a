//go:build e2e && upgrade

package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testenv"
)

var pythonFlag = flag.String("python", "python3", "an interpreter that has PyTorch and uv")

// A release is one build of the programs.
type release struct {
	kvd, kvctl string
	protocol   compat.Range // zero for the baseline
}

func runBuildTool(t *testing.T, dir, program string, args ...string) {
	t.Helper()
	cmd := exec.Command(program, args...)
	cmd.Dir = dir
	// Coverage counters of the baseline would refer to other lines.
	cmd.Env = append(testenv.Original(), "GOFLAGS="+os.Getenv("GOFLAGS")+" -coverpkg= -cover=false")
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// buildRelease builds a source tree. With -trimpath, only the packages that differ from this
// tree's are compiled.
func buildRelease(t *testing.T, tree, ldflags string) release {
	bin := tempDir(t)
	runBuildTool(t, tree, "go", "build", "-trimpath", "-buildvcs=false", "-ldflags=-s "+ldflags, "-o", bin,
		"./cmd/kvd", "./cmd/kvctl")
	return release{kvd: filepath.Join(bin, "kvd"), kvctl: filepath.Join(bin, "kvctl")}
}

// buildNext links this tree as a release that has the given protocol versions.
func buildNext(t *testing.T, protocol compat.Range) release {
	const set = " -X " + module + "/internal/base/"
	r := buildRelease(t, moduleRoot, set+"buildinfo.commit=next"+set+"compat.protocol="+protocol.Encode())
	r.protocol = protocol
	return r
}

func TestUpgrade(t *testing.T) {
	tree := os.Getenv("BASELINE")
	require.NotEmpty(t, tree, "run make test-upgrade")
	old := buildRelease(t, tree, "")
	packages := tempDir(t)
	runBuildTool(t, tree, *pythonFlag, "-m", "uv", "pip", "install", "--no-deps", "--target", packages, "./python")

	own := compat.Protocol
	t.Run("this build", func(t *testing.T) { testRollingUpgrade(t, old, buildNext(t, own), packages) })
	t.Run("higher protocol", func(t *testing.T) {
		testRollingUpgrade(t, old, buildNext(t, compat.Range{Min: own.Min, Max: own.Max + 1}), packages)
	})
	t.Run("no common protocol", func(t *testing.T) { testRefusedUpgrade(t, old, buildNext(t, compat.Only(own.Max+1))) })
}

// testRefusedUpgrade checks that an incompatible release can neither use a cluster nor become part of it.
func testRefusedUpgrade(t *testing.T, old, next release) {
	c := newCluster(t, devcluster.Config{Binary: old.kvd})
	refusal := fmt.Sprintf("supports %v; upgrade", next.protocol)
	requireRefused := func(cmd command) result {
		t.Helper()
		r := cmd.run(t)
		require.NotZero(t, r.code, r.text())
		require.Contains(t, r.stderr, refusal)
		return r
	}
	requireRefused(command{bin: next.kvctl, args: []string{"put", "key", "value"}, env: c.env()}).failed(t, 1)
	requireRefused(command{bin: next.kvctl, args: []string{"namespace", "create", "new"}, env: c.env()}).failed(t, 1)

	ctx, cancel := withTimeout(stopTimeout)
	defer cancel()
	n := c.Node(3)
	require.NoError(t, n.Stop(ctx))
	requireRefused(command{bin: next.kvd, args: n.Args()})
	requireRefused(command{bin: next.kvd, args: withFlags(n.Args(), "--data-dir", tempDir(t))})
	c.restart(t, n.ID)
	c.awaitCaughtUp(t, n.ID)
}

// testRollingUpgrade upgrades a cluster under load, while a job imports kvd from packages. No request
// may fail. While versions are mixed, nodes of either version must be able to lead, install snapshots
// from the other version and serve the other version's kvctl.
func testRollingUpgrade(t *testing.T, old, next release, packages string) {
	bucket := tempDir(t)
	args := []string{"--store=file://" + bucket, "--state=file://" + bucket + "/state"}
	c := newCluster(t, devcluster.Config{Binary: old.kvd, Args: args})
	reader, _ := c.token(t, "reader", "default:read")
	job := startTrainingJob(t, c, packages, bucket)
	job.awaitProgress(t) // Beside the load, importing PyTorch can take a minute.
	tools := map[string]string{"baseline": old.kvctl, "next": next.kvctl}
	// Each version of kvctl reads all earlier writes and writes one more key.
	written := map[string]string{}
	useTools := func(step string, upgraded uint64) {
		t.Helper()
		for name, tool := range tools {
			for key, value := range written {
				r := succeeded(t, command{bin: tool, args: []string{"get", key}, env: c.env()}.run(t))
				require.Equal(t, value, r.stdout, "%s kvctl, %s: get %s", name, step, key)
			}
			key, value := "tool/"+name+"/"+step, "by "+name+" kvctl "+step
			succeeded(t, command{bin: tool, args: []string{"put", key, value}, env: c.env()}.run(t))
			written[key] = value
			r := succeeded(t, command{bin: tool, args: []string{"status"}, env: c.env()}.run(t))
			require.Len(t, regexp.MustCompile(`:\d+\W+serving`).FindAllString(r.stdout, -1), 3, r.stdout)
			progress := fmt.Sprintf("next (protocol %d) on %d node", next.protocol.Max, upgraded)
			require.Equal(t, upgraded == 1 || upgraded == 2, strings.Contains(r.stdout, progress), r.stdout)

			r = command{bin: tool, args: []string{"--token-file", reader, "get", key}, env: c.env()}.run(t)
			require.Equal(t, value, succeeded(t, r).stdout)
			r = command{bin: tool, args: []string{"--token-file", reader, "put", key, "denied"}, env: c.env()}.run(t)
			require.Equal(t, 6, r.code, r.text())
		}
	}
	inTime := func(cfg *core.Config) { cfg.CallTimeout = 5 * time.Second }
	values := fill(t, c.dial(t, nil), "held", 200, 1500)
	r := startReaders(t, values, c.dial(t, overTransport("shm")), c.dial(t, overTransport("tcp")),
		c.dial(t, overTransport("grpc")))
	l := startLoad(t, "load", c.dial(t, inTime), c.dial(t, func(cfg *core.Config) {
		cfg.Transport = "tcp"
		inTime(cfg)
	}))
	awaitProgress := func() {
		t.Helper()
		l.awaitProgress(t)
		job.awaitProgress(t)
	}
	awaitProgress()
	useTools("before", 0)

	change := func(id uint64, to string) {
		t.Helper()
		ctx, cancel := withTimeout(stopTimeout)
		defer cancel()
		require.NoError(t, c.Node(id).Stop(ctx))
		awaitProgress()
		c.Node(id).SetBinary(to)
		c.restart(t, id)
		c.awaitCaughtUp(t, id)
		awaitProgress()
	}
	for _, n := range c.Nodes() {
		change(n.ID, next.kvd)
		if n.ID == 3 {
			break
		}
		c.setLeader(t, n.ID) // Make the upgraded node the leader.
		awaitProgress()
		c.setLeader(t, 3) // Node 3 still runs the old version.
		awaitProgress()
		useTools(fmt.Sprintf("with %d of 3", n.ID), n.ID)
		c.checkTokens(t, n.ID, fmt.Sprint("next-", n.ID))
		c.checkTokens(t, 3, fmt.Sprint("baseline-", n.ID))
		if n.ID == 2 { // Make the old and new versions each send a snapshot to the other.
			l.pause()
			c.setLeader(t, 1)
			c.forceSnapshot(t, 3)
			c.setLeader(t, 3)
			c.forceSnapshot(t, 2)
			l.resume()

			// Until the last server is upgraded, a node can be rolled back and upgraded again.
			change(2, old.kvd)
			c.setLeader(t, 2)
			awaitProgress()
			change(2, next.kvd)
		}
	}
	useTools("after", 3)

	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	c.Cluster.SetBinary(next.kvd)
	_, err := c.Join(ctx)
	require.NoError(t, err)
	awaitActive(t, c, 4)
	awaitProgress()

	r.requireNoErrors(t)
	l.pause()
	job.finish(t) // Beside the load, unloading PyTorch can take half a minute.
	require.Empty(t, l.errors(), "puts failed or had an unknown outcome")
	l.verify(t, c.dial(t, nil))
	checkValues(t, c.dial(t, nil), values)
	t.Logf("%d gets and %d puts, none failed", r.gets.Load(), l.acked.Load())
}

// checkTokens creates and revokes a token while the given node leads the meta group.
func (c *cluster) checkTokens(t *testing.T, leader uint64, name string) {
	t.Helper()
	c.setMetaLeader(t, leader)
	file := filepath.Join(c.dir, name+".token")
	awaitCode := func(what string, code int) {
		await(t, what, func() error {
			if r := c.as(t, file, "get", "tool/next/before"); r.code != code {
				return errors.New(r.text())
			}
			return nil
		})
	}
	r := succeeded(t, c.kvctl(t, "-o", "json", "token", "create", name, "--file", file, "--grant", "default:read"))
	var token struct{ ID string }
	require.NoError(t, json.Unmarshal([]byte(r.stdout), &token))
	awaitCode("the new token is accepted", 0)
	succeeded(t, c.kvctl(t, "token", "revoke", token.ID))
	awaitCode("the revoked token is refused", 6)
}

// awaitCaughtUp waits until a node has applied everything that was committed before the call.
func (c *cluster) awaitCaughtUp(t testing.TB, id uint64) {
	t.Helper()
	a := c.admin(t)
	forEachShard := func(f func(node uint64, s *kvdv1.ShardReplica)) error {
		ctx, cancel := withTimeout(10 * time.Second)
		defer cancel()
		nodes, err := a.Status(ctx)
		for _, n := range nodes {
			err = errors.Join(err, n.Err)
			for _, s := range n.Status.GetShards() {
				f(n.NodeID, s)
			}
		}
		return err
	}
	var want map[uint32]uint64
	await(t, "all nodes report their commit indexes", func() error {
		want = map[uint32]uint64{}
		return forEachShard(func(_ uint64, s *kvdv1.ShardReplica) {
			want[s.GetShard()] = max(want[s.GetShard()], s.GetCommit())
		})
	})
	await(t, fmt.Sprintf("node %d has caught up", id), func() (behind error) {
		err := forEachShard(func(node uint64, s *kvdv1.ShardReplica) {
			if node == id && s.GetApplied() < want[s.GetShard()] {
				behind = fmt.Errorf("shard %d has applied index %d, want at least %d",
					s.GetShard(), s.GetApplied(), want[s.GetShard()])
			}
		})
		return errors.Join(behind, err)
	})
}

// forceSnapshot stops a node until the others have compacted log entries that it needs, then
// restarts it and checks that it installs a snapshot.
func (c *cluster) forceSnapshot(t testing.TB, id uint64) {
	t.Helper()
	cl, a := c.dial(t, nil), c.admin(t)
	indexes := func() (applied, first map[uint32]uint64) {
		applied, first = map[uint32]uint64{}, map[uint32]uint64{}
		ctx, cancel := withTimeout(10 * time.Second)
		defer cancel()
		nodes, _ := a.Status(ctx) // The stopped node is expected to be unreachable.
		for _, n := range nodes {
			for _, s := range n.Status.GetShards() {
				applied[s.GetShard()] = max(applied[s.GetShard()], s.GetApplied())
				if had, ok := first[s.GetShard()]; n.NodeID != id && (!ok || s.GetFirstIndex() < had) {
					first[s.GetShard()] = s.GetFirstIndex()
				}
			}
		}
		return applied, first
	}
	ctx, cancel := withTimeout(stopTimeout)
	defer cancel()
	require.NoError(t, c.Node(id).Stop(ctx))
	at, _ := indexes()
	// Overwrite one key to grow the log while keeping the snapshot small.
	value := []byte(valueOf("bulk", 512<<10))
	await(t, "the running nodes compact a log", func() error {
		var wg sync.WaitGroup
		errs := make([]error, 4)
		for w := range errs {
			wg.Go(func() {
				for range 4 {
					_, err := cl.Put(context.Background(), []byte("bulk"), value)
					errs[w] = errors.Join(errs[w], err)
				}
			})
		}
		wg.Wait()
		_, first := indexes()
		for shard, index := range first {
			if index > at[shard]+1 {
				return errors.Join(errs...)
			}
		}
		return errors.Join(append(errs,
			fmt.Errorf("logs are not compacted yet: first indexes are %v, the stopped node's indexes are %v", first, at))...)
	})
	before := len(c.logOf(t, id))
	c.restart(t, id)
	c.awaitCaughtUp(t, id)
	require.Contains(t, c.logOf(t, id)[before:], "installing snapshot")
}

// setMetaLeader transfers leadership of the meta group to a node.
func (c *cluster) setMetaLeader(t testing.TB, id uint64) {
	t.Helper()
	a := c.admin(t)
	await(t, fmt.Sprintf("node %d leads the meta group", id), func() error {
		ctx, cancel := withTimeout(10 * time.Second)
		defer cancel()
		nodes, err := a.Status(ctx)
		for _, n := range nodes {
			for _, s := range n.Status.GetShards() {
				if n.NodeID == id && s.GetShard() == 0 && s.GetLeaderNode() == id {
					return nil
				}
			}
		}
		return errors.Join(errors.New("another node is the leader"), err, a.TransferLeader(ctx, 0, id))
	})
}
