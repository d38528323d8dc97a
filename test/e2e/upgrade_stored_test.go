//go:build e2e && upgrade

package e2e

import (
	"bufio"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testenv"
)

// TestUpgradeOfStoredData kills a cluster of each earlier version while it is writing, and checks that this
// build opens its data directories, its backup and its state.
func TestUpgradeOfStoredData(t *testing.T) {
	fillSource, err := filepath.Abs("testdata/fill/main.go")
	require.NoError(t, err)
	for _, version := range earlierVersions(t) {
		t.Run(version, func(t *testing.T) {
			tree := releaseTree(t, version)
			old := buildRelease(t, tree, "")
			fill := filepath.Join(tempDir(t), "fill")
			runBuildTool(t, tree, "go", "build", "-ldflags=-s", "-o", fill, fillSource)
			t.Run("first cluster", func(t *testing.T) { testStoredData(t, startOldCluster(t, old), fill) })
			t.Run("successor", func(t *testing.T) {
				c := startOldCluster(t, old)
				c.replaceBySuccessor(t)
				testStoredData(t, c, fill)
			})
		})
	}
}

// earlierVersions returns the numbers in .ci/releases, oldest first.
func earlierVersions(t *testing.T) []string {
	var versions []string
	for line := range strings.Lines(read(t, filepath.Join(moduleRoot, ".ci/releases"))) {
		if !strings.HasPrefix(line, "#") {
			versions = append(versions, strings.Fields(line)[0])
		}
	}
	require.NotEmpty(t, versions)
	return versions
}

// releaseTree returns a directory with the source of a version, such as "0.2.0".
func releaseTree(t *testing.T, version string) string {
	cmd := exec.Command(filepath.Join(moduleRoot, "test/framework/tools/release-tree.sh"), version)
	cmd.Env = testenv.Original()
	cmd.Stderr = os.Stderr
	tree, err := cmd.Output()
	require.NoError(t, err)
	return strings.TrimSpace(string(tree))
}

// An oldCluster has been started with a released build.
type oldCluster struct {
	*cluster
	release release
	// bucket has the state and a dataset, and runs is the origin of the checkpoints.
	bucket, runs string
}

func (c *oldCluster) stores() []string {
	return []string{"--store=file://" + c.bucket, "--store=file://" + c.runs}
}

func startOldCluster(t *testing.T, old release) *oldCluster {
	dir := tempDir(t)
	c := &oldCluster{release: old, bucket: dir + "/bucket", runs: dir + "/runs"}
	require.NoError(t, os.MkdirAll(c.bucket+"/data", 0o755))
	require.NoError(t, os.MkdirAll(c.bucket+"/scratch", 0o755))
	require.NoError(t, os.MkdirAll(c.runs, 0o755))
	require.NoError(t, os.WriteFile(c.bucket+"/data/sample", []byte("cat"), 0o644))
	args := append(c.stores(), "--state=file://"+c.bucket+"/state", "--state-lease=2s", "--lock-ttl=2s",
		"--flush-timeout=1s")
	nodes, err := startNodes(tempDir(t), creds, devcluster.Config{Binary: old.kvd, Args: args})
	require.NoError(t, err)
	c.cluster = nodes
	c.checkAtEnd(t)

	c.jobToken = filepath.Join(dir, "job.token")
	c.oldKvctl(t, "token", "create", "job", "--grant=*:read,write", "--file", c.jobToken)
	c.jobToken = strings.TrimSpace(read(t, c.jobToken))
	c.oldKvctl(t, "namespace", "create", "data", "--origin=file://"+c.bucket+"/data")
	c.oldKvctl(t, "-n", "data", "warm")
	c.oldKvctl(t, "-n", "data", "tag", "run-1")
	c.oldKvctl(t, "namespace", "create", "runs", "--origin=file://"+c.runs, "--writable")
	// The tag now differs from what the bucket has.
	require.NoError(t, os.WriteFile(c.bucket+"/data/later", []byte("dog"), 0o644))
	return c
}

