package checkpoint_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const testFlushTimeout = 15 * time.Second

// withFleet runs f with a placedFixture that has the given servers, followed by the cache nodes.
func withFleet(t *testing.T, servers, caches int, f func(*testing.T, placedFixture)) {
	withPlaced(t, servers, func(t *testing.T, w placedFixture) {
		w.AddCacheNodes(caches, func(cfg *server.Config) {
			cfg.MaxInlineBytes = smallChunk
			cfg.FlushTimeout = testFlushTimeout
			cfg.HostID = cfg.Host
		})
		f(t, w)
	}, func(cfg *server.Config) { cfg.FlushTimeout = testFlushTimeout })
}

// signal stops the nodes at the given indexes in the background, as SIGTERM does. The result waits
// for them, and returns how many have reported writes that they leave behind.
func (w placedFixture) signal(indexes ...int) (wait func() (failed int)) {
	var stopping sync.WaitGroup
	left := make([]bool, len(indexes))
	for k, i := range indexes {
		n := w.Nodes[i]
		stopping.Go(func() {
			left[k] = len(n.Flush(w.Ctx, func(*kvdv1.Backlog) {})) > 0 || len(n.Leave(w.Ctx)) > 0
			assert.NoError(w.T, n.Stop(w.Ctx))
		})
	}
	return func() (failed int) {
		stopping.Wait()
		for k, i := range indexes {
			w.StopNode(i)
			if left[k] {
				failed++
			}
		}
		return failed
	}
}

// indexesOf returns the indexes of the nodes with the given IDs.
func (w placedFixture) indexesOf(ids []uint64) (indexes []int) {
	for i, n := range w.Nodes {
		if n != nil && slices.Contains(ids, n.Cluster.Members.NodeID()) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

func TestPreemptedPartnersHandOverTheirPieces(t *testing.T) {
	withFleet(t, 1, 4, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(2 * smallPiece)
		w.writeFrom(1, "before", value)
		partners := holdersOf(w.records()[0])
		wait := w.signal(w.indexesOf(partners)...)
		time.Sleep(10 * time.Millisecond)
		w.writeFrom(1, "in the handler", value)
		require.Zero(t, wait())
		w.awaitHolders(0, "two copies on nodes that stay", func(nodes []uint64) bool {
			return len(nodes) == 2 && !slices.Contains(nodes, partners[0]) && !slices.Contains(nodes, partners[1])
		})
		w.Refusal.Store(nil)
		w.Flush()
		requireOrigin(w.WritableFixture, map[string][]byte{"before": value, "in the handler": value})
	})
}

func TestSaveOutlastsItsHolders(t *testing.T) {
	testutil.Slow(t)
	withPlaced(t, 5, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(12 * smallPiece)
		file, err := w.Runs.Create(w.Ctx, []byte("a"))
		require.NoError(t, err)
		_, err = file.Write(value[:8*smallPiece])
		require.NoError(t, err)
		time.Sleep(time.Second)
		for _, i := range w.indexesOf(holdersOf(w.records()[0])) {
			require.Zero(t, w.signal(i)())
		}
		_, err = file.Write(value[8*smallPiece:])
		require.NoError(t, err)
		require.NoError(t, file.Close())
		w.RequireValue("a", value)
	}, func(cfg *server.Config) {
		cfg.FlushTimeout = testFlushTimeout
		cfg.Replication = 5 // so that the shard keeps its quorum without any two servers
	})
}

// A piece moves only once it is sealed, so its holders must not have to wait until it is full.
func TestSlowWriterLeavesShuttingDownHolders(t *testing.T) {
	testutil.Slow(t)
	withPlaced(t, 5, func(t *testing.T, w placedFixture) {
		const batch = layout.RunChunks * smallChunk
		value := servertest.RandomValue(layout.PieceChunks * smallChunk)
		file, err := w.Runs.Create(w.Ctx, []byte("a"))
		require.NoError(t, err)
		_, err = file.Write(value[:2*batch])
		require.NoError(t, err)
		time.Sleep(time.Second)
		first := w.records()[0].GetCopies()[0].GetNodeId()
		wait := w.signal(w.indexesOf([]uint64{first})...)
		time.Sleep(time.Second)
		_, err = file.Write(value[2*batch : 3*batch])
		require.NoError(t, err)
		began := time.Now()
		require.Zero(t, wait())
		require.Less(t, time.Since(began), 8*time.Second, "an idle writer seals its piece after ten seconds")
		_, err = file.Write(value[3*batch:])
		require.NoError(t, err)
		require.NoError(t, file.Close())
		w.RequireValue("a", value)
	}, func(cfg *server.Config) { cfg.PieceChunks = layout.PieceChunks })
}

