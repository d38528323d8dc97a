package ownership

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	reasonDenied   = kvdv1.ErrorDetail_REASON_DENIED
	reasonInUse    = kvdv1.ErrorDetail_REASON_DIRTY
	reasonNotReady = kvdv1.ErrorDetail_REASON_NOT_READY
	reasonNotSaved = kvdv1.ErrorDetail_REASON_NOT_SAVED
	reasonReplaced = kvdv1.ErrorDetail_REASON_REPLACED

	// innerDir is the directory of the outer namespace at which the tests add a boundary.
	innerDir  = "job/"
	sharedKey = innerDir + "step-1/shard"
)

// A fixture has a Service, a second node, and a bucket's default namespace, the outer one, which has
// written sharedKey. The fixture also implements the Service's dependencies.
type fixture struct {
	*Service
	t       *testing.T
	cluster *clustertest.Cluster
	peer    *clustertest.Node
	replica *replica.Replica
	outer   *kvdv1.NamespaceInfo

	localWriter, remoteWriter writer
	dirty, locked             atomic.Bool
	onForget                  func() (forgotten bool)
	onClean                   func() // runs when CheckClean has found no dirty change

	queueErr, originErr, leaseErr, saveErr error
}

// A writer is a client that has opened everything, or nothing.
type writer struct{ open atomic.Bool }

func (w *writer) FindWriter(*kvdv1.ReleaseRequest) *kvdv1.PrefixUse {
	if w.open.Load() {
		return &kvdv1.PrefixUse{Kind: kvdv1.PrefixUse_KIND_WRITER}
	}
	return &kvdv1.PrefixUse{}
}

func newFixture(t *testing.T) *fixture {
	const self, peer, nodes = 1, 2, 2
	c := clustertest.New(t, nodes)
	f := &fixture{
		t:        t,
		cluster:  c,
		peer:     c.StartNode(peer),
		replica:  clustertest.StartReplica(t),
		outer:    c.CreateNamespace(&kvdv1.NamespaceInfo{Name: "outer", Origin: "s3://runs/", BucketDefault: true}),
		onForget: func() bool { return true },
		onClean:  func() {},
	}
	kvdv1.RegisterOwnershipServer(f.peer, New(Config{Sessions: &f.remoteWriter}))
	n := c.StartNode(self)
	f.Service = New(Config{
		Meta:     n.Meta,
		Members:  n,
		Router:   n.Catalogs.Router,
		Dialer:   n,
		Shards:   f,
		Catalogs: n.Catalogs,
		Queues:   f,
		Backlogs: f,
		Origins:  f,
		Sessions: &f.localWriter,
		State:    f,
	})
	require.NoError(t, f.write(sharedKey))
	return f
}

func (f *fixture) ShardOf([]byte) uint32                                     { return f.replica.Number }
func (f *fixture) Barrier(context.Context, uint32) (*replica.Replica, error) { return f.replica, nil }
func (f *fixture) AnnounceMark(context.Context, *kvdv1.NamespaceInfo)        {}
func (f *fixture) CheckChange() error                                        { return f.leaseErr }
func (f *fixture) AwaitSaved(context.Context, uint32) error                  { return f.saveErr }

func (f *fixture) FindChanges(context.Context, *kvdv1.NamespaceInfo, string) (*kvdv1.PrefixUse, error) {
	if f.dirty.Load() {
		return &kvdv1.PrefixUse{Kind: kvdv1.PrefixUse_KIND_BLOCKED_UPLOAD}, nil
	}
	return &kvdv1.PrefixUse{}, f.queueErr
}

func (f *fixture) CheckClean(context.Context, uint32) error {
	if f.dirty.Load() {
		return rpcerr.New(reasonInUse, "the upload queue is not empty")
	}
	f.onClean()
	return nil
}

func (f *fixture) RevokeLocks(context.Context, uint32, string) (bool, error) {
	return !f.locked.Load(), nil
}

func (f *fixture) Forget(context.Context, *kvdv1.NamespaceInfo, string) (bool, error) {
	return f.onForget(), nil
}

func (f *fixture) AwaitProposals(context.Context, *kvdv1.NamespaceInfo) error { return nil }

