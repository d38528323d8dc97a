package server

import (
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/internal/cluster/controller"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/test/testutil"
)

const testMinFree = 64 << 20

// fakeDisk reports a configurable amount of free space, minus the size of the value log.
type fakeDisk struct {
	vfs.FS
	values string
	free   atomic.Uint64 // free disk space in bytes
}

func (r *fakeDisk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	left := r.free.Load()
	_ = filepath.WalkDir(r.values, func(_ string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			if info, err := e.Info(); err == nil { // the file may have been deleted
				left -= min(left, uint64(info.Size()))
			}
		}
		return nil
	})
	return vfs.DiskUsage{AvailBytes: left, TotalBytes: 1 << 40}, nil
}

// fillDisk makes the simulated disk of n full until the returned function is called.
func fillDisk(t *testing.T, n *Node) (restore func()) {
	setFree := func(bytes uint64) {
		n.cfg.FS.(*fakeDisk).free.Store(bytes)
		_, err := n.cluster.Disk.Refresh()
		require.NoError(t, err)
	}
	setFree(0)
	return func() { setFree(1 << 40) }
}

// withFakeDisk gives a node a disk with the given number of free bytes.
func withFakeDisk(cfg *Config, free uint64) *fakeDisk {
	r := &fakeDisk{FS: vfs.Default, values: filepath.Join(cfg.DataDir, "values")}
	r.free.Store(free)
	cfg.FS, cfg.MinFreeDisk = r, testMinFree
	return r
}

// A node that is low on disk space receives no new replicas until space is freed.
func TestFullDiskRejectsReplica(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startAlone(t, 1)
		joiner := c.grow(c.nodes[0].Address())
		disk := withFakeDisk(&c.cfgs[joiner], testMinFree+1)
		require.NoError(t, c.start(joiner))
		eventually(t, "the new node is active", func() bool {
			return c.members(0).GetMembers()[1].GetNode().GetState() == meta.Active
		})
		_, err := c.put("key", "value", nil)
		require.NoError(t, err)
		c.setNodeState(1, meta.Draining)
		n := c.nodes[joiner]
		st := c.nodes[0].shard(1).Raft.Status()
		err = recreateReplica(t.Context(), c.nodes[0], n, 1, st.Term)
		require.NotZero(t, requireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED).GetRetryAfterMs())
		require.ErrorContains(t, err, c.cfgs[joiner].DataDir)
		for range 3 {
			c.rounds(1)
			require.Nil(t, n.shard(1))
			require.Equal(t, []uint64{1}, c.replicasOf(1))
			require.NotContains(t, c.nodes[0].cluster.ShardMap.Desired(1), uint64(2))
		}
		disk.free.Store(1 << 40)
		within(t, time.Minute, "the shard moves", func() bool { return slices.Equal(c.replicasOf(1), []uint64{2}) })
		g, err := c.get("key")
		require.NoError(t, err)
		require.Equal(t, "value", string(g.GetValue()))
	})
}

// Pending moves to a node low on disk must not block the draining of another node.
func TestFullDiskDoesNotBlockDrain(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := newTestCluster(t, testConfigs(t, 1, 8))
		c.cfgs[0].Replication = 1 // so that one node with free space can take all shards
		require.NoError(t, c.start(0))
		c.metaLeader()
		_, err := c.put("key", "value", nil)
		require.NoError(t, err)
		full := c.grow(c.nodes[0].Address())
		disk := withFakeDisk(&c.cfgs[full], testMinFree+1)
		require.NoError(t, c.start(full))
		active := func(i int) {
			eventually(t, "the new node is active", func() bool {
				m := c.members(0).GetMembers()
				return len(m) > i && m[i].GetNode().GetState() == meta.Active
			})
		}
		active(full)
		// Simulate moves scheduled just before the disk filled.
		op := &kvdv1.ShardOp{}
		for number := uint32(1); number <= controller.MaxMoves; number++ {
			op.Placements = append(op.Placements, &kvdv1.DesiredPlacement{Shard: number, Nodes: []uint64{2}})
		}
		n := c.nodes[0]
		_, _, err = proposal.Submit(testContext(t), n.life, 0, n.store.Host.Group(0), &kvdv1.Command{
			LeaderUnixMs: time.Now().UnixMilli(), Op: &kvdv1.Command_Shard{Shard: op},
		})
		require.NoError(t, err)

		other := c.grow(n.Address())
		require.NoError(t, c.start(other))
		active(other)
		c.setNodeState(1, meta.Draining)
		within(t, time.Minute, "all shards move to node 3", func() bool {
			return len(c.nodes[other].localShards()) == 8 && len(n.localShards()) == 0
		})
		require.Empty(t, c.nodes[full].localShards())

		disk.free.Store(1 << 40)
		within(t, time.Minute, "node 2 gets its share of the shards", func() bool {
			return len(c.nodes[full].localShards()) >= 3
		})
	})
}