func TestHealthCountsTheCopiesOfUnfinishedWrites(t *testing.T) {
	testutil.Slow(t)
	withFleet(t, 1, 3, func(t *testing.T, w placedFixture) {
		w.ClientConfig.HostID = w.Configs[1].HostID
		multipart, err := w.Dial("runs").CreateMultipart(w.Ctx, []byte("a"))
		require.NoError(t, err)
		_, err = multipart.PutPart(w.Ctx, 1, servertest.RandomValue(smallPiece))
		require.NoError(t, err)
		w.StopNode(1)
		w.awaitReason(health.LackingCopies)
	})
}

func TestUploadedPiecesAreNotMoved(t *testing.T) {
	withFleet(t, 1, 4, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(4 * smallPiece)
		w.Refusal.Store(nil)
		w.writeFrom(1, "uploaded", value)
		w.Flush()
		uploaded := w.records()[0].GetBlobId()
		partners := w.indexesOf(holdersOf(w.records()[0]))
		w.Refusal.Store(&origin.ErrUnavailable)
		w.writeFrom(1, "dirty", value[:smallPiece])

		require.Zero(t, w.signal(partners...)())
		for _, p := range w.records() {
			if slices.Equal(p.GetBlobId(), uploaded) {
				require.Empty(t, p.GetCopies())
			} else {
				require.Len(t, holdersOf(p), 2)
			}
		}
		_, err := w.Runs.Append(w.Ctx, []byte("uploaded"), value[:10])
		require.NoError(t, err)
		w.RequireValue("uploaded", slices.Concat(value, value[:10]))
		w.RequireValue("dirty", value[:smallPiece])
	})
}

func TestAppendRestoresCopiesOfCachedPieces(t *testing.T) {
	testutil.Slow(t)
	withFleet(t, 1, 3, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(2 * smallPiece)
		w.Refusal.Store(nil)
		w.writeFrom(1, "a", value)
		w.Flush()
		w.StopNode(1)
		w.awaitHolders(time.Minute, "the lost copies to be dropped", func(nodes []uint64) bool { return len(nodes) == 1 })

		w.Refusal.Store(&origin.ErrUnavailable)
		_, err := w.Runs.Append(w.Ctx, []byte("a"), value[:10])
		require.NoError(t, err)
		w.awaitHolders(0, "two copies at the commit", func(nodes []uint64) bool { return len(nodes) == 2 })
	})
}

func TestWholeClusterWaitsForItsJob(t *testing.T) {
	withFleet(t, 3, 2, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(2 * smallPiece)
		wait := w.signal(0, 1, 2, 3, 4)
		time.Sleep(5 * time.Second) // the job finishes its step
		w.writeFrom(3, "model", value)
		w.Store("marker", nil)
		time.Sleep(5 * time.Second)
		w.Refusal.Store(nil)
		require.Zero(t, wait())
		requireOrigin(w.WritableFixture, map[string][]byte{"model": value, "marker": nil})
	})
}

func TestWholeClusterReportsWhatItLeaves(t *testing.T) {
	testutil.Slow(t)
	withFleet(t, 3, 2, func(t *testing.T, w placedFixture) {
		wait := w.signal(0, 1, 2, 3, 4)
		time.Sleep(time.Second)
		w.writeFrom(3, "model", servertest.RandomValue(smallPiece))
		require.GreaterOrEqual(t, wait(), 4, "the servers and the holders")
	})
}

// The first server to stop is not needed. The second is, although the third stays.
func TestServerWaitsIfTheQuorumNeedsIt(t *testing.T) {
	testutil.Slow(t)
	withFleet(t, 3, 0, func(t *testing.T, w placedFixture) {
		w.Store("a", []byte("weights"))
		require.Zero(t, w.signal(2)())
		wait := w.signal(1)
		time.Sleep(testFlushTimeout / 2)
		require.Contains(t, healthCodes(w.WritableFixture), health.NodeStopping)
		w.Refusal.Store(nil)
		require.Zero(t, wait())
		requireOrigin(w.WritableFixture, map[string][]byte{"a": []byte("weights")})
	})
}

// A job that has not been told to stop cannot keep the servers running, and loses no acknowledged
// write, whichever of them leads.
func TestStoppingServersRefuseWrites(t *testing.T) {
	testutil.Slow(t)
	for stays := range 3 {
		withFleet(t, 3, 0, func(t *testing.T, w placedFixture) {
			w.Refusal.Store(nil)
			wait := w.signal((stays+1)%3, (stays+2)%3)
			var acknowledged []string
			for began := time.Now(); ; time.Sleep(700 * time.Millisecond) {
				require.Less(t, time.Since(began), 5*testFlushTimeout)
				key := fmt.Sprint("file-", len(acknowledged))
				if _, err := w.Runs.Put(w.Ctx, []byte(key), []byte("data")); err != nil {
					break
				}
				acknowledged = append(acknowledged, key)
			}
			require.Zero(t, wait())
			require.NotEmpty(t, acknowledged)
			for _, key := range acknowledged {
				_, err := os.Stat(filepath.Join(w.Dir, key))
				require.NoError(t, err)
			}
		})
	}
}

