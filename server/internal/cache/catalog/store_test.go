package catalog_test

import (
	"context"
	"io"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	namespace = 1 // the default one
	indexID   = 7 // any
	indexData = "the entries of a listing"
)

// A fixture has the stores of two nodes.
type fixture struct {
	*catalog.Store
	t       *testing.T
	cluster *clustertest.Cluster
	peer    *clustertest.Node
}

type mirrorServer struct {
	kvdv1.UnimplementedRevisionsServer
	mirror *catalog.Mirror
}

func (s mirrorServer) ExchangeCatalogs(_ context.Context, req *kvdv1.CatalogExchange) (*kvdv1.CatalogExchange, error) {
	return s.mirror.Exchange(req), nil
}

func newFixture(t *testing.T) *fixture {
	const self, peer, nodes = 1, 2, 2
	c := clustertest.New(t, nodes)
	start := func(id uint64) *clustertest.Node {
		n := c.StartNode(id)
		kvdv1.RegisterRevisionsServer(n, mirrorServer{mirror: n.Catalogs.Mirror})
		return n
	}
	return &fixture{Store: start(self).Catalogs, t: t, cluster: c, peer: start(peer)}
}

func (f *fixture) update(change func(catalog.Catalog) error) catalog.Catalog {
	c, err := f.Update(f.t.Context(), namespace, change)
	require.NoError(f.t, err)
	return c
}

func addTag(name string) func(catalog.Catalog) error {
	return func(c catalog.Catalog) error { return c.AddTag(&kvdv1.Tag{Name: name}) }
}

func mirroredTags(s *catalog.Store) (names []string) {
	c, _ := s.Mirror.Get(namespace)
	for _, tag := range c.GetTags() {
		names = append(names, tag.GetName())
	}
	return names
}

func indexSection() *io.SectionReader {
	return io.NewSectionReader(strings.NewReader(indexData), 0, int64(len(indexData)))
}

func (f *fixture) putIndex(id uint64) error {
	return f.PutIndex(f.t.Context(), namespace, id, indexSection())
}

func (f *fixture) readIndex() error {
	got := make([]byte, len(indexData))
	err := f.OpenIndex(namespace, indexID).Read(f.t.Context(), []index.Read{{Dst: got}})
	if err == nil {
		require.Equal(f.t, indexData, string(got))
	}
	return err
}

func TestConcurrentUpdateIsNotLost(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		interfere := sync.OnceFunc(func() { f.update(addTag("winner")) })
		f.update(func(c catalog.Catalog) error {
			interfere()
			return addTag("retried")(c)
		})
		require.Equal(t, []string{"winner", "retried"}, mirroredTags(f.peer.Catalogs))
	})
}

func TestMirrorsHoldOnlyCommittedCatalogs(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		_, err := f.Update(t.Context(), namespace, func(c catalog.Catalog) error {
			f.cluster.Shard.SetError(clustertest.ErrNoQuorum)
			return addTag("uncommitted")(c)
		})
		clustertest.RequireReason(t, kvdv1.ErrorDetail_REASON_NOT_READY, err)
		require.Empty(t, mirroredTags(f.Store))
		require.Empty(t, mirroredTags(f.peer.Catalogs))
	})
}

func TestMirrorCatchesUpWithoutAQuorumAndNeverGoesBack(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		delayed := f.update(addTag("v1"))
		f.peer.Unresponsive.Store(true)
		f.update(addTag("v2"))
		require.Equal(t, []string{"v1"}, mirroredTags(f.peer.Catalogs))

		f.peer.Unresponsive.Store(false)
		f.cluster.Shard.SetError(clustertest.ErrNoQuorum)
		require.NoError(t, f.peer.Catalogs.SyncMirror(t.Context(), []uint32{namespace}))
		f.Mirror.Broadcast(t.Context(), namespace, delayed)
		require.Equal(t, []string{"v1", "v2"}, mirroredTags(f.peer.Catalogs))
	})
}

