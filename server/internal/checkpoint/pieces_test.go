package checkpoint_test

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	smallChunk = 8 << 10
	smallPiece = 4 * smallChunk
)

// placedFixture is a writable namespace with small pieces and blocked uploads. Each node has its own host,
// unless the test changes that.
type placedFixture struct{ *servertest.WritableFixture }

func withPlaced(t *testing.T, nodes int, f func(*testing.T, placedFixture), change ...func(*server.Config)) {
	servertest.Virtual(t, func(t *testing.T) {
		w := servertest.StartWritableWithConfig(t, nodes, 0, func(cfg *server.Config) {
			cfg.MaxInlineBytes = smallChunk
			cfg.PieceChunks = smallPiece / smallChunk
			cfg.ChunkGrace = 4 * time.Second
			cfg.Host = fmt.Sprint("host-", servertest.FounderID(cfg))
			for _, f := range change {
				f(cfg)
			}
			cfg.HostID = cfg.Host
		})
		w.Refusal.Store(&origin.ErrUnavailable)
		f(t, placedFixture{w})
	})
}

// writeFrom stores a value through a client on the host of the node at index i.
func (w placedFixture) writeFrom(i int, key string, value []byte) {
	w.ClientConfig.HostID = w.Configs[i].HostID
	w.ClientConfig.Endpoints = []string{w.Configs[i].ListenAddr}
	_, err := w.Dial("runs").Put(w.Ctx, []byte(key), value)
	require.NoError(w.T, err)
}

// records returns the pieces that the leader of the namespace's shard has.
func (w placedFixture) records() (pieces []*kvdv1.Piece) {
	testutil.Eventually(w.T, "the namespace's shard has a leader", func() bool {
		for _, n := range w.Nodes {
			if n == nil {
				continue
			}
			if r := n.Store.Replicas.Get(w.Runs.ShardOf([]byte("k"))); r != nil && r.ServedTerm() != 0 {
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
	w.T.Helper()
	for deadline := time.Now().Add(d); ; time.Sleep(time.Second) {
		records := w.records()
		require.NotEmpty(w.T, records)
		if !slices.ContainsFunc(records, func(p *kvdv1.Piece) bool { return !want(holdersOf(p)) }) {
			return
		}
		require.True(w.T, time.Now().Before(deadline), "%s: %v", what, records)
	}
}

// copyFiles returns the paths of the copies on the node at index i.
func (w placedFixture) copyFiles(i int) (paths []string) {
	_ = filepath.WalkDir(filepath.Join(w.Configs[i].DataDir, "pieces"), func(path string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			paths = append(paths, path)
		}
		return nil // the sweeper deletes files meanwhile
	})
	return paths
}

func TestPiecesStayWithTheWriterAndItsPartner(t *testing.T) {
	withPlaced(t, 4, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(3*smallPiece - 1)
		w.writeFrom(1, "a", value)
		require.Len(t, w.records(), 3)
		w.awaitHolders(0, "the writer's node and its partner", func(nodes []uint64) bool {
			return slices.Equal(nodes, []uint64{2, 4})
		})
		for _, n := range w.Nodes {
			for _, r := range n.Store.Replicas.All() {
				require.Zero(t, r.Usage(n.Cluster.Namespaces.ByName("runs").GetId()).Chunks, "a chunk went through Raft")
			}
		}

		// A rename shares the pieces, and an append adds its own.
		_, err := w.Runs.Rename(w.Ctx, []byte("a"), []byte("b"))
		require.NoError(t, err)
		require.Len(t, w.records(), 3)
		_, err = w.Runs.Append(w.Ctx, []byte("b"), value[:10])
		require.NoError(t, err)
		require.Len(t, w.records(), 4)
		w.RequireValue("b", slices.Concat(value, value[:10]))

		abandoned, err := w.Runs.Create(w.Ctx, []byte("abandoned"))
		require.NoError(t, err)
		_, err = abandoned.Write(value)
		require.NoError(t, err)
		abandoned.Abort()
		w.Remove("b")
		w.Refusal.Store(nil)
		w.Flush()
		servertest.Within(t, time.Minute, "all files to be deleted", func() bool {
			return len(slices.Concat(w.copyFiles(0), w.copyFiles(1), w.copyFiles(2), w.copyFiles(3))) == 0
		})
		require.Empty(t, w.records())
	})
}

func TestWrittenValuesHaveNoReplicatedChunks(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		namespace := w.Nodes[0].Cluster.Namespaces.ByName("runs").GetId()
		replicated := layout.Manifest{ID: layout.ValueID{3: 1, 15: 1}, Size: smallPiece, ChunkSize: smallChunk}
		_, err := w.KVClient(0).Put(servertest.WithToken(w.Ctx, servertest.RootToken), &kvdv1.PutRequest{
			NamespaceId: namespace,
			Key:         layout.WriteBackKey(namespace, []byte("k")),
			Value:       replicated.Encode(),
			Manifest:    true,
		})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	})
}

