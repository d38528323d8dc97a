//go:build e2e

package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/devcluster"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// TestWipedNode checks that a node that lost its data directory cannot rejoin under its old ID,
// even with --bootstrap. It has forgotten its votes and could vote twice.
func TestWipedNode(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t, devcluster.Config{})
	cl := c.dial(t, nil)
	values := fill(t, cl, "wiped", 50, 300)
	n := c.Node(3)
	require.NoError(t, n.Kill())
	require.NoError(t, os.RemoveAll(n.DataDir))
	for _, bootstrap := range []string{"--bootstrap=false", "--bootstrap=true"} {
		r := command{bin: kvdBin, args: append(withoutFlag(n.Args(), "--bootstrap"), bootstrap)}.run(t)
		r.startFailed(t, 3, "already belongs to cluster", "vote twice", "--join")
		for _, gone := range []string{"cluster.json", "log", "state"} {
			require.NoFileExists(t, filepath.Join(n.DataDir, gone))
			require.NoDirExists(t, filepath.Join(n.DataDir, gone))
		}
	}
	// The other two nodes keep serving, but neither can form a quorum with the wiped node.
	checkValues(t, cl, values)
	fill(t, cl, "after", 20, 300)
	require.NoError(t, c.Node(2).Kill())
	require.NoError(t, n.Start())
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	require.ErrorContains(t, n.Wait(ctx), "exit status 3")
	require.Contains(t, n.LogTail(1), "already belongs to cluster")
	short, cancel := withTimeout(pollInterval * 100)
	defer cancel()
	_, err := cl.Put(short, []byte("wiped/none"), []byte("x"))
	require.Error(t, err, "a write was acknowledged without a quorum")
	// Node 2 still has its data, so restarting it restores the quorum.
	c.restart(t, 2)
	checkValues(t, cl, values)
}

// TestForeignDirectory checks that a node rejects a data directory that is incomplete or belongs to
// another node or cluster.
func TestForeignDirectory(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t, devcluster.Config{})
	n := c.Node(3)
	alone := newCluster(t, devcluster.Config{Nodes: 1})
	require.NoError(t, alone.Kill())
	require.NoError(t, n.Kill())

	t.Run("another cluster", func(t *testing.T) {
		dir := copyOf(t, alone.Node(1).DataDir)
		// Both directories belong to a node 1, so only the cluster ID differs.
		args := withFlags(c.Node(1).Args(), "--data-dir", dir, "--listen", freeAddr(t), "--tcp-listen", "127.0.0.1:0", "--metrics-listen", "")
		command{bin: kvdBin, args: args}.run(t).startFailed(t, 3, "belongs to cluster", "--peers")
	})
	t.Run("another node", func(t *testing.T) {
		require.NoError(t, c.Node(2).Kill())
		dir := copyOf(t, c.Node(2).DataDir)
		c.restart(t, 2)
		args := withFlags(n.Args(), "--data-dir", dir)
		command{bin: kvdBin, args: args}.run(t).startFailed(t, 3, "belongs to node 2", "node 3", "--node-id")
	})
	t.Run("no identity", func(t *testing.T) {
		dir := copyOf(t, n.DataDir)
		require.NoError(t, os.Remove(filepath.Join(dir, "cluster.json")))
		command{bin: kvdBin, args: withFlags(n.Args(), "--data-dir", dir)}.run(t).startFailed(t, 4, "no cluster.json", "restore the file")
	})
	t.Run("state lost", func(t *testing.T) {
		dir := copyOf(t, n.DataDir)
		require.NoError(t, os.RemoveAll(filepath.Join(dir, "state")))
		command{bin: kvdBin, args: withFlags(n.Args(), "--data-dir", dir)}.run(t).startFailed(t, 4, "state")
	})
	t.Run("log lost", func(t *testing.T) {
		dir := copyOf(t, n.DataDir)
		require.NoError(t, os.RemoveAll(filepath.Join(dir, "log")))
		command{bin: kvdBin, args: withFlags(n.Args(), "--data-dir", dir)}.run(t).startFailed(t, 4, "log")
	})
	t.Run("address of another node", func(t *testing.T) {
		peers := flagOf(t, n.Args(), "--peers")
		// Swap the addresses of nodes 1 and 2.
		a, b := c.Node(1).Address, c.Node(2).Address
		peers = strings.NewReplacer(a, b, b, a).Replace(peers)
		command{bin: kvdBin, args: withFlags(n.Args(), "--peers", peers)}.run(t).startFailed(t, 3, "expected node", "--peers")
	})
	// The failed starts must not have damaged the original directory.
	c.restart(t, 3)
	fill(t, c.dial(t, nil), "foreign", 20, 100)
}

