package kvstore_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// damageFixture is a cluster of three nodes and one shard, in virtual time.
type damageFixture struct {
	*servertest.Cluster
	cfg core.Config
}

func withDamage(t *testing.T, f func(*testing.T, damageFixture)) {
	servertest.Virtual(t, func(t *testing.T) {
		c := damageFixture{servertest.Start(t, 3, 1), core.Config{Config: kvd.Config{
			Dialer:    servertest.Dial,
			Transport: kvd.TransportGRPC,
		}}}
		for _, n := range c.Nodes {
			c.cfg.Endpoints = append(c.cfg.Endpoints, n.Address())
		}
		c.write("x", "old")
		c.awaitHealth(health.Healthy, "")
		f(t, c)
	})
}

func (c damageFixture) write(key, value string) {
	_, err := c.Put(key, value, nil)
	require.NoError(c.T, err)
}

func (c damageFixture) requireValue(key, want string) {
	cl, err := core.Dial(c.T.Context(), c.cfg)
	require.NoError(c.T, err)
	defer func() { require.NoError(c.T, cl.Close()) }()
	v, err := cl.Get(c.T.Context(), []byte(key))
	require.NoError(c.T, err)
	require.Equal(c.T, want, string(v.Data))
}

func (c damageFixture) admin() *admin.Client {
	a, err := admin.Dial(c.cfg.Config)
	require.NoError(c.T, err)
	c.T.Cleanup(func() { require.NoError(c.T, a.Close()) })
	return a
}

// awaitHealth waits until the health report has the given verdict. If the code argument is not
// empty, the report must also contain a reason with that code.
func (c damageFixture) awaitHealth(verdict health.Verdict, code health.Code) (r health.Report) {
	c.T.Helper()
	a := c.admin()
	testutil.Eventually(c.T, fmt.Sprint("health reports ", verdict, " ", code), func() bool {
		<-time.After(500 * time.Millisecond)
		s, err := a.Report(c.T.Context())
		r = health.Check(s, health.Limits{})
		return err == nil && r.Verdict == verdict &&
			(code == "" || slices.ContainsFunc(r.Reasons, func(x health.Reason) bool { return x.Code == code }))
	})
	return r
}

// verify runs the cluster's integrity check and returns the kind of problem found on each node.
func (c damageFixture) verify() map[uint64]admin.FindingKind {
	v, err := c.admin().Verify(c.T.Context())
	require.NoError(c.T, err)
	kinds := map[uint64]admin.FindingKind{}
	for _, f := range v.Findings {
		kinds[f.Node] = f.Kind
	}
	return kinds
}

// copyData copies a node's directory. For a running node, the result is what a crash would leave.
func (c damageFixture) copyData(i int) string {
	// Wait an extra microsecond so that none of the nodes' timers fires at the same virtual time.
	// No node then writes during the copy.
	<-time.After(time.Second + time.Microsecond)
	dir := c.T.TempDir()
	require.NoError(c.T, os.CopyFS(dir, os.DirFS(c.Configs[i].DataDir)))
	return dir
}

// crash stops a node without letting it transfer leadership or flush its state.
func (c damageFixture) crash(i int) {
	dir := c.copyData(i)
	require.NoError(c.T, c.Nodes[i].Kill())
	c.StopNode(i)
	c.Configs[i].DataDir = dir
}

// flip corrupts the given text in the files of node i that match the pattern.
func (c damageFixture) flip(i int, pattern string, text []byte) {
	paths, err := filepath.Glob(filepath.Join(c.Configs[i].DataDir, pattern))
	require.NoError(c.T, err)
	found := false
	for _, path := range paths {
		b, err := os.ReadFile(path)
		require.NoError(c.T, err)
		if at := bytes.Index(b, text); at >= 0 {
			b[at], found = b[at]^1, true
			require.NoError(c.T, os.WriteFile(path, b, 0o600))
		}
	}
	require.True(c.T, found)
}

// requireNoQuorumThenRepair checks that the lagging node 2 and the damaged node 3 cannot form a
// quorum, and that the cluster repairs itself once node 1 starts.
func (c damageFixture) requireNoQuorumThenRepair() {
	c.MustStart(1)
	started := make(chan error, 1)
	go func() { started <- c.StartNode(2) }()
	<-time.After(7 * time.Second)
	report := c.awaitHealth(health.Unavailable, health.NodeDamaged)
	require.NotContains(c.T, fmt.Sprint(report), "start nodes 1, 3", "node 3 is already running")
	c.MustStart(0)
	require.NoError(c.T, <-started)
	awaitRebuilt(c.Cluster, 2, 3)
	require.Positive(c.T, servertest.Metric(c.T, c.Nodes[2], "kvd_corruptions_total", ""))
	c.awaitHealth(health.Healthy, "")
	require.Empty(c.T, c.verify())
}

