package checkpoint_test

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// withCacheHolders runs f with one server and three cache nodes. The node at index 1 has the
// partner at index 3.
func withCacheHolders(t *testing.T, f func(*testing.T, placedFixture)) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		w.AddCacheNodes(3, func(cfg *server.Config) {
			cfg.MaxInlineBytes = smallChunk
			cfg.ChunkGrace = w.Configs[0].ChunkGrace
			cfg.HostID = cfg.Host
		})
		f(t, w)
	})
}

func (w placedFixture) awaitReason(code health.Code) {
	servertest.Within(w.T, time.Minute, string(code), func() bool {
		time.Sleep(500 * time.Millisecond) // A report asks every node, and these waits last half a minute.
		report, err := w.Admin.Report(w.Ctx)
		reasons := health.Check(report, health.Limits{}).Reasons
		return err == nil && slices.ContainsFunc(reasons, func(r health.Reason) bool { return r.Code == code })
	})
}

// loseCheckpoint uploads a checkpoint, replaces it while uploads are blocked, and stops the holders of both.
func (w placedFixture) loseCheckpoint(old, lost []byte) {
	w.Refusal.Store(nil)
	w.writeFrom(1, "old/data", old)
	w.Flush()
	w.Refusal.Store(&origin.ErrUnavailable)
	w.writeFrom(1, "new/data", lost)
	w.Store("new/done", nil)
	w.Remove("old/data")
	w.StopNode(1)
	w.awaitReason(health.LackingCopies)
	w.StopNode(3)
	// The leader may have read the value already, and holds it until its request has failed for good.
	time.Sleep(10 * time.Second)
	w.Refusal.Store(nil)
	w.awaitReason(health.ValueLost)
	time.Sleep(2 * time.Second)

	err := w.Runs.Flush(w.Ctx, nil, nil)
	require.ErrorIs(w.T, err, kvd.ErrValueLost)
	require.ErrorContains(w.T, err, `"new/data"`)
	_, err = w.Runs.Get(w.Ctx, []byte("new/data"))
	require.ErrorIs(w.T, err, kvd.ErrValueLost)
	for _, value := range [][]byte{nil, lost} {
		_, err = w.Runs.Put(w.Ctx, []byte("refused"), value)
		require.ErrorIs(w.T, err, kvd.ErrValueLost)
		require.ErrorContains(w.T, err, "kvctl resolve "+w.Runs.Origin()+"new/ --rollback")
	}
	_, err = w.Runs.Delete(w.Ctx, []byte("new/done"))
	require.ErrorIs(w.T, err, kvd.ErrValueLost)
	require.FileExists(w.T, filepath.Join(w.Dir, "old/data"))
	require.NoFileExists(w.T, filepath.Join(w.Dir, "new/done"))
}

func TestRollBackALostCheckpoint(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		old := servertest.RandomValue(2 * smallPiece)
		w.loseCheckpoint(old, servertest.RandomValue(3*smallPiece))
		plan, err := w.Runs.PlanRollback(w.Ctx)
		require.NoError(t, err)
		require.EqualValues(t, 3, plan.Changes)
		require.NoError(t, w.Runs.RollBack(w.Ctx, plan))

		require.Equal(t, []string{"old/data"}, w.Names(""))
		w.RequireValue("old/data", old)
		servertest.RequireFenced(t, w.Runs, "old/data")
		w.awaitReason(health.FencedClients)

		w.ClientConfig.Endpoints = []string{w.Configs[0].ListenAddr}
		w.Runs = w.Dial("runs")
		w.Store("next", old)
		require.ErrorIs(t, w.Runs.Flush(w.Ctx, nil, nil), kvd.ErrPossibleLoss)
		require.NoError(t, w.Runs.AcknowledgeLoss(w.Ctx))
		w.Flush()
		requireOrigin(w.WritableFixture, map[string][]byte{"old/data": old, "next": old})
	})
}