// The state machine checks only a value's own chunks. One that shares missing ones could never be
// uploaded.
func TestValueCannotShareMissingChunks(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		w.Store("a", servertest.RandomValue(smallPiece))
		shared := w.records()[0]
		namespace := shared.GetNamespaceId()
		key := layout.WriteBackKey(namespace, []byte("b"))
		ctx := servertest.WithToken(w.Ctx, servertest.RootToken)
		blobs := kvdv1.NewBlobsClient(w.Conns[0])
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
		_, err = w.KVClient(0).Put(ctx,
			&kvdv1.PutRequest{NamespaceId: namespace, Key: key, Value: m.Encode(), Manifest: true})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_VALUE_LOST)
	})
}

func TestFullNodeEvictsOnlyWhatItHolds(t *testing.T) {
	withPlaced(t, 4, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(smallPiece)
		w.Refusal.Store(nil)
		w.writeFrom(1, "elsewhere", value)
		w.writeFrom(0, "older", value)
		w.writeFrom(0, "newer", value)
		w.Flush()
		w.awaitNoGarbage()
		require.Len(t, w.copyFiles(0), 2)

		const reserve = servertest.MinFreeDisk * 3 / 2
		w.Configs[0].FS.(*servertest.FakeDisk).Free.Store(reserve + smallPiece*3/2)
		servertest.Within(t, time.Minute, "room on the first node", func() bool { return len(w.copyFiles(0)) == 1 })
		time.Sleep(15 * time.Second)
		require.NotZero(t, w.readFrom(1, "elsewhere", value).Disk)
		require.NotZero(t, w.readFrom(0, "newer", value).Disk)
		require.Len(t, w.records(), 2)
		w.RequireValue("older", value)
	}, func(cfg *server.Config) {
		cfg.MinFreeDisk = servertest.MinFreeDisk
		disk := &servertest.FakeDisk{FS: cfg.FS}
		disk.Free.Store(1 << 40)
		cfg.FS = disk
	})
}

func TestPiecesLeaveRoomForTheLog(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		w.Configs[0].FS.(*servertest.FakeDisk).Free.Store(servertest.MinFreeDisk*3/2 + 64<<20)
		ctx, cancel := context.WithTimeout(w.Ctx, 5*time.Second)
		defer cancel()
		require.NoError(t, w.Nodes[0].Checkpoint.Holder.Sweep(ctx)) // measures the free space
		_, err := w.Runs.Put(ctx, []byte("large"), servertest.RandomValue(smallPiece))
		require.Error(t, err)
		require.Empty(t, w.copyFiles(0))
		w.Store("small", []byte("in the log"))
	}, func(cfg *server.Config) {
		cfg.MinFreeDisk = servertest.MinFreeDisk
		cfg.LogReserveBytes = 0
		disk := &servertest.FakeDisk{FS: cfg.FS}
		disk.Free.Store(1 << 40)
		cfg.FS = disk
	})
}

func TestDroppedNamespaceLeavesNoPieces(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		w.Store("a", servertest.RandomValue(smallPiece))
		multipart, err := w.Runs.CreateMultipart(w.Ctx, []byte("b"))
		require.NoError(t, err)
		_, err = multipart.PutPart(w.Ctx, 1, servertest.RandomValue(smallPiece))
		require.NoError(t, err)
		w.awaitHolders(0, "a single node keeps one copy", func(nodes []uint64) bool { return len(nodes) == 1 })
		require.NotEmpty(t, w.copyFiles(0))
		require.NoError(t, w.Admin.ForceDropNamespace(w.Ctx, "runs"))
		servertest.Within(t, time.Minute, "all files to be deleted", func() bool { return len(w.copyFiles(0)) == 0 })
	})
}

func TestTwoDamagedCopiesMakeAnIntactOne(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(smallPiece)
		w.writeFrom(0, "a", value)
		damaged := w.records()[0].GetCopies()
		for i := range 2 {
			path := w.copyFiles(i)[0]
			data, err := os.ReadFile(path)
			require.NoError(t, err)
			data[i*(len(data)-1)] ^= 1 // in the first chunk, or the last
			require.NoError(t, os.WriteFile(path, data, 0o600))
			_, scrubErr := w.Nodes[i].Drives.Store().Scrub(w.Ctx, nil)
			require.NoError(t, scrubErr)
		}
		servertest.Within(t, time.Minute, "new copies", func() bool {
			p := w.records()[0]
			return len(holdersOf(p)) == 2 && p.GetCopies()[0].GetId() != damaged[0].GetId()
		})
		w.RequireValue("a", value)
	})
}