func TestCorruptLogDoesNotVote(t *testing.T) {
	withDamage(t, func(t *testing.T, c damageFixture) {
		c.StopNode(1)
		for i := range 20 {
			c.write(fmt.Sprintf("w/%06d", i), "value")
		}
		c.Configs[0].DataDir, c.Configs[2].DataDir = c.copyData(0), c.copyData(2)
		c.Stop()
		c.flip(2, "log/wal/*.log", []byte("w/000015"))
		c.requireNoQuorumThenRepair()
		for i := range 20 {
			c.requireValue(fmt.Sprintf("w/%06d", i), "value")
		}
	})
}

func TestRolledBackNodeDoesNotVote(t *testing.T) {
	withDamage(t, func(t *testing.T, c damageFixture) {
		c.StopNode(2)
		old := c.copyData(2)
		c.MustStart(2)
		c.awaitHealth(health.Healthy, "")
		c.StopNode(1)
		c.write("x", "new")
		c.Stop()

		// A node whose data directory was rolled back to an old copy can start while its peers are
		// down. It detects the rollback as soon as it reaches a peer.
		c.Configs[2].DataDir = old
		c.Configs[2].DataDir = c.copyData(2)
		c.MustStart(2)
		c.MustStart(1)
		testutil.Eventually(t, "the node fails", func() bool { return server.IsDamage(c.Nodes[2].Life.Err()) })
		require.ErrorIs(t, c.Nodes[2].Stop(t.Context()), server.ErrRestart)
		c.Stop()

		c.Configs[2].DataDir = old
		c.requireNoQuorumThenRepair()
		c.requireValue("x", "new")
	})
}

// The copy is from the node's latest start, but the lagging node has seen it get further.
func TestRestoredVolumeSnapshotDoesNotVote(t *testing.T) {
	withDamage(t, func(t *testing.T, c damageFixture) {
		old := c.copyData(2)
		c.write("x", "seen")
		c.crash(1)
		c.write("x", "new")
		c.Stop()
		c.Configs[2].DataDir = old
		c.requireNoQuorumThenRepair()
		c.requireValue("x", "new")
	})
}

// breakLastWrite leaves nodes 1 and 3 as after a power failure that followed an acknowledged write,
// which node 2 lacks and node 3 cannot read. It starts nodes 2 and 3.
func (c damageFixture) breakLastWrite() {
	c.StopNode(1)
	c.write("x", "old")
	older := c.copyData(2)
	c.write("x", "the last write")
	c.Configs[0].DataDir, c.Configs[2].DataDir = c.copyData(0), c.copyData(2)
	c.Stop()
	require.NoError(c.T, os.Rename(filepath.Join(older, "SYNCED"), filepath.Join(c.Configs[2].DataDir, "SYNCED")))
	segments, err := filepath.Glob(filepath.Join(c.Configs[2].DataDir, "log/wal/*.log"))
	require.NoError(c.T, err)
	for _, path := range segments {
		b, err := os.ReadFile(path)
		require.NoError(c.T, err)
		if at := bytes.Index(b, []byte("the last write")); at >= 0 {
			require.NoError(c.T, os.WriteFile(path, b[:at], 0o600))
		}
	}
	c.MustStart(1, 2)
	<-time.After(10 * time.Second)
	c.awaitHealth(health.Unavailable, health.LogInDoubt)
}

func TestBrokenLastWriteWaitsForPeers(t *testing.T) {
	withDamage(t, func(t *testing.T, c damageFixture) {
		c.breakLastWrite()
		c.StopNode(2)
		c.MustStart(2)
		<-time.After(10 * time.Second)
		c.awaitHealth(health.Unavailable, health.LogInDoubt)
		c.MustStart(0)
		c.requireValue("x", "the last write")
		c.stopWhenDamaged(2) // node 1 remembers that the write was synced
	})
}

func TestOperatorAcceptsLossOfLastWrite(t *testing.T) {
	withDamage(t, func(t *testing.T, c damageFixture) {
		c.breakLastWrite()
		c.StopNode(2)
		removeFiles(c.Cluster, 2, "TORN")
		c.MustStart(2)
		c.requireValue("x", "old")
	})
}

// No running node knows of the rollback, so the shard goes on without the lost writes. When the node
// that has them returns, neither entries nor a snapshot may replace them.
func TestUnnoticedRollbackHaltsShard(t *testing.T) {
	testutil.Slow(t)
	testUnnoticedRollback(t, false)
	testUnnoticedRollback(t, true)
}

