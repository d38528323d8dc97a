package server

import (
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/controller"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/proposal"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

const testMinFree = 64 << 20

// roomFS is a disk that says it has so much left, less what snapshots that come take of it.
type roomFS struct {
	vfs.FS
	staging string
	left    atomic.Uint64 // bytes
}

func (r *roomFS) GetDiskUsage(string) (vfs.DiskUsage, error) {
	left := r.left.Load()
	_ = filepath.WalkDir(r.staging, func(_ string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			if info, err := e.Info(); err == nil { // it may have gone
				left -= min(left, uint64(info.Size()))
			}
		}
		return nil
	})
	return vfs.DiskUsage{AvailBytes: left, TotalBytes: 1 << 40}, nil
}

// fillDisk makes the simulated disk of n full until the test ends.
func fillDisk(t *testing.T, n *Node) {
	setFree := func(bytes uint64) {
		n.cfg.FS.(*roomFS).left.Store(bytes)
		_, err := n.disk.Refresh()
		require.NoError(t, err)
	}
	setFree(0)
	t.Cleanup(func() { setFree(1 << 40) })
}

// withRoom gives a node a disk of which left tells what is left.
func withRoom(cfg *Config, left uint64) *roomFS {
	r := &roomFS{FS: vfs.Default, staging: filepath.Join(cfg.DataDir, "staging")}
	r.left.Store(left)
	cfg.FS, cfg.MinFreeDisk = r, testMinFree
	return r
}

func TestRetryAfter(t *testing.T) {
	require.Zero(t, retryAfter(nil))
	require.Zero(t, retryAfter(errRefused))
	require.Zero(t, retryAfter(rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED, "no")))
	later := func(ms uint32) error {
		return rpcerr.Detailed(&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED, RetryAfterMs: ms}, "no")
	}
	require.Equal(t, 70*time.Millisecond, retryAfter(later(70)))
	require.Equal(t, snapshotStall, retryAfter(later(1<<31)), "no peer holds up another for long")
}