func TestPiecesAreRepaired(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(2 * smallPiece)
		w.writeFrom(0, "a", value)

		// A restart is noticed at once, long before the periodic audit.
		time.Sleep(3 * time.Second)
		w.StopNode(1)
		lost := w.copyFiles(1)
		require.Len(t, lost, 2)
		for _, path := range lost {
			require.NoError(t, os.Remove(path))
		}
		w.MustStart(1)
		servertest.Within(t, 15*time.Second, "new copies", func() bool { return len(w.copyFiles(1)) == 2 })
		w.awaitHolders(5*time.Second, "the same nodes", func(nodes []uint64) bool { return len(nodes) == 2 })

		w.StopNode(0)
		w.awaitHolders(time.Minute, "a dead node's copies to be replaced", func(nodes []uint64) bool {
			return len(nodes) == 2 && !slices.Contains(nodes, 1)
		})
		w.RequireValue("a", value)
		w.MustStart(0)
		servertest.Within(t, time.Minute, "the replaced copies to be deleted", func() bool {
			return len(w.copyFiles(0)) == 0
		})
	})
}

func TestPiecesLeaveDrainingPartners(t *testing.T) {
	withPlaced(t, 5, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(2 * smallPiece)
		w.writeFrom(1, "a", value)
		partners := holdersOf(w.records()[0])
		for _, id := range partners {
			require.NoError(t, w.Admin.Decommission(w.Ctx, id))
		}
		// A replica of the first partner may have begun to move to the second. That node then keeps its
		// empty replica for a grace period, and is removed only afterward.
		const emptyReplicaGrace = time.Minute
		for _, id := range partners {
			servertest.Within(t, emptyReplicaGrace+time.Minute, "the removal", func() bool {
				return w.Nodes[0].Cluster.Registry.Find(id).GetState() == meta.Removed
			})
			w.awaitHolders(0, "a node was removed too early", func(nodes []uint64) bool {
				return !slices.Contains(nodes, id)
			})
		}
		w.RequireValue("a", value)
	})
}

func TestCacheNodesHoldPieces(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		w.AddCacheNodes(3, func(cfg *server.Config) {
			cfg.MaxInlineBytes = smallChunk
			cfg.ChunkGrace = w.Configs[0].ChunkGrace
			cfg.HostID = cfg.Host
		})
		value := servertest.RandomValue(2 * smallPiece)
		w.writeFrom(1, "a", value)
		writer := w.Nodes[1].Cluster.Members.NodeID()
		partner := w.Nodes[3].Cluster.Members.NodeID()
		require.Equal(t, []uint64{writer, partner}, holdersOf(w.records()[0]))
		report, err := w.Admin.Report(w.Ctx)
		require.NoError(t, err)
		require.EqualValues(t, 4, health.Pairs(report).GetSameZone(), "a cycle of three, and the server's partner")

		// While they have the only copies, silent nodes are not forgotten.
		w.StopNode(1)
		w.StopNode(3)
		time.Sleep(70 * time.Second)
		require.NotNil(t, w.Nodes[0].Cluster.Registry.Find(writer))
		w.MustStart(3)
		servertest.Within(t, time.Minute, "the repaired node to be forgotten", func() bool {
			return w.Nodes[0].Cluster.Registry.Find(writer) == nil
		})

		require.NoError(t, w.Admin.Decommission(w.Ctx, partner))
		servertest.Within(t, time.Minute, "the removal", func() bool {
			return w.Nodes[0].Cluster.Registry.Find(partner).GetState() == meta.Removed
		})
		w.awaitHolders(0, "the node was removed too early", func(nodes []uint64) bool {
			return len(nodes) == 2 && !slices.Contains(nodes, partner)
		})
		w.RequireValue("a", value)
	})
}

func TestThirdCopies(t *testing.T) {
	three := func(nodes []uint64) bool { return len(nodes) == 3 }
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		w.Store("a", servertest.RandomValue(2*smallPiece))
		w.awaitHolders(0, "three copies at the commit", three)
	}, func(cfg *server.Config) { cfg.Copies = 3 })

	testutil.Slow(t)
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		w.Store("a", servertest.RandomValue(smallPiece))
		time.Sleep(4 * time.Minute)
		w.awaitHolders(0, "two copies at first", func(nodes []uint64) bool { return len(nodes) == 2 })
		w.awaitHolders(3*time.Minute, "a third copy of what the origin lacks", three)
	})
}

