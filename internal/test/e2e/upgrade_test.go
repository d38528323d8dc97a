//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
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
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/internal/test/testenv"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// upgradeFrom is the file that names the baseline commit of the upgrade tests.
const upgradeFrom = "testdata/upgrade-from"

// binaries holds the executable paths of one version.
type binaries struct{ kvd, kvctl string }

// buildBaseline builds the commit named in upgradeFrom. It passes -trimpath so that Go's build
// cache is reused even though each test run builds in a new temporary directory.
func buildBaseline(t testing.TB) binaries {
	t.Helper()
	b, err := os.ReadFile(upgradeFrom)
	require.NoError(t, err)
	commit := strings.TrimSpace(regexp.MustCompile(`(?m)^#.*$`).ReplaceAllString(string(b), ""))
	require.Regexp(t, `^[0-9a-f]{40}$`, commit, "%s must contain one full commit hash", upgradeFrom)
	dir := tempDir(t)
	tree, bin := filepath.Join(dir, "tree"), filepath.Join(dir, "bin")
	run := func(in, name string, args ...string) (string, error) {
		cmd := exec.Command(name, args...)
		cmd.Dir = in
		cmd.Env = testenv.Original()
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	out, err := run(moduleRoot, "git", "cat-file", "-e", commit+"^{commit}")
	require.NoError(t, err, "baseline commit %s not found (%s); run git fetch --unshallow or update internal/test/e2e/%s",
		commit, strings.TrimSpace(out), upgradeFrom)
	out, err = run(moduleRoot, "git", "archive", "--prefix=tree/", "--output", tree+".tar", commit)
	require.NoError(t, err, out)
	out, err = run(dir, "tar", "-xf", "tree.tar")
	require.NoError(t, err, out)
	args := []string{"build", "-trimpath", "-buildvcs=false", "-ldflags", "-X main.version=earlier -X main.commit=" +
		commit[:12], "-o", bin + string(filepath.Separator)}
	args = append(args, "-cover=false") // Its counters would refer to other lines.
	if os.Getenv("KVD_E2E_RACE") == "1" {
		args = append(args, "-race")
	}
	out, err = run(tree, "go", append(args, "./cmd/kvd", "./cmd/kvctl")...)
	require.NoError(t, err, "build commit %s from internal/test/e2e/%s: %s", commit, upgradeFrom, out)
	return binaries{filepath.Join(bin, "kvd"), filepath.Join(bin, "kvctl")}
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

// TestUpgrade performs a rolling upgrade from the baseline commit under load. No request may fail.
// While versions are mixed, nodes of either version must be able to lead, install snapshots from
// the other version and serve the other version's kvctl.
func TestUpgrade(t *testing.T) {
	testutil.Slow(t)
	old := buildBaseline(t)
	c := newCluster(t, devcluster.Config{Binary: old.kvd})
	tools := map[string]string{"earlier": old.kvctl, "this": kvctlBin}
	// Each version of kvctl reads all earlier writes and writes one more key.
	written := map[string]string{}
	useTools := func(step string) {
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
			require.Equal(t, 3, strings.Count(r.stdout, "serving"), r.stdout)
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
	l.awaitProgress(t)
	useTools("before")

	change := func(id uint64, to string) {
		t.Helper()
		ctx, cancel := withTimeout(stopTimeout)
		defer cancel()
		require.NoError(t, c.Node(id).Stop(ctx))
		l.awaitProgress(t)
		c.Node(id).SetBinary(to)
		c.restart(t, id)
		c.awaitCaughtUp(t, id)
		l.awaitProgress(t)
	}
	for _, n := range c.Nodes() {
		change(n.ID, kvdBin)
		if n.ID == 3 {
			break
		}
		c.setLeader(t, n.ID) // Make the upgraded node the leader.
		l.awaitProgress(t)
		c.setLeader(t, 3) // Node 3 still runs the old version.
		l.awaitProgress(t)
		useTools(fmt.Sprintf("with %d of 3", n.ID))
		if n.ID == 2 { // Make the old and new versions each send a snapshot to the other.
			l.pause()
			c.setLeader(t, 1)
			c.forceSnapshot(t, 3)
			c.setLeader(t, 3)
			c.forceSnapshot(t, 2)
			l.resume()
		}
	}
	useTools("after")

	// A node can be rolled back and upgraded again.
	change(2, old.kvd)
	c.setLeader(t, 2)
	l.awaitProgress(t)
	change(2, kvdBin)

	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	c.Cluster.SetBinary(kvdBin)
	_, err := c.Join(ctx)
	require.NoError(t, err)
	awaitActive(t, c, 4)
	l.awaitProgress(t)

	r.requireNoErrors(t)
	l.pause()
	require.Empty(t, l.errors(), "puts failed or had an unknown outcome")
	l.verify(t, c.dial(t, nil))
	checkValues(t, c.dial(t, nil), values)
	t.Logf("%d gets and %d puts, none failed", r.gets.Load(), l.acked.Load())
}

// TestUpgradeTokens performs a rolling upgrade. Existing tokens must keep
// working, and either version must be able to create and revoke tokens as the meta group leader.
func TestUpgradeTokens(t *testing.T) {
	testutil.Slow(t)
	old := buildBaseline(t)
	s := newCluster(t, devcluster.Config{Binary: old.kvd})
	as := func(tool, token string, args ...string) result {
		t.Helper()
		return command{bin: tool, args: append([]string{"--token-file", token}, args...), env: s.env()}.run(t)
	}
	reads, _ := s.token(t, "reads", "default:read")
	writes, _ := s.token(t, "writes", "default:write")
	works := func(step string) {
		t.Helper()
		for name, tool := range map[string]string{"earlier": old.kvctl, "this": kvctlBin} {
			key := "key/" + name + "/" + step
			succeeded(t, as(tool, writes, "put", key, step))
			require.Equal(t, step, succeeded(t, as(tool, reads, "get", key)).stdout)
			r := as(tool, reads, "put", key, "not allowed")
			require.Equal(t, 6, r.code, r.text())
		}
	}
	made := 0
	tokens := func(leads uint64) {
		t.Helper()
		s.setMetaLeader(t, leads)
		made++
		name := fmt.Sprintf("made-%d", made)
		file, id := s.token(t, name, "default:read")
		await(t, "the new token is accepted", func() error {
			if r := as(kvctlBin, file, "get", "key/this/before"); r.code != 0 {
				return errors.New(r.text())
			}
			return nil
		})
		succeeded(t, s.kvctl(t, "token", "revoke", id))
		await(t, "the revoked token is refused", func() error {
			if r := as(kvctlBin, file, "get", "key/this/before"); r.code != 6 {
				return errors.New(r.text())
			}
			return nil
		})
	}
	works("before")
	for _, n := range s.Nodes() {
		ctx, cancel := withTimeout(stopTimeout)
		defer cancel()
		require.NoError(t, s.Node(n.ID).Stop(ctx))
		s.Node(n.ID).SetBinary(kvdBin)
		s.restart(t, n.ID)
		s.awaitCaughtUp(t, n.ID)
		works(fmt.Sprintf("with %d of 3", n.ID))
		tokens(n.ID) // The upgraded node leads the meta group.
		if n.ID < 3 {
			tokens(3) // Node 3 still runs the old version.
		}
	}
}

func read(t testing.TB, file string) string {
	t.Helper()
	b, err := os.ReadFile(file)
	require.NoError(t, err)
	return string(b)
}

// TestNewerDirectory checks that a data directory in a newer format is rejected and left unchanged.
func TestNewerDirectory(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{Nodes: 1})
	values := fill(t, c.dial(t, nil), "held", 20, 500)
	n := c.Node(1)
	ctx, cancel := withTimeout(stopTimeout)
	defer cancel()
	require.NoError(t, n.Stop(ctx))
	for _, x := range []struct {
		name  string
		newer func(t *testing.T, dir string)
		words []string
	}{
		{
			name: "cluster.json",
			newer: func(t *testing.T, dir string) {
				file := filepath.Join(dir, "cluster.json")
				require.NoError(t, os.WriteFile(file, []byte(`{"format": 99, "node": {"id": 1}}`), 0o600))
			},
			words: []string{"cluster.json has format 99"},
		},
		{
			name: "replicas.json",
			newer: func(t *testing.T, dir string) {
				file := filepath.Join(dir, "replicas.json")
				require.NoError(t, os.WriteFile(file, []byte(`{"format": 99, "replicas": [1, 2]}`), 0o600))
			},
			words: []string{"replicas.json has format 99"},
		},
		{
			name: "stores",
			newer: func(t *testing.T, dir string) {
				require.NoError(t, os.WriteFile(filepath.Join(dir, "FORMAT"), []byte("kvd-engine 99\n"), 0o600))
			},
			words: []string{"format 99", "run the newer kvd"},
		},
		{
			name:  "Pebble log store",
			newer: newerPebble("log"),
			words: []string{"was written with Pebble's format", "run the newer kvd"},
		},
		{
			name:  "Pebble state store",
			newer: newerPebble("state"),
			words: []string{"was written with Pebble's format", "run the newer kvd"},
		},
	} {
		t.Run(x.name, func(t *testing.T) {
			dir := copyOf(t, n.DataDir)
			x.newer(t, dir)
			before := filesIn(t, dir)
			command{bin: kvdBin, args: withFlags(n.Args(), "--data-dir", dir)}.run(t).startFailed(t, 4, append(x.words, dir)...)
			after := filesIn(t, dir)
			for name := range before {
				require.True(t, before[name] == after[name], "%s was changed", name)
			}
			require.Len(t, after, len(before))
		})
	}
	c.restart(t, 1)
	checkValues(t, c.dial(t, nil), values)
}

// newerPebble returns a function that marks the named Pebble database as written by a future
// version of Pebble.
func newerPebble(store string) func(*testing.T, string) {
	return func(t *testing.T, dir string) {
		files, err := filepath.Glob(filepath.Join(dir, store, "marker.format-version.*"))
		require.NoError(t, err)
		require.Len(t, files, 1)
		newer := strings.TrimSuffix(files[0], filepath.Ext(files[0])) + ".999"
		require.NoError(t, os.Rename(files[0], newer))
	}
}

// filesIn returns the file contents of a data directory by path, except for the files that every
// start rewrites.
func filesIn(t *testing.T, dir string) map[string]string {
	t.Helper()
	all := map[string]string{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() && d.Name() != "LOCK" && d.Name() != "RUNNING" {
			all[path] = read(t, path)
		}
		return err
	}))
	require.NotEmpty(t, all)
	return all
}