func TestSavedMirrorIsUsedOnlyInItsCluster(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		cfg := catalog.MirrorConfig{
			FS:         vfs.NewMem(),
			Dir:        "data",
			ClusterID:  "first",
			Namespaces: f.cluster.Meta.Namespaces,
			Members:    f.peer,
			Dialer:     f.peer,
			Logger:     f.peer.Logger,
		}
		f.Mirror = catalog.OpenMirror(cfg)
		f.update(addTag("v1"))
		require.Error(t, f.SyncMirror(t.Context(), nil), "the directory is missing")
		require.NoError(t, cfg.FS.MkdirAll(cfg.Dir, 0o700))
		require.NoError(t, f.SyncMirror(t.Context(), nil))

		f.Mirror = catalog.OpenMirror(cfg)
		require.Equal(t, []string{"v1"}, mirroredTags(f.Store))
		cfg.ClusterID = "successor"
		f.Mirror = catalog.OpenMirror(cfg)
		require.Empty(t, mirroredTags(f.Store))
	})
}

func TestSweepDeletesOnlyUnusedIndexes(t *testing.T) {
	type test struct {
		use     *kvdv1.Catalog
		wantErr error
	}
	clustertest.RunCases(t, map[string]test{
		"running job": {use: &kvdv1.Catalog{Jobs: []*kvdv1.Job{{Attempt: indexID}}}},
		"restore":     {use: &kvdv1.Catalog{IncomingIndexes: []uint64{indexID}}},
		"finished job": {
			use:     &kvdv1.Catalog{Jobs: []*kvdv1.Job{{Attempt: indexID, FinishedUnixMs: 1}}},
			wantErr: index.ErrDamaged,
		},
	}, func(t *testing.T, test test) {
		f := newFixture(t)
		require.NoError(t, f.putIndex(indexID))
		require.NoError(t, f.Sweep(t.Context(), namespace), "a backup may still bring the catalog")
		f.update(func(c catalog.Catalog) error {
			c.Next()
			proto.Merge(c.Catalog, test.use)
			return nil
		})
		require.NoError(t, f.Sweep(t.Context(), namespace))
		require.ErrorIs(t, f.readIndex(), test.wantErr)
	})
}

func TestRestoreIsAtomicAndOrdered(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const older, newer = 1, 2
		f := newFixture(t)
		restore := func(order uint64, tag string, putIndex func(uint64) error) error {
			saved := &kvdv1.Catalog{
				Revisions: []*kvdv1.Revision{{Index: indexID}},
				Tags:      []*kvdv1.Tag{{Name: tag}},
			}
			return f.Restore(t.Context(), &kvdv1.NamespaceInfo{Id: namespace}, saved, order, putIndex)
		}
		require.ErrorIs(t, restore(newer, "new", func(uint64) error { return io.ErrUnexpectedEOF }), io.ErrUnexpectedEOF)
		require.Empty(t, mirroredTags(f.Store))

		require.NoError(t, restore(newer, "new", f.putIndex))
		require.NoError(t, restore(older, "old", f.putIndex))
		require.Equal(t, []string{"new"}, mirroredTags(f.Store))
		require.NoError(t, f.readIndex())
	})
}

// A fakeArchive has one index.
type fakeArchive struct {
	index.File
	hung bool
}

func (a *fakeArchive) OpenIndex(uint32, uint64) index.File { return a }

func (a *fakeArchive) Read(ctx context.Context, reads []index.Read) error {
	if a.hung {
		<-ctx.Done()
		return ctx.Err()
	}
	return a.File.Read(ctx, reads)
}

func TestIndexIsReadFromTheReplicasOrTheArchive(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		archive := &fakeArchive{File: index.Section(indexSection())}
		f.Archive = archive
		require.NoError(t, f.putIndex(indexID))
		f.cluster.Shard.SetError(clustertest.ErrNoQuorum)
		require.NoError(t, f.readIndex())

		archive.hung = true
		clustertest.RequireReason(t, kvdv1.ErrorDetail_REASON_NOT_READY, f.readIndex())

		f.cluster.Shard.SetError(nil)
		start := time.Now()
		require.NoError(t, f.readIndex())
		require.Zero(t, time.Since(start), "the archive is no longer tried first")
	})
}