func testUnnoticedRollback(t *testing.T, truncate bool) {
	withDamage(t, func(t *testing.T, c damageFixture) {
		c.StopNode(1)
		c.write("x", "old")
		old := c.copyData(2)
		for range 5 {
			c.write("x", "new")
		}
		c.Stop()
		c.Configs[2].DataDir = old
		c.MustStart(1, 2)
		for range 3 { // force elections until the term exceeds that of the stopped node 1
			i := c.LeaderOf(1)
			c.StopNode(i)
			c.MustStart(i)
		}
		for range 10 {
			c.write("x", "conflicting")
		}
		for _, n := range c.Nodes[1:] {
			if g := n.Store.Replicas.Get(1).Raft; truncate {
				last := g.Status().LastIndex
				testutil.Eventually(t, "the log is truncated", func() bool {
					require.NoError(t, n.Store.Engine.Flush())
					g.TrimLog(last)
					return g.Status().FirstIndex > last
				})
			}
		}
		c.MustStart(0)
		c.stopWhenDamaged(2) // node 1 has seen it get further
		testutil.Eventually(t, "the replica is halted", func() bool {
			return c.Nodes[0].Store.Replicas.Get(1).Raft.Status().Halted != nil
		})
		v, _, err := c.Nodes[0].Store.Engine.Group(1).Get(1, []byte("x"))
		require.NoError(t, err)
		require.Equal(t, "new", string(v.Data))
		c.awaitHealth(health.Unavailable, health.Diverged)
	})
}

// stopWhenDamaged waits until node i asks to be rebuilt.
func (c damageFixture) stopWhenDamaged(i int) {
	testutil.Eventually(c.T, "the node fails", func() bool { return server.IsDamage(c.Nodes[i].Life.Err()) })
	require.ErrorIs(c.T, c.Nodes[i].Stop(c.T.Context()), server.ErrRestart)
	c.StopNode(i)
}

// One node is damaged while another is being rebuilt, so the third holds the only intact copy.
func TestDamagedNodeStepsAside(t *testing.T) {
	// The damage keeps a leader from sending a snapshot, or a restarted node from replaying its log.
	for _, crash := range []bool{false, true} {
		withDamage(t, func(t *testing.T, f damageFixture) {
			value := servertest.RandomValue(200_000)
			f.write("b", string(value))
			damaged := f.LeaderOf(1)
			wiped := (damaged + 1) % 3
			if !crash {
				require.NoError(t, f.Nodes[damaged].Store.Engine.Flush())
			}
			f.StopNode(wiped)
			removeFiles(f.Cluster, wiped, "")
			if crash {
				f.crash(damaged)
			}
			f.flip(damaged, "values/*.vlog", value[100:120])
			if crash {
				f.MustStart(damaged)
				f.requireValue("b", string(value))
				f.write("x", "new")
			}
			f.MustStart(wiped)
			f.stopWhenDamaged(damaged)
			f.MustStart(damaged)
			awaitRebuilt(f.Cluster, damaged, uint64(damaged+1))
			f.requireValue("b", string(value))
			require.Empty(t, f.verify())
		})
	}
}

// A node starts with damage in shard 2, while shard 1 has no quorum without it.
func TestDamagedNodeStartsWithIntactShards(t *testing.T) {
	testutil.Slow(t)
	small := servertest.RandomValue(5000)
	large := servertest.RandomValue(100_000)
	for name, c := range map[string]struct {
		damage func(f damageFixture)
		votes  bool // in shard 2
	}{
		"state table": {damage: func(f damageFixture) { f.flip(2, "state/*.sst", small[100:120]) }, votes: true},
		"value log":   {damage: func(f damageFixture) { removeFiles(f.Cluster, 2, "values") }, votes: true},
		"log table":   {damage: func(f damageFixture) { f.flip(2, "log/*.sst", small[100:120]) }, votes: false},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				f := damageFixture{servertest.Start(t, 3, 2), core.Config{Config: kvd.Config{
					Dialer:    servertest.Dial,
					Transport: kvd.TransportGRPC,
				}}}
				f.cfg.Endpoints = []string{f.Nodes[1].Address()}
				keys := map[uint32][]string{} // by shard, in order
				for i := 0; len(keys[1]) < 20 || len(keys[2]) < 20; i++ {
					key := fmt.Sprintf("k%03d", i)
					shard := layout.HashKey(f.Nodes[0].Cluster.Members.Spec().GetHashSeed(), []byte(key)).Shard(2)
					keys[shard] = append(keys[shard], key)
					// This padding keeps the groups' records out of each other's table blocks.
					f.write(key, string(servertest.RandomValue(5001+i)))
				}
				f.write(keys[2][10], string(large))
				f.write(keys[2][11], string(small))
				f.awaitHealth(health.Healthy, "")
				<-time.After(time.Second)
				// Only node 3 can tell node 2 of the last write.
				f.StopNode(1)
				f.write(keys[2][1], "missed")
				f.Stop()
				c.damage(f)

				f.MustStart(1, 2)
				f.write(keys[1][0], "new")
				f.requireValue(keys[1][0], "new")
				verdict := health.Unavailable
				if c.votes {
					verdict = health.Degraded
					f.write(keys[2][0], "new")
					f.requireValue(keys[2][1], "missed")
				}
				f.awaitHealth(verdict, health.NodeDamaged)
				require.NoError(t, f.Nodes[2].Life.Err())

				f.MustStart(0)
				f.stopWhenDamaged(2)
				f.MustStart(2)
				awaitRebuilt(f.Cluster, 2, 3)
				f.requireValue(keys[1][0], "new")
				f.requireValue(keys[2][10], string(large))
				f.requireValue(keys[2][11], string(small))
				require.Empty(t, f.verify())
			})
		})
	}
}