func (f *fixture) AddRecordDirs(_ context.Context, _ *kvdv1.NamespaceInfo, dirs dirset.Set) (dirset.Set, error) {
	if f.dirty.Load() {
		return dirs.Union(dirset.Set{dirset.Dir(sharedKey)}), nil
	}
	return dirs, nil
}

func (f *fixture) PrepareDir(context.Context, *kvdv1.NamespaceInfo, string, []*kvdv1.NamespaceInfo) error {
	return f.originErr
}

// write returns nil if a change of the outer namespace is admitted.
func (f *fixture) write(key string) error { return f.writeIn(f.outer, key) }

func (f *fixture) writeIn(ns *kvdv1.NamespaceInfo, key string) error {
	done, err := f.Admit(f.t.Context(), ns, key)
	if err == nil {
		done()
	}
	return err
}

func (f *fixture) releaseInner() error { return f.ReleaseDir(f.t.Context(), f.outer, innerDir) }

// createInner returns a new namespace at innerDir, or nil if the meta group refuses it.
func (f *fixture) createInner() *kvdv1.NamespaceInfo {
	return f.cluster.CreateNamespace(&kvdv1.NamespaceInfo{Name: "inner", Origin: "s3://runs/" + innerDir, Writable: true})
}

// writeInner adds the boundary, and writes the object of sharedKey there.
func (f *fixture) writeInner() *kvdv1.NamespaceInfo {
	require.NoError(f.t, f.releaseInner())
	inner := f.createInner()
	require.NoError(f.t, f.writeIn(inner, sharedKeyIn(inner)))
	return inner
}

func sharedKeyIn(ns *kvdv1.NamespaceInfo) string {
	return strings.TrimPrefix("s3://runs/"+sharedKey, ns.GetOrigin())
}

// owners returns the names of the namespaces that own sharedKey.
func (f *fixture) owners() (names []string) {
	for _, ns := range f.cluster.Meta.Namespaces.List() {
		if meta.OwnsAny(ns, sharedKeyIn(ns)) {
			names = append(names, ns.GetName())
		}
	}
	return names
}

func (f *fixture) catalog(ns *kvdv1.NamespaceInfo) catalog.Catalog {
	c, err := f.cfg.Catalogs.Read(f.t.Context(), ns.GetId())
	require.NoError(f.t, err)
	return c
}

// isExternal reports whether the readers of a namespace ask the origin for sharedKey.
func (f *fixture) isExternal(ns *kvdv1.NamespaceInfo) bool {
	return dirset.Set(f.catalog(ns).Head.External).Contains(sharedKeyIn(ns))
}

func TestReadersKnowOfADirectoryBeforeItsFirstWrite(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		require.True(t, dirset.Set(f.catalog(f.outer).Head.Written).Contains(sharedKey))
		require.False(t, f.isExternal(f.outer))
		inner := f.writeInner()
		require.True(t, f.isExternal(f.outer))
		require.False(t, f.isExternal(inner))

		for _, isWritten := range []bool{true, false} {
			require.NoError(t, f.TrimExternal(t.Context(), f.outer))
			require.Equal(t, isWritten, f.isExternal(f.outer))
			require.NoError(t, f.TrimWritten(t.Context(), inner, nil))
		}
	})
}

func TestLockAcquiresADirectoryWithoutMakingItWritten(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const key = "dataset/lock"
		f := newFixture(t)
		done, err := f.AdmitLocks(t.Context(), f.outer, []string{key})
		require.NoError(t, err)
		done()
		require.True(t, meta.OwnsAny(f.cluster.Meta.Namespaces.ByID(f.outer.GetId()), key))
		require.False(t, dirset.Set(f.catalog(f.outer).Head.Written).Contains(key))
	})
}