func TestNamespaceRollsBackByItself(t *testing.T) {
	testutil.Slow(t)
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		const after = time.Minute
		_, err := w.Admin.UpdateNamespace(w.Ctx, "runs", admin.NamespaceUpdate{RollbackAfter: new(after)})
		require.NoError(t, err)
		old := servertest.RandomValue(2 * smallPiece)
		w.loseCheckpoint(old, servertest.RandomValue(3*smallPiece))
		time.Sleep(after / 2)
		require.Contains(t, healthCodes(w.WritableFixture), health.ValueLost, "the holders may still return")

		time.Sleep(after / 2)
		require.NotContains(t, healthCodes(w.WritableFixture), health.ValueLost)
		servertest.RequireFenced(t, w.Runs, "old/data")
		w.ClientConfig.HostID = w.Configs[0].HostID
		w.ClientConfig.Endpoints = []string{w.Configs[0].ListenAddr}
		w.Runs = w.Dial("runs")
		require.Equal(t, []string{"old/data"}, w.Names(""))
		w.Store("next", old)
		require.ErrorIs(t, w.Runs.Flush(w.Ctx, nil, nil), kvd.ErrPossibleLoss)
		require.NoError(t, w.Runs.AcknowledgeLoss(w.Ctx))
		w.Flush()
		requireOrigin(w.WritableFixture, map[string][]byte{"old/data": old, "next": old})
	})
}

func TestReturningHolderEndsALoss(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		lost := servertest.RandomValue(3 * smallPiece)
		w.loseCheckpoint(servertest.RandomValue(2*smallPiece), lost)
		plan, err := w.Runs.PlanRollback(w.Ctx)
		require.NoError(t, err)
		w.MustStart(3)
		servertest.Within(t, 10*time.Second, "a flush", func() bool { return w.Runs.Flush(w.Ctx, nil, nil) == nil })
		require.ErrorIs(t, w.Runs.RollBack(w.Ctx, plan), kvd.ErrConflict)
		requireOrigin(w.WritableFixture, map[string][]byte{"new/data": lost, "new/done": nil})
	})
}

func TestValueThatLostAPieceIsNotAcknowledged(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(smallPiece)
		w.ClientConfig.HostID = w.Configs[1].HostID
		w.ClientConfig.Endpoints = []string{w.Configs[0].ListenAddr}
		multipart, err := w.Dial("runs").CreateMultipart(w.Ctx, []byte("a"))
		require.NoError(t, err)
		part, err := multipart.PutPart(w.Ctx, 1, value)
		require.NoError(t, err)
		require.NotEmpty(t, w.copyFiles(1))
		require.NotEmpty(t, w.copyFiles(3))
		w.StopNode(1)
		w.StopNode(3)
		time.Sleep(5 * time.Second)

		ctx, cancel := context.WithTimeout(w.Ctx, 2*time.Second)
		defer cancel()
		_, err = multipart.Complete(ctx, []kvd.Part{part})
		require.Error(t, err)
		require.Empty(t, w.Names(""))

		w.MustStart(3)
		time.Sleep(5 * time.Second)
		_, err = multipart.Complete(w.Ctx, []kvd.Part{part})
		require.NoError(t, err)
		w.RequireValue("a", value)
	})
}

func TestLeavingHolderWaitsForItsDrive(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(smallPiece)
		w.writeFrom(1, "a", value)
		holder := w.Nodes[1].Cluster.Members.NodeID()
		w.StopNode(3)
		dir := filepath.Dir(w.copyFiles(1)[0])
		away := filepath.Join(t.TempDir(), "away")
		require.NoError(t, os.Rename(dir, away))
		require.NoError(t, w.Admin.Decommission(w.Ctx, holder))
		time.Sleep(10 * time.Second)
		require.Equal(t, meta.Decommissioning, w.Nodes[0].Cluster.Registry.Find(holder).GetState())

		require.NoError(t, os.Rename(away, dir))
		w.Refusal.Store(nil)
		servertest.Within(t, time.Minute, "a flush", func() bool { return w.Runs.Flush(w.Ctx, nil, nil) == nil })
		requireOrigin(w.WritableFixture, map[string][]byte{"a": value})
	})
}

