package server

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
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

const testFlushTimeout = 15 * time.Second

// withFleet runs f with a placedFixture that has the given servers, followed by the cache nodes.
func withFleet(t *testing.T, servers, caches int, f func(*testing.T, placedFixture)) {
	withPlaced(t, servers, func(t *testing.T, w placedFixture) {
		w.addCacheNodes(caches, func(cfg *Config) {
			cfg.MaxInlineBytes = smallChunk
			cfg.FlushTimeout = testFlushTimeout
			cfg.HostID = cfg.Host
		})
		f(t, w)
	}, func(cfg *Config) { cfg.FlushTimeout = testFlushTimeout })
}

// signal stops the nodes at the given indexes in the background, as SIGTERM does. The result waits
// for them, and returns how many have reported writes that they leave behind.
func (w placedFixture) signal(indexes ...int) (wait func() (failed int)) {
	var stopping sync.WaitGroup
	left := make([]bool, len(indexes))
	for k, i := range indexes {
		n := w.nodes[i]
		stopping.Go(func() {
			left[k] = len(n.Flush(w.ctx, func(*kvdv1.Backlog) {})) > 0 || len(n.Leave(w.ctx)) > 0
			assert.NoError(w.t, n.Stop(w.ctx))
		})
	}
	return func() (failed int) {
		stopping.Wait()
		for k, i := range indexes {
			w.stopNode(i)
			if left[k] {
				failed++
			}
		}
		return failed
	}
}