// TestCopiedDirectory checks that a process started from a copy of a running node's directory is
// rejected without disturbing the cluster.
func TestCopiedDirectory(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t, devcluster.Config{})
	values := fill(t, c.dial(t, nil), "copied", 20, 100)
	n := c.Node(1)
	require.NoError(t, n.Kill())
	dir := copyOf(t, n.DataDir)
	c.restart(t, 1) // This must succeed even if the peers have not noticed the kill yet.
	own := freeAddr(t)
	peers := strings.Replace(flagOf(t, n.Args(), "--peers"), n.Address, own, 1)
	args := withFlags(n.Args(), "--data-dir", dir, "--listen", own, "--peers", peers, "--tcp-listen", "127.0.0.1:0", "--metrics-listen", "")
	r := command{bin: kvdBin, args: args, limit: 2 * waitTimeout}.run(t)
	r.startFailed(t, 3, "node 1 is already running", "is a copy")
	require.Contains(t, r.text(), "configured peer address differs")
	checkValues(t, c.dial(t, nil), values)
	fill(t, c.dial(t, nil), "beside", 20, 100)
	require.NotContains(t, c.logOf(t, 1), "already running")
}

// TestInvalidPeers checks that --peers is validated before the data directory is created.
func TestInvalidPeers(t *testing.T) {
	testutil.Slow(t)
	for _, tc := range []struct{ name, peers, words string }{
		{"duplicate ID", "1=127.0.0.1:1,1=127.0.0.1:2", "127.0.0.1:2"},
		{"duplicate address", "1=127.0.0.1:1,2=127.0.0.1:1", "same address"},
		{"local node missing", "2=127.0.0.1:1,3=127.0.0.1:2", "must include this node"},
		{"no id", "127.0.0.1:1", "ID=HOST:PORT"},
		{"id 0", "0=127.0.0.1:1,1=127.0.0.1:2", "ID=HOST:PORT"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			dir := filepath.Join(tempDir(t), "data")
			r := command{bin: kvdBin, args: []string{"start", "--node-id", "1", "--data-dir", dir, "--listen", "127.0.0.1:0", "--peers", tc.peers, "--bootstrap"}}.run(t)
			r.startFailed(t, 2, tc.words)
			require.NoDirExists(t, dir)
		})
	}
}

// TestBootstrapTimeout checks that a node that cannot form a cluster exits and suggests a remedy.
func TestBootstrapTimeout(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	for _, tc := range []struct{ bootstrap, words string }{
		{"--bootstrap=false", "--bootstrap"},
		{"--bootstrap=true", "--peers"},
	} {
		t.Run(tc.bootstrap, func(t *testing.T) {
			own, other := freeAddr(t), freeAddr(t)
			dir := tempDir(t)
			r := command{bin: kvdBin, args: []string{
				"start", "--node-id", "1", "--data-dir", filepath.Join(dir, "data"), "--listen", own, "--peers", "1=" + own + ",2=" + other,
				"--shm-dir", filepath.Join(dir, "shm"), "--bootstrap-timeout", "1s", tc.bootstrap,
			}}.run(t)
			r.startFailed(t, 3, tc.words)
		})
	}
	t.Run("alone", func(t *testing.T) {
		dir := tempDir(t)
		r := command{bin: kvdBin, args: []string{"start", "--node-id", "1", "--data-dir", dir, "--listen", "127.0.0.1:0"}}.run(t)
		r.startFailed(t, 3, "--bootstrap")
	})
}

func TestDialWrongCluster(t *testing.T) {
	c := sharedNodes(t)
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	_, err := client.Dial(ctx, client.Config{Endpoints: c.Endpoints(), ClusterID: strings.Repeat("0", 32)})
	require.ErrorIs(t, err, client.ErrWrongCluster)
}

func copyOf(t testing.TB, dir string) string {
	t.Helper()
	to := filepath.Join(tempDir(t), "copy")
	require.NoError(t, os.CopyFS(to, os.DirFS(dir)))
	return to
}

func flagOf(t testing.TB, args []string, name string) string {
	t.Helper()
	for i := range args {
		if args[i] == name {
			return args[i+1]
		}
	}
	t.Fatalf("no flag %s in %q", name, args)
	return ""
}