// A receiver without room takes nothing of a snapshot, keeps what it has of one, and goes on
// when there is room.
func TestReceiverWithoutRoom(t *testing.T) {
	t.Parallel()
	var disks [3]*roomFS
	c := startCluster(t, 3, 1, func(cfg *Config) { disks[cfg.NodeID-1] = withRoom(cfg, 1<<40) })
	lead := c.leaderOf(1)
	f := fakePeer{t: t, c: c, as: lead, to: (lead + 1) % 3}
	n, disk := c.nodes[f.to], disks[f.to]
	items, index := f.spare()
	whole := positionAfter(items)
	trailer := &kvdv1.SnapshotTrailer{Items: whole.Items, Sum: whole.Sum}
	half := positionAfter(items[:15])
	var none snapshotPosition
	stagings := func() int {
		left, err := filepath.Glob(filepath.Join(c.cfgs[f.to].DataDir, "staging", "*"))
		require.NoError(t, err)
		return len(left)
	}
	received := func() float64 { return counted(t, n, "kvd_snapshot_received_bytes_total", "") }
	// waits wants the error to make a sender wait, and to go on only where something is kept.
	waits := func(err error, kept bool) {
		t.Helper()
		want := kvdv1.ErrorDetail_REASON_EXHAUSTED
		if kept {
			want = kvdv1.ErrorDetail_REASON_NOT_READY
		}
		require.EqualValues(t, retryWithoutRoom, requireReason(t, err, want).GetRetryAfterMs())
		require.ErrorContains(t, err, "the snapshot of group 1 finds no room: the disk of "+c.cfgs[f.to].DataDir)
		require.Equal(t, kept, goesOn(err))
	}
	const low = testMinFree + testMinFree/2 // writes are taken, if they were

	// It does not begin.
	disk.left.Store(low)
	_, err := f.end(f.begin(7, items, index, none, len(items)), trailer)
	waits(err, false)
	require.Zero(t, received())
	require.Zero(t, stagings())

	// It stops, and keeps what came: that of the chunk which finds no room is not taken.
	half7 := func() {
		disk.left.Store(1 << 40)
		had, there := received(), stagings()
		s := f.begin(7, items, index, none, 15)
		eventually(t, "they came", func() bool { return received() >= had+14*1000 })
		disk.left.Store(low)
		_ = s.Send(&kvdv1.SnapshotChunk{Items: items[15:]})
		_, err = f.end(s, trailer)
		waits(err, true)
		require.True(t, half.same(f.progress(7)))
		require.Equal(t, there+1, stagings())
	}
	half7()

	// It is asked again and again, by who has the rest and by others.
	for range 3 {
		_, err = f.end(f.begin(7, items, index, half, len(items)), trailer)
		waits(err, true)
		_, err = f.end(f.begin(8, items, index, none, len(items)), trailer)
		waits(err, false)
		n.sweepIncoming()
		require.True(t, half.same(f.progress(7)))
	}
	// With room it goes on.
	disk.left.Store(low + 1<<20)
	had := received()
	ack, err := f.end(f.begin(7, items, index, half, len(items)), trailer)
	require.NoError(t, err)
	require.True(t, ack.GetInstalled(), ack.GetRejectReason())
	require.Less(t, received()-had, 26*1100.0, "what was there came again")
	eventually(t, "Raft wants none of that term, and it goes", func() bool { return stagings() == 0 })

	// The end needs no room: what is installed may make some.
	disk.left.Store(1 << 40)
	had = received()
	s := f.begin(9, items, index, none, len(items))
	eventually(t, "all came", func() bool { return received() >= had+39*1000 })
	disk.left.Store(0)
	ack, err = f.end(s, trailer)
	require.NoError(t, err)
	require.True(t, ack.GetInstalled(), ack.GetRejectReason())
	disk.left.Store(1 << 40) // before anybody looks
	eventually(t, "that goes too", func() bool { return stagings() == 0 })

	// Writes come first: where they are refused nothing is kept.
	half7()
	disk.left.Store(testMinFree - 1)
	eventually(t, "it is given up", func() bool { return stagings() == 0 })
	require.NotEmpty(t, n.disk.ReadOnlyReason())
	require.Equal(t, none, f.progress(7))
	_, err = f.end(f.begin(7, items, index, none, len(items)), trailer)
	waits(err, false)
	disk.left.Store(1 << 40)
	ack, err = f.end(f.begin(7, items, index, none, len(items)), trailer)
	require.NoError(t, err)
	require.True(t, ack.GetInstalled(), ack.GetRejectReason())
}

// Group 0 is taken without room: a node that does not hear of a token's end lets it in.
func TestSnapshotOfGroupZeroNeedsNoRoom(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1, 1, func(cfg *Config) { withRoom(cfg, 0) })
	n := c.nodes[0]
	require.Empty(t, n.fullFor(n.meta))
	require.NotEmpty(t, n.fullFor(n.shard(1).StateMachine))
}

// Several that wait for each other's room would wait for ever: the one that is furthest
// stays.
func TestKeptSnapshotsWithoutRoom(t *testing.T) {
	t.Parallel()
	var disk *roomFS
	c := startCluster(t, 1, 4, func(cfg *Config) { disk = withRoom(cfg, 1<<40) })
	n := c.nodes[0]
	keep := func() {
		for i, items := range []uint64{3, 5, 9, 7} {
			g := raft.GroupID(i + 1)
			n.abortIncoming(slotOf(n.machine(g)).takeIncoming(func(*incoming) bool { return true }))
			staging, err := n.engine.NewStaging(uint64(g))
			require.NoError(t, err)
			// The furthest is the oldest, too.
			since := time.Now().Add(-time.Duration(items) * time.Second)
			require.True(t, slotOf(n.machine(g)).keepIncoming(&incoming{
				incomingNote: incomingNote{Name: snapshotName{Number: 1}, Index: 1 << 40, At: snapshotPosition{Items: items}}, staging: staging, since: since,
			}))
		}
	}
	kept := func() (groups []uint64) {
		n.sweepIncoming()
		for _, m := range n.keptIncoming() {
			groups = append(groups, m.ID)
		}
		return groups
	}
	keep()
	require.Len(t, kept(), 4)
	disk.left.Store(testMinFree + 1)
	require.Equal(t, []uint64{3}, kept())
	require.Equal(t, []uint64{3}, kept(), "the last one stays")
	disk.left.Store(1 << 40)
	keep()
	require.Len(t, kept(), 4)
	disk.left.Store(testMinFree - 1)
	_, err := n.disk.Refresh()
	require.NoError(t, err)
	require.Empty(t, kept())
}

