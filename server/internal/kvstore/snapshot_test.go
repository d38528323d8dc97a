package kvstore_test

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// laggingCluster has one shard and three nodes. One follower is stopped and needs a snapshot to
// catch up. It must run in virtual time, where the leader does not change by chance.
type laggingCluster struct {
	*servertest.Cluster
	lead, follower int

	// cuts is the number of connections still to break. Each is closed once it has carried
	// cutBytes.
	cuts atomic.Int64
}

const cutBytes = 2 << 20

// cutConn is a connection that fails as directed by laggingCluster.cuts.
type cutConn struct {
	net.Conn
	cuts    *atomic.Int64
	written atomic.Int64
}

func (c *cutConn) Write(b []byte) (int, error) {
	if c.cuts.Load() > 0 && c.written.Add(int64(len(b))) > cutBytes {
		c.written.Store(0)
		c.cuts.Add(-1)
		_ = c.Close()
	}
	return c.Conn.Write(b)
}

// startLagging starts a laggingCluster whose shard holds the given number of MiB. The key "deleted"
// exists only on the follower.
func startLagging(t *testing.T, mib int, change ...func(*server.Config)) *laggingCluster {
	c := &laggingCluster{}
	c.Cluster = servertest.Start(t, 3, 1, append(change, func(cfg *server.Config) {
		cfg.LogRetainEntries, cfg.SnapshotRate = 20, 2<<20
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			if err != nil {
				return nil, err
			}
			return &cutConn{Conn: conn, cuts: &c.cuts}, nil
		}
	})...)
	w, err := c.Put("deleted", "value", nil)
	require.NoError(t, err)
	c.lead = c.LeaderOf(1)
	c.follower = (c.lead + 1) % 3
	require.NoError(t, c.replica(c.follower).WaitApplied(t.Context(), w.GetVersion()))
	c.StopNode(c.follower)
	_, err = c.LeaderKV().Delete(t.Context(), &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte("deleted")})
	require.NoError(t, err)
	_, err = c.Put("small", "value", nil)
	require.NoError(t, err)
	random, value := rand.NewChaCha8([32]byte{1}), make([]byte, 64<<10)
	for i := range 16 * mib {
		_, _ = random.Read(value)
		_, err := c.Put(fmt.Sprint("key-", i), string(value), nil)
		require.NoError(t, err)
	}
	c.truncateLog(w.GetVersion() + 1)
	return c
}

func (c *laggingCluster) replica(node int) *replica.Replica {
	return c.Nodes[node].Store.Replicas.Get(1)
}

// truncateLog writes keys until the leader has truncated its Raft log past the given index.
func (c *laggingCluster) truncateLog(index uint64) {
	require.NoError(c.T, c.Nodes[c.lead].Store.Engine.Flush())
	testutil.Eventually(c.T, "the leader truncates its log", func() bool {
		_, err := c.Put("filler", "value", nil)
		require.NoError(c.T, err)
		return c.replica(c.lead).Raft.Status().FirstIndex > index
	})
}

// state returns the contents of a node's replica and their size in a snapshot.
func (c *laggingCluster) state(node int) (items map[string]string, size float64) {
	snap, err := c.replica(node).Store.OpenSnapshot()
	require.NoError(c.T, err)
	items = map[string]string{}
	require.NoError(c.T, snap.Items(func(k, v []byte) error {
		items[string(k)] = string(v)
		size += float64(len(k) + len(v))
		return nil
	}))
	require.NoError(c.T, snap.Close())
	return items, size
}

// awaitCatchUp waits until the follower's state equals the leader's and returns the size of that
// state.
func (c *laggingCluster) awaitCatchUp() float64 {
	c.T.Helper()
	testutil.Eventually(c.T, "the follower catches up", func() bool {
		return c.replica(c.follower).AppliedIndex() == c.replica(c.lead).AppliedIndex()
	})
	synctest.Wait()
	want, size := c.state(c.lead)
	got, _ := c.state(c.follower)
	require.True(c.T, maps.Equal(want, got), "the follower's state differs from the leader's")
	left, err := filepath.Glob(filepath.Join(c.Configs[c.follower].DataDir, "incoming", "*"))
	require.NoError(c.T, err)
	require.Empty(c.T, left)
	return size
}

func (c *laggingCluster) leaderMetric(name, label string) float64 {
	return servertest.Metric(c.T, c.Nodes[c.lead], name, label)
}