// Leadership moves away from a read-only node so that writes can continue.
func TestFullDiskShedsLeadership(t *testing.T) {
	virtual(t, func(t *testing.T) {
		disks := map[uint64]*fakeDisk{}
		c := startCluster(t, 3, 3, func(cfg *Config) { disks[founderID(cfg)] = withFakeDisk(cfg, 1<<40) })
		lead, key := c.leaderOf(1), c.keyOf(1, 3)
		_, err := c.put(key, "value", nil)
		require.NoError(t, err)
		disks[uint64(lead+1)].free.Store(1 << 20)
		eventually(t, "the leader becomes read-only", func() bool {
			return c.nodes[lead].cluster.Disk.ReadOnlyReason() != ""
		})
		within(t, time.Minute, "a new leader accepts writes", func() bool {
			_, err := c.put(key, "again", nil)
			return err == nil
		})
		now := c.leaderOf(1)
		require.NotEqual(t, lead, now)
		_, err = c.cluster(now).TransferLeader(testContext(t), &kvdv1.TransferLeaderRequest{
			Shard: 1, ToNode: uint64(lead + 1),
		})
		requireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED)
		require.ErrorContains(t, err, fmt.Sprintf("node %d", lead+1))
	})
}

// A put whose chunks and commit meet a full leader succeeds once leadership has moved.
func TestPutOutlastsFullLeader(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 3, func(cfg *Config) { withFakeDisk(cfg, 1<<40) })
		sdk, err := core.Dial(t.Context(), core.Config{Config: kvd.Config{
			Endpoints: []string{c.nodes[0].Address()}, Dialer: testDial, Transport: kvd.TransportGRPC,
		}})
		require.NoError(t, err)
		defer func() { require.NoError(t, sdk.Close()) }()
		for _, size := range []int{10, 4 << 20} {
			restore := fillDisk(t, c.nodes[c.leaderOf(1)])
			_, err = sdk.Put(t.Context(), []byte(c.keyOf(1, 3)), randomValue(size))
			require.NoError(t, err)
			restore()
		}
		for _, n := range c.nodes {
			fillDisk(t, n)
		}
		_, err = sdk.Put(t.Context(), []byte(c.keyOf(1, 3)), randomValue(4<<20))
		require.ErrorIs(t, err, kvd.ErrReadOnly)
	})
}

// Because deletes reclaim disk space, a node accepts them until its free space falls to half of
// MinFreeDisk.
func TestFullDiskAllowsDeletes(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	var disk *fakeDisk
	c := startCluster(t, 1, 1, func(cfg *Config) { disk = withFakeDisk(cfg, 1<<40) })
	_, err := c.put("key", "value", nil)
	require.NoError(t, err)
	cl, err := core.Dial(testContext(t), core.Config{Config: kvd.Config{
		Endpoints: []string{c.nodes[0].Address()}, CallTimeout: 20 * time.Second,
	}})
	require.NoError(t, err)
	defer func() { require.NoError(t, cl.Close()) }()
	setFree := func(left uint64) {
		disk.free.Store(left)
		eventually(t, "the node detects the low disk space", func() bool {
			return c.nodes[0].cluster.Disk.ReadOnlyReason() != "" && c.nodes[0].cluster.Disk.Critical() == (left < testMinFree/2)
		})
	}
	setFree(testMinFree - 1)
	_, err = cl.Put(testContext(t), []byte("key"), []byte("other"))
	require.ErrorIs(t, err, kvd.ErrReadOnly)
	_, err = cl.Delete(testContext(t), []byte("key"))
	require.NoError(t, err)
	setFree(testMinFree/2 - 1)
	_, err = cl.Delete(testContext(t), []byte("key"))
	require.ErrorIs(t, err, kvd.ErrReadOnly)
}

