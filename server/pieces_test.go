package server

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

const (
	smallChunk = 8 << 10
	smallPiece = 4 * smallChunk
)

// placedFixture is a writable namespace with small pieces and blocked uploads. Each node has its own host,
// unless the test changes that.
type placedFixture struct{ *writableFixture }

func withPlaced(t *testing.T, nodes int, f func(*testing.T, placedFixture), change ...func(*Config)) {
	virtual(t, func(t *testing.T) {
		w := startWritable(t, nodes, 0, func(cfg *Config) {
			cfg.MaxInlineBytes = smallChunk
			cfg.PieceChunks = smallPiece / smallChunk
			cfg.ChunkGrace = 4 * time.Second
			cfg.Host = fmt.Sprint("host-", founderID(cfg))
			for _, f := range change {
				f(cfg)
			}
			cfg.HostID = cfg.Host
		})
		w.refusal.Store(&origin.ErrUnavailable)
		f(t, placedFixture{w})
	})
}

// writeFrom stores a value through a client on the host of the node at index i.
func (w placedFixture) writeFrom(i int, key string, value []byte) {
	w.cfg.HostID = w.cfgs[i].HostID
	w.cfg.Endpoints = []string{w.cfgs[i].ListenAddr}
	_, err := w.dial("runs").Put(w.ctx, []byte(key), value)
	require.NoError(w.t, err)
}

// records returns the pieces that the leader of the namespace's shard has.
func (w placedFixture) records() (pieces []*kvdv1.Piece) {
	eventually(w.t, "the namespace's shard has a leader", func() bool {
		for _, n := range w.nodes {
			if n == nil {
				continue
			}
			if r := n.store.Replicas.Get(w.runs.ShardOf([]byte("k"))); r != nil && r.ServedTerm() != 0 {
				return r.ScanPieces(func(p *kvdv1.Piece) bool {
					pieces = append(pieces, p)
					return true
				}) == nil
			}
		}
		return false
	})
	return pieces
}

// holdersOf returns the nodes of a piece's copies, or nil unless all are synced.
func holdersOf(p *kvdv1.Piece) (nodes []uint64) {
	for _, c := range p.GetCopies() {
		if !c.GetSynced() {
			return nil
		}
		nodes = append(nodes, c.GetNodeId())
	}
	return nodes
}

// awaitHolders waits until the holders of every piece are as wanted.
func (w placedFixture) awaitHolders(d time.Duration, what string, want func(nodes []uint64) bool) {
	w.t.Helper()
	for deadline := time.Now().Add(d); ; time.Sleep(time.Second) {
		records := w.records()
		require.NotEmpty(w.t, records)
		if !slices.ContainsFunc(records, func(p *kvdv1.Piece) bool { return !want(holdersOf(p)) }) {
			return
		}
		require.True(w.t, time.Now().Before(deadline), "%s: %v", what, records)
	}
}

// copyFiles returns the paths of the copies on the node at index i.
func (w placedFixture) copyFiles(i int) (paths []string) {
	_ = filepath.WalkDir(filepath.Join(w.cfgs[i].DataDir, "pieces"), func(path string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			paths = append(paths, path)
		}
		return nil // the sweeper deletes files meanwhile
	})
	return paths
}

func TestPiecesStayWithTheWriterAndItsPartner(t *testing.T) {
	withPlaced(t, 4, func(t *testing.T, w placedFixture) {
		value := randomValue(3*smallPiece - 1)
		w.writeFrom(1, "a", value)
		require.Len(t, w.records(), 3)
		w.awaitHolders(0, "the writer's node and its partner", func(nodes []uint64) bool {
			return slices.Equal(nodes, []uint64{2, 4})
		})
		for _, n := range w.nodes {
			for _, r := range n.store.Replicas.All() {
				require.Zero(t, r.Usage(n.cluster.Namespaces.ByName("runs").GetId()).Chunks, "a chunk went through Raft")
			}
		}

		// A rename shares the pieces, and an append adds its own.
		_, err := w.runs.Rename(w.ctx, []byte("a"), []byte("b"))
		require.NoError(t, err)
		require.Len(t, w.records(), 3)
		_, err = w.runs.Append(w.ctx, []byte("b"), value[:10])
		require.NoError(t, err)
		require.Len(t, w.records(), 4)
		w.requireValue("b", slices.Concat(value, value[:10]))

		abandoned, err := w.runs.Create(w.ctx, []byte("abandoned"))
		require.NoError(t, err)
		_, err = abandoned.Write(value)
		require.NoError(t, err)
		abandoned.Abort()
		w.remove("b")
		w.refusal.Store(nil)
		w.flush()
		within(t, time.Minute, "all files to be deleted", func() bool {
			return len(slices.Concat(w.copyFiles(0), w.copyFiles(1), w.copyFiles(2), w.copyFiles(3))) == 0
		})
		require.Empty(t, w.records())
	})
}