// A follower whose disk has no room while a snapshot comes gets the rest when it has room,
// each item once, and its sender leaves it alone in between.
func TestSnapshotWaitsForRoom(t *testing.T) {
	disks := map[uint64]*roomFS{}
	b := startBehind(t, 384, func(c *Config) { disks[c.NodeID] = withRoom(c, 1<<40) }) // 24 MiB
	disk := disks[uint64(b.away+1)]
	disk.left.Store(testMinFree + testMinFree/2 + 8<<20)
	require.NoError(t, b.start(b.away))
	received := func() float64 { return b.counted(b.away, "kvd_snapshot_received_bytes_total", "") }
	failed := func() float64 { return b.counted(b.lead, "kvd_snapshots_sent_total", "failed") }
	eventually(t, "it stops", func() bool { return len(b.nodes[b.away].keptIncoming()) == 1 })
	came := received()
	require.InDelta(t, 8<<20, came, 3<<20)
	had := failed()
	eventually(t, "the sender asks again", func() bool { return failed() >= had+2 })
	require.Equal(t, came, received())
	_, err := b.put("key", "value", nil)
	require.NoError(t, err, "writes go on")

	// The link is free while one waits, and Raft hears of it late.
	lead := b.nodes[b.lead]
	done := make(chan bool, 1)
	m := b.fakeLeader().snapMessage(1)
	began := time.Now()
	lead.sender.SendSnapshot(raft.NodeID(b.away+1), 1, m, func(ok bool) { done <- ok })
	require.False(t, <-done)
	require.GreaterOrEqual(t, time.Since(began), time.Duration(retryWithoutRoom)*time.Millisecond)

	disk.left.Store(1 << 40)
	b.caughtUp()
	require.Positive(t, b.counted(b.lead, "kvd_snapshots_resumed_total", ""))
	require.InDelta(t, b.stateBytes(), received(), 8192, "something came twice, or not at all")
	b.nothingKept()
}

func (b *behind) fakeLeader() fakePeer {
	return fakePeer{t: b.t.(*testing.T), c: b.testCluster, as: b.lead, to: b.away}
}

// A node without room is given no replica, and gets it when it has room.
func TestNoReplicaWithoutRoom(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	disk := withRoom(&c.cfgs[by], testMinFree+1)
	require.NoError(t, c.start(by))
	eventually(t, "it is active", func() bool { return c.members(0).GetMembers()[1].GetNode().GetState() == meta.Active })
	_, err := c.put("key", "value", nil)
	require.NoError(t, err)
	c.move(1, meta.Draining)
	n := c.nodes[by]
	st := c.nodes[0].shard(1).Raft.Status()
	_, err = c.nodes[0].askReplica(testContext(t), c.nodes[0].shard(1), st, 2, true)
	require.NotZero(t, requireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED).GetRetryAfterMs())
	require.ErrorContains(t, err, fmt.Sprintf("shard 1 can not be taken in by node 2: the disk of %s has 64 MiB left", c.cfgs[by].DataDir))
	for range 3 {
		c.rounds(1)
		require.Nil(t, n.shard(1))
		require.Equal(t, []uint64{1}, c.replicasOf(1))
		require.NotContains(t, c.nodes[0].shardMap.Desired(1), uint64(2))
	}
	disk.left.Store(1 << 40)
	within(t, time.Minute, "it moves", func() bool { return slices.Equal(c.replicasOf(1), []uint64{2}) })
	g, err := c.get("key")
	require.NoError(t, err)
	require.Equal(t, "value", string(g.GetValue()))
}

