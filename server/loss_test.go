package server

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/testutil"
)

// withCacheHolders runs f with one server and three cache nodes. The node at index 1 has the
// partner at index 3.
func withCacheHolders(t *testing.T, f func(*testing.T, placedFixture)) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		w.addCacheNodes(3, func(cfg *Config) {
			cfg.MaxInlineBytes = smallChunk
			cfg.ChunkGrace = w.cfgs[0].ChunkGrace
			cfg.HostID = cfg.Host
		})
		f(t, w)
	})
}

func (w placedFixture) awaitReason(code health.Code) {
	within(w.t, time.Minute, string(code), func() bool {
		time.Sleep(500 * time.Millisecond) // A report asks every node, and these waits last half a minute.
		report, err := w.admin.Report(w.ctx)
		reasons := health.Check(report, health.Limits{}).Reasons
		return err == nil && slices.ContainsFunc(reasons, func(r health.Reason) bool { return r.Code == code })
	})
}

// loseCheckpoint uploads a checkpoint, replaces it while uploads are blocked, and stops the holders of both.
func (w placedFixture) loseCheckpoint(old, lost []byte) {
	w.refusal.Store(nil)
	w.writeFrom(1, "old/data", old)
	w.flush()
	w.refusal.Store(&origin.ErrUnavailable)
	w.writeFrom(1, "new/data", lost)
	w.store("new/done", nil)
	w.remove("old/data")
	w.stopNode(1)
	w.awaitReason(health.LackingCopies)
	w.stopNode(3)
	// The leader may have read the value already, and holds it until its request has failed for good.
	time.Sleep(10 * time.Second)
	w.refusal.Store(nil)
	w.awaitReason(health.ValueLost)
	time.Sleep(2 * time.Second)

	err := w.runs.Flush(w.ctx, nil, nil)
	require.ErrorIs(w.t, err, kvd.ErrValueLost)
	require.ErrorContains(w.t, err, `"new/data"`)
	_, err = w.runs.Get(w.ctx, []byte("new/data"))
	require.ErrorIs(w.t, err, kvd.ErrValueLost)
	for _, value := range [][]byte{nil, lost} {
		_, err = w.runs.Put(w.ctx, []byte("refused"), value)
		require.ErrorIs(w.t, err, kvd.ErrValueLost)
		require.ErrorContains(w.t, err, "kvctl resolve "+w.runs.Origin()+"new/ --rollback")
	}
	_, err = w.runs.Delete(w.ctx, []byte("new/done"))
	require.ErrorIs(w.t, err, kvd.ErrValueLost)
	require.FileExists(w.t, filepath.Join(w.dir, "old/data"))
	require.NoFileExists(w.t, filepath.Join(w.dir, "new/done"))
}

func TestRollBackALostCheckpoint(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		old := randomValue(2 * smallPiece)
		w.loseCheckpoint(old, randomValue(3*smallPiece))
		plan, err := w.runs.PlanRollback(w.ctx)
		require.NoError(t, err)
		require.EqualValues(t, 3, plan.Changes)
		require.NoError(t, w.runs.RollBack(w.ctx, plan))

		require.Equal(t, []string{"old/data"}, w.names(""))
		w.requireValue("old/data", old)
		requireFenced(t, w.runs, "old/data")
		w.awaitReason(health.FencedClients)

		w.cfg.Endpoints = []string{w.cfgs[0].ListenAddr}
		w.runs = w.dial("runs")
		w.store("next", old)
		require.ErrorIs(t, w.runs.Flush(w.ctx, nil, nil), kvd.ErrPossibleLoss)
		require.NoError(t, w.runs.AcknowledgeLoss(w.ctx))
		w.flush()
		w.requireOrigin(map[string][]byte{"old/data": old, "next": old})
	})
}

func TestNamespaceRollsBackByItself(t *testing.T) {
	testutil.Slow(t)
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		const after = time.Minute
		_, err := w.admin.UpdateNamespace(w.ctx, "runs", admin.NamespaceUpdate{RollbackAfter: new(after)})
		require.NoError(t, err)
		old := randomValue(2 * smallPiece)
		w.loseCheckpoint(old, randomValue(3*smallPiece))
		time.Sleep(after / 2)
		require.Contains(t, w.healthCodes(), health.ValueLost, "the holders may still return")

		time.Sleep(after / 2)
		require.NotContains(t, w.healthCodes(), health.ValueLost)
		requireFenced(t, w.runs, "old/data")
		w.cfg.HostID = w.cfgs[0].HostID
		w.cfg.Endpoints = []string{w.cfgs[0].ListenAddr}
		w.runs = w.dial("runs")
		require.Equal(t, []string{"old/data"}, w.names(""))
		w.store("next", old)
		require.ErrorIs(t, w.runs.Flush(w.ctx, nil, nil), kvd.ErrPossibleLoss)
		require.NoError(t, w.runs.AcknowledgeLoss(w.ctx))
		w.flush()
		w.requireOrigin(map[string][]byte{"old/data": old, "next": old})
	})
}

func TestReturningHolderEndsALoss(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		lost := randomValue(3 * smallPiece)
		w.loseCheckpoint(randomValue(2*smallPiece), lost)
		plan, err := w.runs.PlanRollback(w.ctx)
		require.NoError(t, err)
		w.mustStart(3)
		within(t, 10*time.Second, "a flush", func() bool { return w.runs.Flush(w.ctx, nil, nil) == nil })
		require.ErrorIs(t, w.runs.RollBack(w.ctx, plan), kvd.ErrConflict)
		w.requireOrigin(map[string][]byte{"new/data": lost, "new/done": nil})
	})
}