func (c *laggingCluster) received() float64 {
	return servertest.Metric(c.T, c.Nodes[c.follower], "kvd_snapshot_received_bytes_total", "")
}

func TestSnapshotCatchUp(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := startLagging(t, 1)
		require.NoError(t, c.StartNode(c.follower))
		c.awaitCatchUp()
		require.Positive(t, c.leaderMetric("kvd_snapshots_sent_total", "ok"))

		r := c.replica(c.follower)
		_, resident := r.Space(1).Lookup([]byte("deleted"))
		require.False(t, resident)
		servertest.RequireResident(t, r, "small")
		_, resident = r.Space(1).Lookup([]byte("key-0"))
		require.False(t, resident, "a follower keeps no bulk values in memory")
		require.NotNil(t, c.Nodes[c.follower].Access.Topology.Route(1, 1).GetLocal().GetTable())

		// An empty replica drops a snapshot that predates the leader's term, so a newly elected
		// leader must not transfer one.
		for range 3 {
			before, st := c.received(), c.replica(c.follower).Raft.Status()
			require.NoError(t, recreateReplica(t.Context(), c.Nodes[c.lead], c.Nodes[c.follower], 1, st.Term))
			next := 3 - c.lead - c.follower
			require.NoError(t, c.replica(c.lead).Raft.TransferLeader(t.Context(), raft.NodeID(next+1)))
			c.lead = next
			testutil.Eventually(t, "the new leader serves", func() bool { return c.replica(next).ServedTerm() != 0 })
			require.InEpsilon(t, c.awaitCatchUp(), c.received()-before, 0.1)
		}
	})
}

// mutedConn is a connection that loses what is written to it while muted is set.
type mutedConn struct {
	net.Conn
	muted *atomic.Bool
}

func (c mutedConn) Write(b []byte) (int, error) {
	if c.muted.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// A leader that misses a follower's acknowledgments may truncate the entries that it thinks the
// follower lacks. It then offers a snapshot that the follower does not need.
func TestSnapshotAfterLostAcknowledgments(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		var muted [3]atomic.Bool
		c := &laggingCluster{Cluster: servertest.Start(t, 3, 1, func(cfg *server.Config) {
			cfg.LogRetainEntries = 20
			node := servertest.FounderID(cfg) - 1
			cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := servertest.Dial(ctx, addr)
				if err != nil {
					return nil, err
				}
				return mutedConn{conn, &muted[node]}, nil
			}
		})}
		_, err := c.Put("key", "acknowledged", nil)
		require.NoError(t, err)
		c.lead = c.LeaderOf(1)
		c.follower = (c.lead + 1) % 3
		c.awaitCatchUp()
		acknowledged := c.replica(c.lead).AppliedIndex()

		muted[c.follower].Store(true)
		for range 30 {
			_, err := c.Put("key", "not acknowledged", nil)
			require.NoError(t, err)
		}
		c.truncateLog(acknowledged + 1)
		c.awaitCatchUp()
		// The broken connection makes the leader return to the last acknowledged entry.
		c.StopNode(c.follower)
		time.Sleep(time.Second)
		muted[c.follower].Store(false)
		c.MustStart(c.follower)
		testutil.Eventually(t, "the leader offers a snapshot", func() bool {
			return c.leaderMetric("kvd_snapshots_sent_total", "") > 0
		})
		require.Zero(t, c.received())

		c.StopNode(3 - c.lead - c.follower)
		_, err = c.Put("key", "needs the follower", nil)
		require.NoError(t, err)
		require.Zero(t, c.leaderMetric("kvd_snapshots_sent_total", "failed"))
	})
}

func TestSnapshotResumesAfterDisconnect(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := startLagging(t, 6)
		c.cuts.Store(3)
		require.NoError(t, c.StartNode(c.follower))
		require.InDelta(t, c.awaitCatchUp(), c.received(), 4096, "each item must be received exactly once")
		require.Zero(t, c.cuts.Load())
		require.Positive(t, c.leaderMetric("kvd_snapshots_resumed_total", ""))
	})
}

func TestSnapshotResumesAfterRestart(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := startLagging(t, 4)
		require.NoError(t, c.StartNode(c.follower))
		testutil.Eventually(t, "the transfer starts", func() bool { return c.received() > 0 })
		before := c.received()
		c.StopNode(c.follower)
		require.NoError(t, c.StartNode(c.follower))
		require.Greater(t, c.awaitCatchUp()+4096, before+c.received())
		require.EqualValues(t, 1, c.leaderMetric("kvd_snapshots_resumed_total", ""))
	})
}