func TestCopiesMoveToDifferentHosts(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		w.StopNode(2)
		w.writeFrom(0, "a", servertest.RandomValue(smallPiece))
		w.MustStart(2)
		w.awaitHolders(time.Minute, "a copy on each host", func(nodes []uint64) bool {
			return len(nodes) == 2 && slices.Contains(nodes, 3)
		})
	}, func(cfg *server.Config) { cfg.Host = fmt.Sprint("host-", servertest.FounderID(cfg)/3) })
}

func TestSaveNeedsOnlyItsOwnShard(t *testing.T) {
	testutil.Slow(t)
	const shards = 12
	withPlaced(t, 7, func(t *testing.T, w placedFixture) {
		own := w.ReplicasOf(w.Runs.ShardOf([]byte("k")))
		var victims []uint64
		for shard := uint32(1); len(victims) < 2; shard++ {
			require.LessOrEqual(t, shard, uint32(shards), "no shard has two other nodes")
			victims = slices.DeleteFunc(w.ReplicasOf(shard), func(id uint64) bool { return slices.Contains(own, id) })
		}
		w.StopNode(int(victims[0] - 1))
		w.StopNode(int(victims[1] - 1))

		value := servertest.RandomValue(8 * smallPiece)
		w.writeFrom(int(own[0]-1), "step-1/model.tmp", value)
		cl := w.Dial("runs")
		_, err := cl.Rename(w.Ctx, []byte("step-1/model.tmp"), []byte("step-1/model"))
		require.NoError(t, err)
		_, err = w.Runs.Put(w.Ctx, []byte("step-1/done"), value, core.IfAbsent())
		require.NoError(t, err)
		w.RequireValue("step-1/model", value)
		w.Refusal.Store(nil)
		w.Flush()
		requireOrigin(w.WritableFixture, map[string][]byte{"step-1/model": value, "step-1/done": value})
	}, func(cfg *server.Config) { cfg.Shards = shards })
}

// A hostLink counts the bytes that reach the hosts at its ends.
type hostLink struct {
	net.Conn
	local, remote *atomic.Int64
}

func (c hostLink) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.local.Add(int64(n))
	return n, err
}

func (c hostLink) Write(p []byte) (int, error) {
	c.remote.Add(int64(len(p)))
	return c.Conn.Write(p)
}

func TestPublishedWeightsEnterEachHostOnce(t *testing.T) {
	testutil.Slow(t)
	const hosts, readersPerHost, size = 4, 8, 16 * layout.ChunkSize
	var received [hosts]atomic.Int64
	meter := func(cfg *server.Config) {
		cfg.ArenaBytes = 256 << 20
		cfg.MaxInlineBytes = layout.ChunkSize
		cfg.PieceChunks = 4
		self, addrs := int(servertest.FounderID(cfg))-1, cfg.Join
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			other := slices.Index(addrs, addr)
			if err != nil || other == self {
				return conn, err
			}
			return hostLink{conn, &received[self], &received[other]}, nil
		}
	}
	withPlaced(t, hosts, func(t *testing.T, w placedFixture) {
		w.Refusal.Store(nil)
		w.ClientConfig.Transport = kvd.TransportAuto
		dial := func(host int, writable bool) *core.Client {
			w.ClientConfig.HostID = w.Configs[host].HostID
			w.ClientConfig.Dialer = w.Configs[host].Dial
			w.ClientConfig.Writable = writable
			return w.Dial("s3://writable/policy")
		}
		weights := servertest.RandomValue(size)
		writer := dial(0, true)
		var readers sync.WaitGroup
		for i := range hosts * readersPerHost {
			sdk := dial(i%hosts, false)
			readers.Go(func() {
				<-servertest.StartWait(t, sdk, "weights", 0)
				got, err := sdk.Get(w.Ctx, []byte("weights"))
				assert.NoError(t, err)
				assert.True(t, bytes.Equal(weights, got.Data))
			})
		}
		time.Sleep(10 * time.Millisecond)
		_, err := writer.Put(w.Ctx, []byte("weights"), weights)
		require.NoError(t, err)
		readers.Wait()
		require.Empty(t, w.Configs[0].Providers, "one-sided reads would not be counted")
		for host := range received {
			ratio := float64(received[host].Load()) / size
			t.Logf("host %d received %.3f times the weights", host+1, ratio)
			assert.LessOrEqual(t, ratio, 1.1)
			assert.True(t, host == 0 || ratio >= 1, "some bytes were not counted")
		}
	}, meter)
}