func (c *oldCluster) oldKvctl(t *testing.T, args ...string) {
	t.Helper()
	succeeded(t, command{bin: c.release.kvctl, args: args, env: c.env()}.run(t))
}

// replaceBySuccessor stops the nodes, and starts them again on empty disks.
func (c *oldCluster) replaceBySuccessor(t *testing.T) {
	ctx, cancel := withTimeout(stopTimeout)
	defer cancel()
	require.NoError(t, c.Stop(ctx))
	c.wipe(t)
	c.restartAll(t)
}

func (c *oldCluster) wipe(t *testing.T) {
	for _, n := range c.Nodes() {
		require.NoError(t, os.RemoveAll(n.DataDir))
	}
}

func testStoredData(t *testing.T, c *oldCluster, fill string) {
	// A successor of an older build has only the namespaces with origins.
	c.oldKvctl(t, "namespace", "create", "features", "--evict", "--storage-quota=1GiB")
	c.oldKvctl(t, "namespace", "create", "scratch", "--origin=file://"+c.bucket+"/scratch", "--writable")
	// The checkpoints await upload while their origin is away.
	c.oldKvctl(t, "-n", "runs", "put", "started", "yes")
	c.oldKvctl(t, "-n", "runs", "flush")
	backupDir := tempDir(t)
	require.NoError(t, os.Rename(c.runs, c.runs+".away"))

	f := startFill(t, fill, c.cluster)
	f.await(t, 100)
	inBackup := f.acknowledged()
	c.oldKvctl(t, "backup", backupDir+"/backup")

	// Node 3 falls behind, so that only the others apply the next increments and this drop with the old build.
	require.NoError(t, c.Node(3).Kill())
	c.oldKvctl(t, "namespace", "drop", "scratch", "--yes")
	f.await(t, 100)
	// A clean stop makes the applied state of node 1 durable, whereas node 2 has to replay its log.
	c.stopNode(t, 1)
	c.requireRefusedBesideOldNodes(t, 1)
	c.restart(t, 1)
	f.await(t, 50)
	require.NoError(t, c.Kill())
	written := f.stop()
	require.NoError(t, os.Rename(c.runs+".away", c.runs))
	oldState := copyOf(t, c.bucket+"/state")
	oldDirs := []string{copyOf(t, c.Node(1).DataDir), copyOf(t, c.Node(2).DataDir), copyOf(t, c.Node(3).DataDir)}

	for _, n := range c.Nodes() {
		n.SetBinary(kvdBin)
	}
	c.killDuringEachStep(t, 1)
	c.restartAll(t)
	requireStored(t, c.cluster, written, "default", "features", "runs")
	requireLaterToken(t, c.cluster, written)
	requireTag(t, c.cluster)
	succeeded(t, c.kvctl(t, "-n", "runs", "flush"))
	requireUploaded(t, c.runs, written)
	c.awaitConverged(t)
	succeeded(t, c.kvctl(t, "cluster", "verify"))
	// Overwriting and deleting the migrated evictable values must leave nothing of them.
	succeeded(t, c.kvctl(t, "-n", "features", "put", "feature-4", "small"))
	succeeded(t, c.kvctl(t, "-n", "features", "del", "--all"))
	succeeded(t, c.kvctl(t, "cluster", "verify"))

	// The migrated cluster saves all that a successor of this build needs.
	c.replaceBySuccessor(t)
	requireTag(t, c.cluster)
	requireLaterToken(t, c.cluster, written)
	succeeded(t, c.kvctl(t, "-n", "features", "put", "key", "value"))
	require.NoError(t, c.Kill())

	t.Run("state", func(t *testing.T) {
		require.NoError(t, os.RemoveAll(c.bucket+"/state"))
		require.NoError(t, os.CopyFS(c.bucket+"/state", os.DirFS(oldState)))
		c.wipe(t)
		c.restartAll(t)
		requireTag(t, c.cluster)
		requireLaterToken(t, c.cluster, written)
		// The state knows that the checkpoints had not been uploaded.
		require.Equal(t, 1, c.kvctl(t, "-n", "runs", "flush").code)
		require.NoError(t, c.Kill())
	})
	t.Run("backup", func(t *testing.T) {
		require.NoError(t, os.RemoveAll(c.runs))
		require.NoError(t, os.Mkdir(c.runs, 0o755))
		restored := newCluster(t, devcluster.Config{Nodes: 1, Args: c.stores()})
		succeeded(t, restored.kvctl(t, "restore", backupDir+"/backup"))
		restored.jobToken = c.jobToken
		requireStored(t, restored, inBackup, "default")
		requireTag(t, restored)
	})
	t.Run("recovery", func(t *testing.T) {
		dir := tempDir(t)
		args := append([]string{"recover", "--into", dir + "/node1"}, oldDirs...)
		succeeded(t, command{bin: kvdBin, args: args}.run(t))
		args = append(c.stores(), "--state=file://"+c.bucket+"/recovered", "--state-lease=2s")
		recovered := newClusterIn(t, dir, devcluster.Config{Nodes: 1, Args: args})
		requireStored(t, recovered, written, "default", "runs")
		requireTag(t, recovered)
	})
}