func TestFaultsStopOnlyTheWritesToNewDirectories(t *testing.T) {
	type test struct {
		inject     func(*fixture)
		wantReason kvdv1.ErrorDetail_Reason
	}
	clustertest.RunCases(t, map[string]test{
		"catalog unavailable": {
			inject:     func(f *fixture) { f.cluster.Shard.SetError(clustertest.ErrNoQuorum) },
			wantReason: reasonNotReady,
		},
		"no meta leader": {
			inject:     func(f *fixture) { f.cluster.Elect(clustertest.NoLeader) },
			wantReason: kvdv1.ErrorDetail_REASON_NOT_LEADER,
		},
		"origin denied": {
			inject:     func(f *fixture) { f.originErr = rpcerr.New(reasonDenied, "injected") },
			wantReason: reasonDenied,
		},
		"cluster replaced": {
			inject:     func(f *fixture) { f.leaseErr = rpcerr.New(reasonReplaced, "injected") },
			wantReason: reasonReplaced,
		},
		"state not saved": {
			inject:     func(f *fixture) { f.saveErr = rpcerr.New(reasonNotSaved, "injected") },
			wantReason: reasonNotSaved,
		},
		"unknown outcome that is not the write's": {
			inject:     func(f *fixture) { f.originErr = rpcerr.New(kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN, "injected") },
			wantReason: reasonNotReady,
		},
	}, func(t *testing.T, test test) {
		f := newFixture(t)
		test.inject(f)
		clustertest.RequireReason(t, test.wantReason, f.write("new/key"))
		require.NoError(t, f.write(sharedKey))
	})
}

func TestIdlePrefixIsReleased(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*fixture){
		"no writer": func(*fixture) {},
		"writer that is closing": func(f *fixture) {
			f.remoteWriter.open.Store(true)
			time.AfterFunc(closeDelay/2, func() { f.remoteWriter.open.Store(false) })
		},
		"writer that is cut off": func(f *fixture) {
			f.remoteWriter.open.Store(true)
			f.peer.Unresponsive.Store(true)
		},
	}, func(t *testing.T, prepare func(*fixture)) {
		f := newFixture(t)
		prepare(f)
		f.writeInner()
		require.Equal(t, []string{"inner"}, f.owners())
		require.True(t, f.isExternal(f.outer))
		clustertest.RequireReason(t, reasonDenied, f.write(sharedKey))
	})
}

func TestPrefixInUseKeepsItsOwner(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*fixture){
		"local writer":  func(f *fixture) { f.localWriter.open.Store(true) },
		"remote writer": func(f *fixture) { f.remoteWriter.open.Store(true) },
		"dirty change":  func(f *fixture) { f.dirty.Store(true) },
		"write that was admitted before the release": func(f *fixture) {
			done, err := f.Admit(f.t.Context(), f.outer, sharedKey)
			require.NoError(f.t, err)
			time.AfterFunc(time.Second, func() {
				f.dirty.Store(true)
				done()
			})
		},
		"lock that was admitted before the release": func(f *fixture) {
			done, err := f.AdmitLocks(f.t.Context(), f.outer, []string{sharedKey})
			require.NoError(f.t, err)
			time.AfterFunc(time.Second, func() {
				f.locked.Store(true)
				done()
			})
		},
	}, func(t *testing.T, use func(*fixture)) {
		f := newFixture(t)
		use(f)
		clustertest.RequireReason(t, reasonInUse, f.releaseInner())
		require.Nil(t, f.createInner())
		require.Equal(t, []string{"outer"}, f.owners())
		require.NoError(t, f.write(sharedKey))
	})
}

func TestFailedReleaseKeepsTheOwner(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*fixture){
		"records remain": func(f *fixture) { f.onForget = func() bool { return false } },
		"write just before the release finishes": func(f *fixture) {
			f.onForget = func() bool { return assert.NoError(f.t, f.write(sharedKey)) }
		},
		"queue unavailable": func(f *fixture) { f.queueErr = clustertest.ErrNoQuorum },
		"no meta leader":    func(f *fixture) { f.cluster.Elect(clustertest.NoLeader) },
	}, func(t *testing.T, inject func(*fixture)) {
		f := newFixture(t)
		inject(f)
		refusal := rpcerr.DetailOf(f.releaseInner())
		awaitsUploads := refusal.GetReason() == reasonInUse && refusal.GetRetryAfterMs() > 0
		require.True(t, awaitsUploads || refusal.GetReason() == reasonNotReady, "%v is final", refusal)
		require.Nil(t, f.createInner())
		require.Equal(t, []string{"outer"}, f.owners())
	})
}

func TestCanceledReleaseIsNotReportedAsAnUpload(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		f.onForget = func() bool { return assert.NoError(t, f.write(sharedKey)) }
		use, err := f.Release(t.Context(), &kvdv1.ReleaseRequest{NamespaceId: f.outer.GetId(), Prefix: innerDir})
		require.NoError(t, err)
		require.Equal(t, kvdv1.PrefixUse_KIND_CANCELED, use.GetKind())
	})
}