// Deleting the values that filled the disk frees their disk space, even in shards that receive no
// further writes.
func TestFullDiskRecoversAfterDeletes(t *testing.T) {
	virtual(t, func(t *testing.T) {
		const capacity, shards = 4 << 20, 8
		c := startCluster(t, 1, shards, func(cfg *Config) { withFakeDisk(cfg, testMinFree*3/2+capacity) })
		n, value := c.nodes[0], strings.Repeat("v", 1<<20)
		var keys []string
		for n.cluster.Disk.ReadOnlyReason() == "" {
			key := fmt.Sprint("key-", len(keys))
			_, err := c.put(key, value, nil)
			require.NoError(t, err)
			keys = append(keys, key)
		}
		require.Len(t, keys, (testMinFree/2+capacity)>>20, "each value is stored once and the limit applies at once")
		time.Sleep(time.Minute)
		for _, key := range keys {
			_, err := c.kv(0).Delete(t.Context(), &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte(key)})
			require.NoError(t, err)
		}
		within(t, 10*time.Second, "the space returns", func() bool {
			return n.store.Engine.Metrics().ValueBytes == 0 && n.cluster.Disk.ReadOnlyReason() == ""
		})
		_, err := c.put("key", value, nil)
		require.NoError(t, err)
	})
}

// Leaders do not know how much space their followers have.
func TestSmallFollowerRecoversAfterDeletes(t *testing.T) {
	testutil.Slow(t)
	const room = 6 << 20
	virtual(t, func(t *testing.T) {
		c := damageFixture{testCluster: startCluster(t, 3, 2, func(cfg *Config) {
			cfg.DisableBalancing = false
			cfg.ChunkGrace = time.Second
			if founderID(cfg) == 3 {
				withFakeDisk(cfg, testMinFree/2+room)
			}
		})}
		c.cfg = core.Config{Config: kvd.Config{
			Endpoints: []string{c.nodes[0].Address()},
			Dialer:    testDial,
			Transport: kvd.TransportGRPC,
		}}
		sdk, err := core.Dial(t.Context(), c.cfg)
		require.NoError(t, err)
		defer func() { require.NoError(t, sdk.Close()) }()
		small := c.nodes[2]
		eventually(t, "the other nodes lead", func() bool { return c.leaderOf(1) != 2 && c.leaderOf(2) != 2 })
		for i := range 14 {
			_, err := sdk.Put(t.Context(), fmt.Append(nil, i), randomValue(2<<20))
			require.NoError(t, err)
		}
		require.False(t, small.cluster.Disk.HasTemporarySpace(2<<20))
		require.True(t, small.cluster.Disk.HasTemporarySpace(0), "the node must keep space to recover with")
		require.Contains(t, fmt.Sprint(c.awaitHealth(health.Degraded, health.ReadOnly)), c.cfgs[2].DataDir)

		for i := range 14 {
			_, err := sdk.Delete(t.Context(), fmt.Append(nil, i))
			require.NoError(t, err)
		}
		within(t, 2*time.Minute, "the node catches up and frees its disk", func() bool {
			<-time.After(time.Second)
			for _, r := range small.store.Replicas.All() {
				if r.AppliedIndex() < c.nodes[0].store.Replicas.Get(r.Number).AppliedIndex() {
					return false
				}
			}
			return small.cluster.Disk.HasTemporarySpace(room / 2)
		})
	})
}

func TestHealthNamesFullDiskOfStoppedNode(t *testing.T) {
	withDamage(t, func(t *testing.T, c damageFixture) {
		c.stopNode(2)
		stop, err := ReportFullDisk(c.cfgs[2], 64<<20)
		require.NoError(t, err)
		require.Contains(t, fmt.Sprint(c.awaitHealth(health.Degraded, health.DiskFull)), c.cfgs[2].DataDir)
		slices.Reverse(c.cfg.Endpoints)
		c.requireValue("x", "old")
		stop()
		c.mustStart(2)
		c.awaitHealth(health.Healthy, "")
	})
}