func (c *cluster) stopNode(t *testing.T, id uint64) {
	ctx, cancel := withTimeout(stopTimeout)
	defer cancel()
	_ = c.Node(id).Stop(ctx) // It exits with status 5 if it has writes that it could not upload.
	require.False(t, c.Node(id).Running())
}

// killDuringEachStep starts a node once for each format that its directory lacks, and kills it as soon
// as it begins the migration to that format.
func (c *oldCluster) killDuringEachStep(t *testing.T, id uint64) {
	n := c.Node(id)
	for format := formatOf(t, n.DataDir) + 1; format <= compat.DataDir.Max; format++ {
		logged := len(c.logOf(t, id))
		require.NoError(t, n.Start())
		awaitWithin(t, startTimeout, 100*time.Microsecond, "the step begins", func() error {
			// The previous kill may have come too late to interrupt this step.
			if formatOf(t, n.DataDir) < format && !strings.Contains(c.logOf(t, id)[logged:], fmt.Sprint("to=", format)) {
				return fmt.Errorf("the node has not begun the migration to format %d", format)
			}
			return nil
		})
		require.NoError(t, n.Kill())
		t.Logf("killed during the step to format %d, which left format %d", format, formatOf(t, n.DataDir))
		// The old build must not take a partly migrated directory for a damaged one.
		command{bin: c.release.kvd, args: n.Args()}.run(t).startFailed(t, 4, "upgrade to the kvd that wrote it")
	}
}

func formatOf(t *testing.T, dataDir string) (format uint32) {
	_, err := fmt.Sscanf(read(t, filepath.Join(dataDir, "FORMAT")), "kvd-engine %d", &format)
	require.NoError(t, err)
	return format
}

// requireRefusedBesideOldNodes checks that a node which cannot work with its running peers leaves its
// directory to the old build.
func (c *oldCluster) requireRefusedBesideOldNodes(t *testing.T, id uint64) {
	n := c.Node(id)
	if formatOf(t, n.DataDir) == compat.DataDir.Max {
		return // TestUpgrade covers such a release.
	}
	r := command{bin: kvdBin, args: n.Args()}.run(t)
	require.NotZero(t, r.code)
	require.Contains(t, r.stderr, "has protocol")
}

// A filledKey is what testdata/fill reports of a key.
type filledKey struct {
	Namespace, Key, SHA256 string
	Expires                bool
	Sum                    int64
	Token                  uint64
}

// filledKeys holds the latest acknowledged write of each key, by its namespace and key.
type filledKeys map[[2]string]filledKey

// A filler is a running testdata/fill.
type filler struct {
	cmd  *exec.Cmd
	done chan struct{} // closed when all output has been read

	mu    sync.Mutex
	keys  filledKeys
	lines int
}