// A node that takes writes, but has no room for a replica, gets none, and what was to go there
// does not keep all else from moving: here that another is drained.
func TestFullNodeHoldsUpNobody(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 8)
	_, err := c.put("key", "value", nil)
	require.NoError(t, err)
	full := c.grow(c.nodes[0].Address())
	disk := withRoom(&c.cfgs[full], testMinFree+1)
	require.NoError(t, c.start(full))
	active := func(i int) {
		eventually(t, "it is active", func() bool {
			m := c.members(0).GetMembers()
			return len(m) > i && m[i].GetNode().GetState() == meta.Active
		})
	}
	active(full)
	// As if it had had room a moment ago.
	op := &kvdv1.ShardOp{}
	for number := uint32(1); number <= controller.MaxMoves; number++ {
		op.Placements = append(op.Placements, &kvdv1.DesiredPlacement{Shard: number, Nodes: []uint64{2}})
	}
	n := c.nodes[0]
	_, _, err = proposal.Submit(testContext(t), n.life, 0, n.host.Group(0), &kvdv1.Command{LeaderUnixMs: time.Now().UnixMilli(), Op: &kvdv1.Command_Shard{Shard: op}})
	require.NoError(t, err)

	other := c.grow(n.Address())
	require.NoError(t, c.start(other))
	active(other)
	c.move(1, meta.Draining)
	within(t, time.Minute, "all is at node 3", func() bool { return len(c.nodes[other].localShards()) == 8 && len(n.localShards()) == 0 })
	require.Empty(t, c.nodes[full].localShards())

	disk.left.Store(1 << 40)
	within(t, time.Minute, "with room it gets its part", func() bool { return len(c.nodes[full].localShards()) >= 3 })
}

// One disk of three is full, in a cluster whose nodes were all named at its start: what its
// node led is led by others, and written there.
func TestFullNodeLeadsNothing(t *testing.T) {
	t.Parallel()
	disks := map[uint64]*roomFS{}
	c := startCluster(t, 3, 3, func(cfg *Config) { disks[cfg.NodeID] = withRoom(cfg, 1<<40) })
	lead, key := c.leaderOf(1), c.keyOf(1, 3)
	_, err := c.put(key, "value", nil)
	require.NoError(t, err)
	disks[uint64(lead+1)].left.Store(1 << 20)
	eventually(t, "it refuses writes", func() bool { return c.nodes[lead].disk.ReadOnlyReason() != "" })
	within(t, time.Minute, "others lead", func() bool {
		_, err := c.put(key, "again", nil)
		return err == nil
	})
	now := c.leaderOf(1)
	require.NotEqual(t, lead, now)
	_, err = c.cluster(now).TransferLeader(testContext(t), &kvdv1.TransferLeaderRequest{Shard: 1, ToNode: uint64(lead + 1)})
	requireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED)
	require.ErrorContains(t, err, fmt.Sprintf("node %d takes no writes, for its disk is full", lead+1))
}

// Who has no other node deletes, and has room again: down to half of what writes want.
func TestDeletesOnFullDisk(t *testing.T) {
	t.Parallel()
	var disk *roomFS
	c := startCluster(t, 1, 1, func(cfg *Config) { disk = withRoom(cfg, 1<<40) })
	_, err := c.put("key", "value", nil)
	require.NoError(t, err)
	cl, err := client.Dial(testContext(t), client.Config{Endpoints: []string{c.nodes[0].Address()}, CallTimeout: 20 * time.Second})
	require.NoError(t, err)
	defer func() { require.NoError(t, cl.Close()) }()
	look := func(left uint64) {
		disk.left.Store(left)
		eventually(t, "it looked", func() bool {
			return c.nodes[0].disk.ReadOnlyReason() != "" && c.nodes[0].disk.Critical() == (left < testMinFree/2)
		})
	}
	look(testMinFree - 1)
	_, err = cl.Put(testContext(t), []byte("key"), []byte("other"))
	require.ErrorIs(t, err, client.ErrReadOnly)
	_, err = cl.Delete(testContext(t), []byte("key"))
	require.NoError(t, err)
	look(testMinFree/2 - 1)
	_, err = cl.Delete(testContext(t), []byte("key"))
	require.ErrorIs(t, err, client.ErrReadOnly)
}