func TestWrittenValuesHaveNoReplicatedChunks(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		namespace := w.nodes[0].cluster.Namespaces.ByName("runs").GetId()
		replicated := layout.Manifest{ID: layout.ValueID{3: 1, 15: 1}, Size: smallPiece, ChunkSize: smallChunk}
		_, err := w.kv(0).Put(as(w.ctx, writableRoot), &kvdv1.PutRequest{
			NamespaceId: namespace,
			Key:         layout.WriteBackKey(namespace, []byte("k")),
			Value:       replicated.Encode(),
			Manifest:    true,
		})
		requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	})
}

// The state machine checks only a value's own chunks. One that shares missing ones could never be
// uploaded.
func TestValueCannotShareMissingChunks(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		w.store("a", randomValue(smallPiece))
		shared := w.records()[0]
		namespace := shared.GetNamespaceId()
		key := layout.WriteBackKey(namespace, []byte("b"))
		ctx := as(w.ctx, writableRoot)
		blobs := kvdv1.NewBlobsClient(w.conns[0])
		blob, err := blobs.Begin(ctx, &kvdv1.BeginBlobRequest{NamespaceId: namespace, Key: key})
		require.NoError(t, err)
		_, err = blobs.Share(ctx, &kvdv1.ShareRequest{
			NamespaceId: namespace, Referrer: blob.GetId(), Ids: [][]byte{shared.GetBlobId()},
		})
		require.NoError(t, err)
		tooLong := layout.Extent{
			ID:        layout.ValueID(shared.GetBlobId()),
			BlobSize:  2 * smallPiece,
			ChunkSize: smallChunk,
			Length:    2 * smallPiece,
		}
		m := layout.Compose(layout.ValueID(blob.GetId()), []layout.Extent{tooLong})
		_, err = w.kv(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: namespace, Key: key, Value: m.Encode(), Manifest: true})
		requireReason(t, err, kvdv1.ErrorDetail_REASON_VALUE_LOST)
	})
}

func TestFullNodeEvictsOnlyWhatItHolds(t *testing.T) {
	withPlaced(t, 4, func(t *testing.T, w placedFixture) {
		value := randomValue(smallPiece)
		w.refusal.Store(nil)
		w.writeFrom(1, "elsewhere", value)
		w.writeFrom(0, "older", value)
		w.writeFrom(0, "newer", value)
		w.flush()
		w.awaitNoGarbage()
		require.Len(t, w.copyFiles(0), 2)

		const reserve = testMinFree * 3 / 2
		w.cfgs[0].FS.(*fakeDisk).free.Store(reserve + smallPiece*3/2)
		within(t, time.Minute, "room on the first node", func() bool { return len(w.copyFiles(0)) == 1 })
		time.Sleep(15 * time.Second)
		require.NotZero(t, w.readFrom(1, "elsewhere", value).Disk)
		require.NotZero(t, w.readFrom(0, "newer", value).Disk)
		require.Len(t, w.records(), 2)
		w.requireValue("older", value)
	}, func(cfg *Config) {
		cfg.MinFreeDisk = testMinFree
		disk := &fakeDisk{FS: cfg.FS}
		disk.free.Store(1 << 40)
		cfg.FS = disk
	})
}