func startFill(t *testing.T, bin string, c *cluster) *filler {
	f := &filler{cmd: exec.Command(bin), done: make(chan struct{}), keys: filledKeys{}}
	f.cmd.Env = append(append(os.Environ(), c.env()...), c.creds.Env(c.jobToken)...)
	f.cmd.Stderr = os.Stderr
	out, err := f.cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, f.cmd.Start())
	t.Cleanup(func() { f.stop() })
	go func() {
		defer close(f.done)
		for lines := bufio.NewScanner(out); lines.Scan(); {
			var k filledKey
			if json.Unmarshal(lines.Bytes(), &k) == nil {
				f.mu.Lock()
				f.keys[[2]string{k.Namespace, k.Key}] = k
				f.lines++
				f.mu.Unlock()
			}
		}
	}()
	return f
}

// await waits for further acknowledged writes, which include an increment and a lock.
func (f *filler) await(t *testing.T, writes int) {
	t.Helper()
	progress := func() (lines int, sum int64, token uint64) {
		f.mu.Lock()
		defer f.mu.Unlock()
		return f.lines, f.keys[[2]string{"default", "counter"}].Sum, f.keys[[2]string{"default", "lock"}].Token
	}
	firstLines, firstSum, firstToken := progress()
	await(t, "the old cluster acknowledges writes", func() error {
		if lines, sum, token := progress(); lines < firstLines+writes || sum == firstSum || token == firstToken {
			return fmt.Errorf("%d writes, sum %d, token %d", lines-firstLines, sum, token)
		}
		return nil
	})
}

func (f *filler) acknowledged() filledKeys {
	f.mu.Lock()
	defer f.mu.Unlock()
	return maps.Clone(f.keys)
}

func (f *filler) stop() filledKeys {
	_ = f.cmd.Process.Kill() // It may have exited after a failed write.
	<-f.done
	_ = f.cmd.Wait()
	return f.acknowledged()
}

func digest(data []byte) string { return fmt.Sprintf("%x", sha256.Sum256(data)) }

// requireStored checks every acknowledged value and counter in the given namespaces.
func requireStored(t *testing.T, c *cluster, written filledKeys, namespaces ...string) {
	t.Helper()
	for _, namespace := range namespaces {
		cl := c.dial(t, func(cfg *core.Config) { cfg.Namespace = namespace })
		for _, k := range written {
			if k.Namespace != namespace || k.Token != 0 {
				continue
			}
			item, err := cl.Get(t.Context(), []byte(k.Key))
			if namespace == "features" && strings.HasPrefix(k.Key, "more-") && errors.Is(err, kvd.ErrNotFound) {
				continue // Its owner was killed with the value in memory, which such a namespace allows.
			}
			require.NoError(t, err, "%+v", k)
			if k.Sum == 0 {
				require.Equal(t, k.SHA256, digest(item.Data), "%+v", k)
				require.Equal(t, k.Expires, !item.Expires.IsZero(), "%+v", k)
				continue
			}
			var sum int64
			_, err = fmt.Sscan(string(item.Data), &sum)
			require.NoError(t, err)
			require.GreaterOrEqual(t, sum, k.Sum)
		}
	}
}

func requireLaterToken(t *testing.T, c *cluster, written filledKeys) {
	t.Helper()
	lock, err := c.dial(t, nil).Lock(t.Context(), []byte("lock"))
	require.NoError(t, err)
	require.Greater(t, lock.Token(), written[[2]string{"default", "lock"}].Token)
	require.NoError(t, lock.Unlock(t.Context()))
}

func requireTag(t *testing.T, c *cluster) {
	t.Helper()
	require.Equal(t, "cat", succeeded(t, c.kvctl(t, "-n", "data", "get", "sample", "--revision=run-1")).stdout)
	require.NotContains(t, succeeded(t, c.kvctl(t, "-n", "data", "ls", "--revision=run-1")).stdout, "later")
}

func requireUploaded(t *testing.T, origin string, written filledKeys) {
	t.Helper()
	for _, k := range written {
		if k.Namespace == "runs" {
			require.Equal(t, k.SHA256, digest([]byte(read(t, filepath.Join(origin, k.Key)))), "%+v", k)
		}
	}
}