func TestUseAfterAReleaseKeepsTheBoundaryOut(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*fixture) error{
		"write":         func(f *fixture) error { return f.write(sharedKey) },
		"writer inside": func(f *fixture) error { return f.Acquire(f.t.Context(), f.outer, innerDir+"step-2/") },
		"writer above":  func(f *fixture) error { return f.Acquire(f.t.Context(), f.outer, "") },
	}, func(t *testing.T, use func(*fixture) error) {
		f := newFixture(t)
		require.NoError(t, f.Acquire(t.Context(), f.outer, ""))
		require.NoError(t, f.releaseInner())
		require.NoError(t, use(f))
		require.Nil(t, f.createInner())
	})
}

func TestNewNamespaceLearnsOfWrittenDirectories(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		require.NoError(t, f.ReleaseDir(t.Context(), f.writeInner(), ""), "as for a collection that is then canceled")
		f.cluster.ChangeNamespace(&kvdv1.NamespaceOp{Drop: f.outer.GetId()})
		ns := f.cluster.CreateNamespace(f.outer)

		f.cluster.Shard.SetError(clustertest.ErrNoQuorum)
		require.NoError(t, f.Inherit(t.Context(), ns, "beside/"))
		clustertest.RequireReason(t, reasonNotReady, f.Inherit(t.Context(), ns, ""))
		f.cluster.Shard.SetError(nil)
		require.NoError(t, f.Inherit(t.Context(), ns, ""))
		require.True(t, f.isExternal(ns))
		f.cluster.Shard.SetError(clustertest.ErrNoQuorum)
		require.NoError(t, f.Inherit(t.Context(), ns, ""))
	})
}

func TestManyMarksAreReplacedByTheirAncestor(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		for i := range maxMarks {
			require.NoError(t, f.Acquire(t.Context(), f.outer, fmt.Sprintf("sweep/%d/", i)))
		}
		outer := f.cluster.Meta.Namespaces.ByID(f.outer.GetId())
		require.True(t, meta.MayWriteAll(outer, "sweep/", nil))
		require.False(t, meta.MayWriteAll(outer, "", nil))
	})
}

func TestTrimWaitsForAnAdmittedWrite(t *testing.T) {
	clustertest.RunCases(t, map[string]bool{"that succeeds": true, "that fails": false}, func(t *testing.T, stored bool) {
		f := newFixture(t)
		isWritten := func() bool { return dirset.Set(f.catalog(f.outer).Head.Written).Contains(sharedKey) }
		done, err := f.Admit(t.Context(), f.outer, sharedKey)
		require.NoError(t, err)
		time.AfterFunc(time.Second, func() {
			f.dirty.Store(stored)
			done()
		})
		require.NoError(t, f.TrimWritten(t.Context(), f.outer, nil))
		require.Equal(t, stored, isWritten())

		require.NoError(t, f.write(sharedKey))
		require.True(t, isWritten())
	})
}

func TestDropLosesNoConcurrentWrite(t *testing.T) {
	writeAfterCheck := func(n int) func(*fixture) {
		return func(f *fixture) {
			f.onClean = func() {
				if n--; n == 0 {
					require.NoError(f.t, f.write(sharedKey))
					f.dirty.Store(true)
				}
			}
		}
	}
	clustertest.RunCases(t, map[string]func(*fixture){
		"after the first check": writeAfterCheck(1),
		"after the last check":  writeAfterCheck(2),
		"in flight": func(f *fixture) {
			done, err := f.Admit(f.t.Context(), f.outer, sharedKey)
			require.NoError(f.t, err)
			time.AfterFunc(100*time.Millisecond, func() {
				f.dirty.Store(true)
				done()
			})
		},
	}, func(t *testing.T, startWrite func(*fixture)) {
		f := newFixture(t)
		startWrite(f)
		req := &kvdv1.DropNamespaceRequest{NamespaceId: f.outer.GetId()}
		_, err := f.DropNamespace(t.Context(), req)
		require.Error(t, err)
		require.Equal(t, []string{"outer"}, f.owners())

		f.dirty.Store(false)
		_, err = f.DropNamespace(t.Context(), req)
		require.NoError(t, err)
		require.Empty(t, f.owners())
		require.Error(t, f.write(sharedKey))
	})
}