// A log's upload is normally deferred for longer than a node waits for progress.
func TestShutdownExpeditesLogs(t *testing.T) {
	withFleet(t, 1, 0, func(t *testing.T, w placedFixture) {
		w.Refusal.Store(nil)
		w.Store("log", []byte("step 1\n"))
		w.Flush()
		_, err := w.Runs.Append(w.Ctx, []byte("log"), []byte("step 2\n"))
		require.NoError(t, err)
		require.NoError(t, w.Runs.Close())
		began := time.Now()
		require.Zero(t, w.signal(0)())
		require.Less(t, time.Since(began), testFlushTimeout)
		requireOrigin(w.WritableFixture, map[string][]byte{"log": []byte("step 1\nstep 2\n")})
	})
}

// withUploadedValue runs f on three servers and two cache nodes, at the indexes 3 and 4. The cache
// nodes are the holders of the key "model", which is uploaded. Further uploads fail.
func withUploadedValue(t *testing.T, f func(*testing.T, placedFixture)) {
	withFleet(t, 3, 2, func(t *testing.T, w placedFixture) {
		require.NoError(t, w.Runs.Close())
		w.ClientConfig.HostID = w.Configs[3].HostID
		w.Runs = w.Dial("runs")
		w.Refusal.Store(nil)
		w.Store("model", servertest.RandomValue(smallPiece))
		w.Flush()
		require.Equal(t, []int{3, 4}, w.indexesOf(holdersOf(w.records()[0])))
		w.Refusal.Store(&origin.ErrUnavailable)
		f(t, w)
	})
}

// stopServers ends the job, and then stops the three servers together.
func (w placedFixture) stopServers() (failed int) {
	require.NoError(w.T, w.Runs.Close())
	return w.signal(0, 1, 2)()
}

func (w placedFixture) killServers() {
	require.NoError(w.T, w.Runs.Close())
	for i := range 3 {
		_ = w.Nodes[i].Kill()
	}
	for i := range 3 {
		w.StopNode(i)
	}
}

func (w placedFixture) restartServers() {
	require.Zero(w.T, w.stopServers())
	w.MustStart(0, 1, 2)
	w.Runs = w.Dial("runs")
}

func TestHoldersStopAfterTheServers(t *testing.T) {
	for name, test := range map[string]struct {
		stopServers func(placedFixture)
		failed      int // of the two holders
	}{
		"together": {stopServers: func(w placedFixture) { require.Zero(w.T, w.stopServers()) }},
		"one by one": {stopServers: func(w placedFixture) {
			require.NoError(w.T, w.Runs.Close())
			for i := range 3 {
				require.Zero(w.T, w.signal(i)())
			}
		}},
		"after the last upload": {stopServers: func(w placedFixture) {
			w.Store("dirty", servertest.RandomValue(smallPiece))
			time.AfterFunc(testFlushTimeout/2, func() { w.Refusal.Store(nil) })
			require.Zero(w.T, w.stopServers())
		}},
		"with a dirty piece": {failed: 2, stopServers: func(w placedFixture) {
			w.Store("dirty", servertest.RandomValue(smallPiece))
			require.NotZero(w.T, w.stopServers())
		}},
		"in a crash": {failed: 2, stopServers: placedFixture.killServers},
		"in a crash after a restart and a new value": {failed: 2, stopServers: func(w placedFixture) {
			w.restartServers()
			w.Store("dirty", servertest.RandomValue(smallPiece))
			w.killServers()
		}},
		"in a crash after a restart and a write that shares a piece": {failed: 2, stopServers: func(w placedFixture) {
			w.restartServers()
			source, err := w.Runs.Open(w.Ctx, []byte("model"))
			require.NoError(w.T, err)
			part, err := w.Runs.Create(w.Ctx, []byte("part"))
			require.NoError(w.T, err)
			require.NoError(w.T, part.CopyRange(source, 0, smallPiece-smallChunk))
			require.NoError(w.T, part.Close())
			require.NoError(w.T, source.Close())
			require.Len(w.T, w.records(), 1)
			w.killServers()
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withUploadedValue(t, func(t *testing.T, w placedFixture) {
				test.stopServers(w)
				began := time.Now()
				require.Equal(t, test.failed, w.signal(3, 4)())
				if test.failed == 0 {
					require.Less(t, time.Since(began), testFlushTimeout)
				}
			})
		})
	}
}