func TestValueThatLostAPieceIsNotAcknowledged(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		value := randomValue(smallPiece)
		w.cfg.HostID = w.cfgs[1].HostID
		w.cfg.Endpoints = []string{w.cfgs[0].ListenAddr}
		multipart, err := w.dial("runs").CreateMultipart(w.ctx, []byte("a"))
		require.NoError(t, err)
		part, err := multipart.PutPart(w.ctx, 1, value)
		require.NoError(t, err)
		require.NotEmpty(t, w.copyFiles(1))
		require.NotEmpty(t, w.copyFiles(3))
		w.stopNode(1)
		w.stopNode(3)
		time.Sleep(5 * time.Second)

		ctx, cancel := context.WithTimeout(w.ctx, 2*time.Second)
		defer cancel()
		_, err = multipart.Complete(ctx, []kvd.Part{part})
		require.Error(t, err)
		require.Empty(t, w.names(""))

		w.mustStart(3)
		time.Sleep(5 * time.Second)
		_, err = multipart.Complete(w.ctx, []kvd.Part{part})
		require.NoError(t, err)
		w.requireValue("a", value)
	})
}

func TestLeavingHolderWaitsForItsDrive(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		value := randomValue(smallPiece)
		w.writeFrom(1, "a", value)
		holder := w.nodes[1].cluster.Members.NodeID()
		w.stopNode(3)
		dir := filepath.Dir(w.copyFiles(1)[0])
		away := filepath.Join(t.TempDir(), "away")
		require.NoError(t, os.Rename(dir, away))
		require.NoError(t, w.admin.Decommission(w.ctx, holder))
		time.Sleep(10 * time.Second)
		require.Equal(t, meta.Decommissioning, w.nodes[0].cluster.Registry.Find(holder).GetState())

		require.NoError(t, os.Rename(away, dir))
		w.refusal.Store(nil)
		within(t, time.Minute, "a flush", func() bool { return w.runs.Flush(w.ctx, nil, nil) == nil })
		w.requireOrigin(map[string][]byte{"a": value})
	})
}

func TestUploadedValueOutlivesItsHolders(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		value := randomValue(2 * smallPiece)
		w.refusal.Store(nil)
		w.writeFrom(1, "a", value)
		w.flush()
		r, err := w.runs.Open(w.ctx, []byte("a"))
		require.NoError(t, err)
		defer r.Close()
		w.stopNode(1)
		w.stopNode(3)
		w.requireValue("a", value)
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
			want[key] = randomValue((i + 1) * smallPiece)
			w.writeFrom(i, key, want[key])
		}
		leader := w.leaderOf(w.runs.ShardOf([]byte("k")))
		w.broken[(leader+1)%4].Store(true) // its partner sends for it
		before := w.peerBytes()
		w.refusal.Store(nil)
		w.flush()
		w.requireOrigin(want)
		require.Equal(t, before, w.peerBytes())

		w.broken[(leader+3)%4].Store(true) // now another node must read from the two
		w.writeFrom((leader+1)%4, "e", want["a"])
		w.flush()
		require.Greater(t, w.peerBytes(), before)
	})
}

// peerBytes returns how much payload the nodes have read from each other.
func (w placedFixture) peerBytes() (total float64) {
	for _, n := range w.nodes {
		families, err := n.metrics.registry.Gather()
		require.NoError(w.t, err)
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
		value := randomValue(2 * smallPiece)
		w.writeFrom(0, "a", value)
		partner := int(holdersOf(w.records()[0])[1] - 1)
		w.nodes[0].life.Fail(engine.ErrCorrupt)
		require.ErrorIs(t, w.nodes[0].Stop(t.Context()), ErrRestart)
		w.stopNode(0)
		w.stopNode(partner)
		for _, path := range w.copyFiles(partner) {
			require.NoError(t, os.Remove(path))
		}
		w.mustStart(partner)
		w.mustStart(0)
		w.refusal.Store(nil)
		within(t, time.Minute, "a flush", func() bool { return w.runs.Flush(w.ctx, nil, nil) == nil })
		w.requireOrigin(map[string][]byte{"a": value})
	})
}

func TestRecoverImportsPieces(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		value := randomValue(2 * smallPiece)
		w.writeFrom(0, "first", value)
		w.writeFrom(1, "second", value)
		w.stop()
		dirs := []string{w.cfgs[0].DataDir, w.cfgs[1].DataDir, w.cfgs[3].DataDir}
		damage := func(path string) { require.NoError(t, os.Truncate(path, smallChunk)) }
		damage(w.copyFiles(1)[0])

		report, err := Recover(w.ctx, dirs[:2], "")
		require.NoError(t, err)
		require.Len(t, report.LostValues, 1, report.Notes)
		require.Equal(t, "runs", report.LostValues[0].Namespace)
		require.Equal(t, "second", report.LostValues[0].Key)

		w.cfgs[0].DataDir = t.TempDir()
		w.cfgs[0].WriteDirs = []string{t.TempDir()}
		report, err = Recover(w.ctx, dirs, w.cfgs[0].DataDir)
		require.NoError(t, err)
		require.Empty(t, report.LostValues)
		require.Len(t, w.copyFiles(0), 4, report.Notes)
		w.mustStart(0)
		w.cfg.Endpoints = []string{w.nodes[0].Address()}
		w.runs = w.dial("runs")
		w.requireValue("second", value)
		w.refusal.Store(nil)
		w.flush()
		w.requireOrigin(map[string][]byte{"first": value, "second": value})
	})
}