// indexesOf returns the indexes of the nodes with the given IDs.
func (w placedFixture) indexesOf(ids []uint64) (indexes []int) {
	for i, n := range w.nodes {
		if n != nil && slices.Contains(ids, n.cluster.Members.NodeID()) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

func TestPreemptedPartnersHandOverTheirPieces(t *testing.T) {
	withFleet(t, 1, 4, func(t *testing.T, w placedFixture) {
		value := randomValue(2 * smallPiece)
		w.writeFrom(1, "before", value)
		partners := holdersOf(w.records()[0])
		wait := w.signal(w.indexesOf(partners)...)
		time.Sleep(10 * time.Millisecond)
		w.writeFrom(1, "in the handler", value)
		require.Zero(t, wait())
		w.awaitHolders(0, "two copies on nodes that stay", func(nodes []uint64) bool {
			return len(nodes) == 2 && !slices.Contains(nodes, partners[0]) && !slices.Contains(nodes, partners[1])
		})
		w.refusal.Store(nil)
		w.flush()
		w.requireOrigin(map[string][]byte{"before": value, "in the handler": value})
	})
}

func TestSaveOutlastsItsHolders(t *testing.T) {
	testutil.Slow(t)
	withPlaced(t, 5, func(t *testing.T, w placedFixture) {
		value := randomValue(12 * smallPiece)
		file, err := w.runs.Create(w.ctx, []byte("a"))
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
		w.requireValue("a", value)
	}, func(cfg *Config) {
		cfg.FlushTimeout = testFlushTimeout
		cfg.Replication = 5 // so that the shard keeps its quorum without any two servers
	})
}

// A piece moves only once it is sealed, so its holders must not have to wait until it is full.
func TestSlowWriterLeavesDepartingHolders(t *testing.T) {
	testutil.Slow(t)
	withPlaced(t, 5, func(t *testing.T, w placedFixture) {
		const batch = layout.RunChunks * smallChunk
		value := randomValue(layout.PieceChunks * smallChunk)
		file, err := w.runs.Create(w.ctx, []byte("a"))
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
		w.requireValue("a", value)
	}, func(cfg *Config) { cfg.PieceChunks = layout.PieceChunks })
}

func TestHealthCountsTheCopiesOfUnfinishedWrites(t *testing.T) {
	testutil.Slow(t)
	withFleet(t, 1, 3, func(t *testing.T, w placedFixture) {
		w.cfg.HostID = w.cfgs[1].HostID
		multipart, err := w.dial("runs").CreateMultipart(w.ctx, []byte("a"))
		require.NoError(t, err)
		_, err = multipart.PutPart(w.ctx, 1, randomValue(smallPiece))
		require.NoError(t, err)
		w.stopNode(1)
		w.awaitReason(health.LackingCopies)
	})
}

func TestUploadedPiecesAreNotMoved(t *testing.T) {
	withFleet(t, 1, 4, func(t *testing.T, w placedFixture) {
		value := randomValue(4 * smallPiece)
		w.refusal.Store(nil)
		w.writeFrom(1, "uploaded", value)
		w.flush()
		uploaded := w.records()[0].GetBlobId()
		partners := w.indexesOf(holdersOf(w.records()[0]))
		w.refusal.Store(&origin.ErrUnavailable)
		w.writeFrom(1, "dirty", value[:smallPiece])

		require.Zero(t, w.signal(partners...)())
		for _, p := range w.records() {
			if slices.Equal(p.GetBlobId(), uploaded) {
				require.Empty(t, p.GetCopies())
			} else {
				require.Len(t, holdersOf(p), 2)
			}
		}
		_, err := w.runs.Append(w.ctx, []byte("uploaded"), value[:10])
		require.NoError(t, err)
		w.requireValue("uploaded", slices.Concat(value, value[:10]))
		w.requireValue("dirty", value[:smallPiece])
	})
}

func TestAppendRestoresCopiesOfCachedPieces(t *testing.T) {
	testutil.Slow(t)
	withFleet(t, 1, 3, func(t *testing.T, w placedFixture) {
		value := randomValue(2 * smallPiece)
		w.refusal.Store(nil)
		w.writeFrom(1, "a", value)
		w.flush()
		w.stopNode(1)
		w.awaitHolders(time.Minute, "the lost copies to be dropped", func(nodes []uint64) bool { return len(nodes) == 1 })

		w.refusal.Store(&origin.ErrUnavailable)
		_, err := w.runs.Append(w.ctx, []byte("a"), value[:10])
		require.NoError(t, err)
		w.awaitHolders(0, "two copies at the commit", func(nodes []uint64) bool { return len(nodes) == 2 })
	})
}

func TestWholeClusterWaitsForItsJob(t *testing.T) {
	withFleet(t, 3, 2, func(t *testing.T, w placedFixture) {
		value := randomValue(2 * smallPiece)
		wait := w.signal(0, 1, 2, 3, 4)
		time.Sleep(5 * time.Second) // the job finishes its step
		w.writeFrom(3, "model", value)
		w.store("marker", nil)
		time.Sleep(5 * time.Second)
		w.refusal.Store(nil)
		require.Zero(t, wait())
		w.requireOrigin(map[string][]byte{"model": value, "marker": nil})
	})
}

func TestWholeClusterReportsWhatItLeaves(t *testing.T) {
	testutil.Slow(t)
	withFleet(t, 3, 2, func(t *testing.T, w placedFixture) {
		wait := w.signal(0, 1, 2, 3, 4)
		time.Sleep(time.Second)
		w.writeFrom(3, "model", randomValue(smallPiece))
		require.GreaterOrEqual(t, wait(), 4, "the servers and the holders")
	})
}

// The first server to stop is not needed. The second is, although the third stays.
func TestServerWaitsIfTheQuorumNeedsIt(t *testing.T) {
	testutil.Slow(t)
	withFleet(t, 3, 0, func(t *testing.T, w placedFixture) {
		w.store("a", []byte("weights"))
		require.Zero(t, w.signal(2)())
		wait := w.signal(1)
		time.Sleep(testFlushTimeout / 2)
		require.Contains(t, w.healthCodes(), health.NodeStopping)
		w.refusal.Store(nil)
		require.Zero(t, wait())
		w.requireOrigin(map[string][]byte{"a": []byte("weights")})
	})
}

// A job that has not been told to stop cannot keep the servers running, and loses no acknowledged
// write, whichever of them leads.
func TestStoppingServersRefuseWrites(t *testing.T) {
	testutil.Slow(t)
	for stays := range 3 {
		withFleet(t, 3, 0, func(t *testing.T, w placedFixture) {
			w.refusal.Store(nil)
			wait := w.signal((stays+1)%3, (stays+2)%3)
			var acknowledged []string
			for began := time.Now(); ; time.Sleep(700 * time.Millisecond) {
				require.Less(t, time.Since(began), 5*testFlushTimeout)
				key := fmt.Sprint("file-", len(acknowledged))
				if _, err := w.runs.Put(w.ctx, []byte(key), []byte("data")); err != nil {
					break
				}
				acknowledged = append(acknowledged, key)
			}
			require.Zero(t, wait())
			require.NotEmpty(t, acknowledged)
			for _, key := range acknowledged {
				_, err := os.Stat(filepath.Join(w.dir, key))
				require.NoError(t, err)
			}
		})
	}
}