func TestUploadedValueOutlivesItsHolders(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(2 * smallPiece)
		w.Refusal.Store(nil)
		w.writeFrom(1, "a", value)
		w.Flush()
		r, err := w.Runs.Open(w.Ctx, []byte("a"))
		require.NoError(t, err)
		defer r.Close()
		w.StopNode(1)
		w.StopNode(3)
		w.RequireValue("a", value)
		got := make([]byte, len(value))
		_, err = r.ReadAt(got, 0)
		require.NoError(t, err)
		require.True(t, slices.Equal(value, got))
	})
}

func TestHoldersUploadTheirOwnPieces(t *testing.T) {
	withPlaced(t, 4, func(t *testing.T, w placedFixture) {
		want := map[string][]byte{}
		for i, key := range []string{"a", "b", "c", "d"} {
			want[key] = servertest.RandomValue((i + 1) * smallPiece)
			w.writeFrom(i, key, want[key])
		}
		leader := w.LeaderOf(w.Runs.ShardOf([]byte("k")))
		w.Broken[(leader+1)%4].Store(true) // its partner sends for it
		before := w.peerBytes()
		w.Refusal.Store(nil)
		w.Flush()
		requireOrigin(w.WritableFixture, want)
		require.Equal(t, before, w.peerBytes())

		w.Broken[(leader+3)%4].Store(true) // now another node must read from the two
		w.writeFrom((leader+1)%4, "e", want["a"])
		w.Flush()
		require.Greater(t, w.peerBytes(), before)
	})
}

// peerBytes returns how much payload the nodes have read from each other.
func (w placedFixture) peerBytes() (total float64) {
	for _, n := range w.Nodes {
		families, err := n.Metrics.Gather()
		require.NoError(w.T, err)
		for _, family := range families {
			if family.GetName() != "kvd_cache_peer_bytes_total" {
				continue
			}
			for _, m := range family.GetMetric() {
				total += m.GetCounter().GetValue()
			}
		}
	}
	return total
}

func TestSuccessorOfADamagedNodeKeepsItsPieces(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(2 * smallPiece)
		w.writeFrom(0, "a", value)
		partner := int(holdersOf(w.records()[0])[1] - 1)
		w.Nodes[0].Life.Fail(engine.ErrCorrupt)
		require.ErrorIs(t, w.Nodes[0].Stop(t.Context()), server.ErrRestart)
		w.StopNode(0)
		w.StopNode(partner)
		for _, path := range w.copyFiles(partner) {
			require.NoError(t, os.Remove(path))
		}
		w.MustStart(partner)
		w.MustStart(0)
		w.Refusal.Store(nil)
		servertest.Within(t, time.Minute, "a flush", func() bool { return w.Runs.Flush(w.Ctx, nil, nil) == nil })
		requireOrigin(w.WritableFixture, map[string][]byte{"a": value})
	})
}

func TestRecoverImportsPieces(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(2 * smallPiece)
		w.writeFrom(0, "first", value)
		w.writeFrom(1, "second", value)
		w.Stop()
		dirs := []string{w.Configs[0].DataDir, w.Configs[1].DataDir, w.Configs[3].DataDir}
		damage := func(path string) { require.NoError(t, os.Truncate(path, smallChunk)) }
		damage(w.copyFiles(1)[0])

		report, err := server.Recover(w.Ctx, dirs[:2], "")
		require.NoError(t, err)
		require.Len(t, report.LostValues, 1, report.Notes)
		require.Equal(t, "runs", report.LostValues[0].Namespace)
		require.Equal(t, "second", report.LostValues[0].Key)

		w.Configs[0].DataDir = t.TempDir()
		w.Configs[0].WriteDirs = []string{t.TempDir()}
		report, err = server.Recover(w.Ctx, dirs, w.Configs[0].DataDir)
		require.NoError(t, err)
		require.Empty(t, report.LostValues)
		require.Len(t, w.copyFiles(0), 4, report.Notes)
		w.MustStart(0)
		w.ClientConfig.Endpoints = []string{w.Nodes[0].Address()}
		w.Runs = w.Dial("runs")
		w.RequireValue("second", value)
		w.Refusal.Store(nil)
		w.Flush()
		requireOrigin(w.WritableFixture, map[string][]byte{"first": value, "second": value})
	})
}