func TestSnapshotWaitsForDiskSpace(t *testing.T) {
	testutil.Slow(t)
	servertest.Virtual(t, func(t *testing.T) {
		disks := map[int]*servertest.FakeDisk{}
		c := startLagging(t, 6, func(cfg *server.Config) {
			disks[int(servertest.FounderID(cfg)-1)] = servertest.UseFakeDisk(cfg, 1<<40)
		})
		disks[c.follower].Free.Store(servertest.MinFreeDisk*3/2 + 2<<20)
		require.NoError(t, c.StartNode(c.follower))
		failures := func() float64 { return c.leaderMetric("kvd_snapshots_sent_total", "failed") }
		testutil.Eventually(t, "the disk fills", func() bool { return c.Nodes[c.follower].Cluster.Disk.FullReason() != "" })
		time.Sleep(2 * time.Second)
		received, failed := c.received(), failures()
		require.InDelta(t, 3<<20, received, 2<<20)

		time.Sleep(5 * time.Second)
		require.Equal(t, received, c.received())
		require.InDelta(t, 3.5, failures()-failed, 1.5, "the sender must retry, at most once per second")
		_, err := c.Put("key", "value", nil)
		require.NoError(t, err)

		disks[c.follower].Free.Store(1 << 40)
		require.InDelta(t, c.awaitCatchUp(), c.received(), 8192, "each item must be received exactly once")
		require.Positive(t, c.leaderMetric("kvd_snapshots_resumed_total", ""))
	})
}

// The leader retains the entries written during a transfer, so one snapshot is enough.
func TestSnapshotRetainsLog(t *testing.T) {
	testutil.Slow(t)
	servertest.Virtual(t, func(t *testing.T) {
		c := startLagging(t, 6)
		require.NoError(t, c.StartNode(c.follower))
		testutil.Eventually(t, "the transfer starts", func() bool { return c.received() > 0 })
		index, writes := c.replica(c.lead).AppliedIndex(), 0
		for ; c.replica(c.follower).AppliedIndex() < index; writes++ {
			_, err := c.Put("filler", "value", nil)
			require.NoError(t, err)
			if writes%50 == 0 {
				require.NoError(t, c.Nodes[c.lead].Store.Engine.Flush())
			}
			time.Sleep(5 * time.Millisecond)
		}
		require.Greater(t, writes, 100, "too few writes to trigger log truncation")
		c.awaitCatchUp()
		require.EqualValues(t, 1, c.leaderMetric("kvd_snapshots_sent_total", ""))
		require.Greater(t, c.leaderMetric("kvd_snapshot_throttled_seconds_total", ""), 0.5)
		require.InDelta(t, 6<<20, c.leaderMetric("kvd_snapshot_sent_bytes_total", ""), 1<<20)
		c.truncateLog(index)
	})
}

// Overwrites make the log larger than the state long before a slow snapshot ends.
func TestSnapshotDuringOverwrites(t *testing.T) {
	const stateMiB, valueBytes, writes, interval = 3, 256 << 10, 120, 50 * time.Millisecond
	for name, test := range map[string]struct {
		retainBytes uint64
		catchesUp   bool
	}{
		"the leader keeps the log":  {retainBytes: 1 << 20, catchesUp: true},
		"the log exceeds its limit": {retainBytes: 4 << 10},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Slow(t)
			servertest.Virtual(t, func(t *testing.T) {
				c := startLagging(t, stateMiB, func(cfg *server.Config) { cfg.LogRetainBytes = test.retainBytes })
				c.MustStart(c.follower)
				var caughtUp, repeated bool
				for i := 0; i < writes && !caughtUp && !repeated; i++ {
					w, err := c.Put("overwritten", string(servertest.RandomValue(valueBytes)), nil)
					require.NoError(t, err)
					require.NoError(t, c.Nodes[c.lead].Store.Engine.Flush()) // which allows a truncation
					time.Sleep(interval)
					caughtUp = c.replica(c.follower).AppliedIndex() >= w.GetVersion()
					for _, f := range c.replica(c.lead).Raft.Status().Followers {
						repeated = repeated || f.SnapshotRepeated
					}
				}
				require.Equal(t, test.catchesUp, caughtUp)
				require.Equal(t, !test.catchesUp, repeated)
			})
		})
	}
}