func TestPiecesLeaveRoomForTheLog(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		w.cfgs[0].FS.(*fakeDisk).free.Store(testMinFree*3/2 + 64<<20)
		ctx, cancel := context.WithTimeout(w.ctx, 5*time.Second)
		defer cancel()
		require.NoError(t, w.nodes[0].checkpoint.Holder.Sweep(ctx)) // measures the free space
		_, err := w.runs.Put(ctx, []byte("large"), randomValue(smallPiece))
		require.Error(t, err)
		require.Empty(t, w.copyFiles(0))
		w.store("small", []byte("in the log"))
	}, func(cfg *Config) {
		cfg.MinFreeDisk = testMinFree
		cfg.LogReserveBytes = 0
		disk := &fakeDisk{FS: cfg.FS}
		disk.free.Store(1 << 40)
		cfg.FS = disk
	})
}

func TestDroppedNamespaceLeavesNoPieces(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		w.store("a", randomValue(smallPiece))
		multipart, err := w.runs.CreateMultipart(w.ctx, []byte("b"))
		require.NoError(t, err)
		_, err = multipart.PutPart(w.ctx, 1, randomValue(smallPiece))
		require.NoError(t, err)
		w.awaitHolders(0, "a single node keeps one copy", func(nodes []uint64) bool { return len(nodes) == 1 })
		require.NotEmpty(t, w.copyFiles(0))
		require.NoError(t, w.admin.ForceDropNamespace(w.ctx, "runs"))
		within(t, time.Minute, "all files to be deleted", func() bool { return len(w.copyFiles(0)) == 0 })
	})
}

func TestTwoDamagedCopiesMakeAnIntactOne(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		value := randomValue(smallPiece)
		w.writeFrom(0, "a", value)
		damaged := w.records()[0].GetCopies()
		for i := range 2 {
			path := w.copyFiles(i)[0]
			data, err := os.ReadFile(path)
			require.NoError(t, err)
			data[i*(len(data)-1)] ^= 1 // in the first chunk, or the last
			require.NoError(t, os.WriteFile(path, data, 0o600))
			_, scrubErr := w.nodes[i].drives.Store().Scrub(w.ctx, nil)
			require.NoError(t, scrubErr)
		}
		within(t, time.Minute, "new copies", func() bool {
			p := w.records()[0]
			return len(holdersOf(p)) == 2 && p.GetCopies()[0].GetId() != damaged[0].GetId()
		})
		w.requireValue("a", value)
	})
}

func TestPiecesAreRepaired(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		value := randomValue(2 * smallPiece)
		w.writeFrom(0, "a", value)

		// A restart is noticed at once, long before the periodic audit.
		time.Sleep(3 * time.Second)
		w.stopNode(1)
		lost := w.copyFiles(1)
		require.Len(t, lost, 2)
		for _, path := range lost {
			require.NoError(t, os.Remove(path))
		}
		w.mustStart(1)
		within(t, 15*time.Second, "new copies", func() bool { return len(w.copyFiles(1)) == 2 })
		w.awaitHolders(5*time.Second, "the same nodes", func(nodes []uint64) bool { return len(nodes) == 2 })

		w.stopNode(0)
		w.awaitHolders(time.Minute, "a dead node's copies to be replaced", func(nodes []uint64) bool {
			return len(nodes) == 2 && !slices.Contains(nodes, 1)
		})
		w.requireValue("a", value)
		w.mustStart(0)
		within(t, time.Minute, "the replaced copies to be deleted", func() bool { return len(w.copyFiles(0)) == 0 })
	})
}

func TestPiecesLeaveDrainingPartners(t *testing.T) {
	withPlaced(t, 5, func(t *testing.T, w placedFixture) {
		value := randomValue(2 * smallPiece)
		w.writeFrom(1, "a", value)
		partners := holdersOf(w.records()[0])
		for _, id := range partners {
			require.NoError(t, w.admin.Decommission(w.ctx, id))
		}
		// A replica of the first partner may have begun to move to the second. That node then keeps its
		// empty replica for a grace period, and is removed only afterward.
		const emptyReplicaGrace = time.Minute
		for _, id := range partners {
			within(t, emptyReplicaGrace+time.Minute, "the removal", func() bool {
				return w.nodes[0].cluster.Registry.Find(id).GetState() == meta.Removed
			})
			w.awaitHolders(0, "a node was removed too early", func(nodes []uint64) bool {
				return !slices.Contains(nodes, id)
			})
		}
		w.requireValue("a", value)
	})
}