func TestScrubberFindsUnreadDamage(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := damageFixture{Cluster: servertest.Start(t, 1, 1)}
		value := servertest.RandomValue(100_000)
		c.write("large", string(value))
		c.flip(0, "values/*.vlog", value[:20])
		<-time.After(9 * time.Minute)
		require.NoError(t, c.Nodes[0].Life.Damage())
		<-time.After(2 * time.Minute)
		require.ErrorIs(t, c.Nodes[0].Life.Damage(), engine.ErrCorrupt)
	})
}

func TestCorruptLeaderIsRebuilt(t *testing.T) {
	for pattern, size := range map[string]int{"state/*.sst": 5000, "values/*.vlog": 100_000} {
		withDamage(t, func(t *testing.T, c damageFixture) {
			// Write "a" as padding, so that the value to be damaged is not in the same table block
			// as the shard's metadata.
			value := servertest.RandomValue(size)
			c.write("a", string(servertest.RandomValue(5001)))
			c.write("b", string(value))
			i := c.LeaderOf(1)
			n := c.Nodes[i]
			require.NoError(t, n.Store.Engine.Flush())
			synctest.Wait() // a compaction in progress would replace the damaged table
			c.flip(i, pattern, value[100:120])
			stopped := make(chan error, 1)
			go func() {
				select {
				case <-n.Fatal():
					stopped <- n.Stop(t.Context())
				case <-t.Context().Done():
				}
			}()
			c.requireValue("b", string(value))
			require.Positive(t, servertest.Metric(t, n, "kvd_corruptions_total", ""))
			require.ErrorIs(t, <-stopped, server.ErrRestart)
			c.StopNode(i)
			c.MustStart(i)
			awaitRebuilt(c.Cluster, i, uint64(i+1))
			require.Empty(t, c.verify())
		})
	}
}

func TestCorruptNodeStaysWhileQuorumNeedsIt(t *testing.T) {
	withDamage(t, func(t *testing.T, c damageFixture) {
		value := servertest.RandomValue(100_000)
		c.write("large", string(value))
		require.Empty(t, c.verify())
		c.StopNode(0)
		c.flip(2, "values/*.vlog", value[:20])
		require.Equal(t, map[uint64]admin.FindingKind{1: admin.FindingUnverified, 3: admin.FindingCorrupt}, c.verify())
		c.awaitHealth(health.Degraded, health.NodeDamaged)
		require.NoError(t, c.Nodes[2].Life.Err())
		c.MustStart(0)
		testutil.Eventually(t, "the node fails", func() bool { return server.IsDamage(c.Nodes[2].Life.Err()) })
		require.ErrorIs(t, c.Nodes[2].Stop(t.Context()), server.ErrRestart)
	})
}

func TestVerifyHaltsDivergedReplica(t *testing.T) {
	withDamage(t, func(t *testing.T, c damageFixture) {
		i := c.LeaderOf(1)
		store := c.Nodes[i].Store.Engine.Group(1)
		meta, err := store.Meta()
		require.NoError(t, err)
		b := store.NewBatch()
		require.NoError(t, b.Put(1, []byte("x"), engine.Value{Data: []byte("bad"), Version: 1}))
		require.NoError(t, b.SetMeta(meta))
		require.NoError(t, b.Commit())
		require.Equal(t, map[uint64]admin.FindingKind{uint64(i + 1): admin.FindingDiverged}, c.verify())
		c.requireValue("x", "old")

		c.StopNode(i)
		c.MustStart(i)
		c.awaitHealth(health.Degraded, health.Diverged)

		c.StopNode(i)
		removeFiles(c.Cluster, i, "")
		c.MustStart(i)
		awaitRebuilt(c.Cluster, i, uint64(i+1))
		require.Empty(t, c.verify())
	})
}