func TestCacheNodesHoldPieces(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		w.addCacheNodes(3, func(cfg *Config) {
			cfg.MaxInlineBytes = smallChunk
			cfg.ChunkGrace = w.cfgs[0].ChunkGrace
			cfg.HostID = cfg.Host
		})
		value := randomValue(2 * smallPiece)
		w.writeFrom(1, "a", value)
		writer := w.nodes[1].cluster.Members.NodeID()
		partner := w.nodes[3].cluster.Members.NodeID()
		require.Equal(t, []uint64{writer, partner}, holdersOf(w.records()[0]))
		report, err := w.admin.Report(w.ctx)
		require.NoError(t, err)
		require.EqualValues(t, 4, health.Pairs(report).GetSameZone(), "a cycle of three, and the server's partner")

		// While they have the only copies, silent nodes are not forgotten.
		w.stopNode(1)
		w.stopNode(3)
		time.Sleep(70 * time.Second)
		require.NotNil(t, w.nodes[0].cluster.Registry.Find(writer))
		w.mustStart(3)
		within(t, time.Minute, "the repaired node to be forgotten", func() bool {
			return w.nodes[0].cluster.Registry.Find(writer) == nil
		})

		require.NoError(t, w.admin.Decommission(w.ctx, partner))
		within(t, time.Minute, "the removal", func() bool {
			return w.nodes[0].cluster.Registry.Find(partner).GetState() == meta.Removed
		})
		w.awaitHolders(0, "the node was removed too early", func(nodes []uint64) bool {
			return len(nodes) == 2 && !slices.Contains(nodes, partner)
		})
		w.requireValue("a", value)
	})
}

func TestThirdCopies(t *testing.T) {
	three := func(nodes []uint64) bool { return len(nodes) == 3 }
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		w.store("a", randomValue(2*smallPiece))
		w.awaitHolders(0, "three copies at the commit", three)
	}, func(cfg *Config) { cfg.Copies = 3 })

	testutil.Slow(t)
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		w.store("a", randomValue(smallPiece))
		time.Sleep(4 * time.Minute)
		w.awaitHolders(0, "two copies at first", func(nodes []uint64) bool { return len(nodes) == 2 })
		w.awaitHolders(3*time.Minute, "a third copy of what the origin lacks", three)
	})
}

func TestCopiesMoveToDifferentHosts(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		w.stopNode(2)
		w.writeFrom(0, "a", randomValue(smallPiece))
		w.mustStart(2)
		w.awaitHolders(time.Minute, "a copy on each host", func(nodes []uint64) bool {
			return len(nodes) == 2 && slices.Contains(nodes, 3)
		})
	}, func(cfg *Config) { cfg.Host = fmt.Sprint("host-", founderID(cfg)/3) })
}

func TestSaveNeedsOnlyItsOwnShard(t *testing.T) {
	testutil.Slow(t)
	const shards = 12
	withPlaced(t, 7, func(t *testing.T, w placedFixture) {
		own := w.replicasOf(w.runs.ShardOf([]byte("k")))
		var victims []uint64
		for shard := uint32(1); len(victims) < 2; shard++ {
			require.LessOrEqual(t, shard, uint32(shards), "no shard has two other nodes")
			victims = slices.DeleteFunc(w.replicasOf(shard), func(id uint64) bool { return slices.Contains(own, id) })
		}
		w.stopNode(int(victims[0] - 1))
		w.stopNode(int(victims[1] - 1))

		value := randomValue(8 * smallPiece)
		w.writeFrom(int(own[0]-1), "step-1/model.tmp", value)
		cl := w.dial("runs")
		_, err := cl.Rename(w.ctx, []byte("step-1/model.tmp"), []byte("step-1/model"))
		require.NoError(t, err)
		_, err = w.runs.Put(w.ctx, []byte("step-1/done"), value, core.IfAbsent())
		require.NoError(t, err)
		w.requireValue("step-1/model", value)
		w.refusal.Store(nil)
		w.flush()
		w.requireOrigin(map[string][]byte{"step-1/model": value, "step-1/done": value})
	}, func(cfg *Config) { cfg.Shards = shards })
}
