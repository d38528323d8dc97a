package state

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/zeebo/xxh3"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	leaseDuration  = 16 * time.Second
	renewInterval  = leaseDuration / 4
	permitDuration = leaseDuration / 8
	// requestLifetime outlasts the other waits, so that a test can tell them apart.
	requestLifetime = 4 * leaseDuration
	// collectionPeriod is the longest time from one deletion of garbage to the next.
	collectionPeriod = 2*leaseDuration + renewInterval
	// sampleInterval is how often a test checks what must hold all the time.
	sampleInterval = permitDuration / 8
)

// The namespaces that populate creates. Their IDs follow that of the default namespace.
const (
	dataset uint32 = 2 // read-only
	runs    uint32 = 3 // writable
)

// The indexes of listings. populate adds the first to dataset.
const (
	firstIndex uint64 = iota + 1
	secondIndex
)

const (
	reasonAwaitingLease = kvdv1.ErrorDetail_REASON_AWAITING_LEASE
	reasonFenced        = kvdv1.ErrorDetail_REASON_CLIENT_FENCED
	reasonNotReady      = kvdv1.ErrorDetail_REASON_NOT_READY
	reasonNotSaved      = kvdv1.ErrorDetail_REASON_NOT_SAVED
	reasonReplaced      = kvdv1.ErrorDetail_REASON_REPLACED
)

var requireReason = clustertest.RequireReason

// elapse advances the clock, and returns once the nodes have done all that became due.
func elapse(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// throughout calls check repeatedly for some time.
func throughout(d time.Duration, check func()) {
	for range d / sampleInterval {
		check()
		elapse(sampleInterval)
	}
}

// A cluster runs a Service on each of three servers. Its methods that need one use the first, which
// leads unless a test elects another.
type cluster struct {
	*clustertest.Cluster
	t        *testing.T
	bucket   *versionedBucket
	settings Settings // without the store of bucket, which each server adds
	lease    time.Duration
	spec     *kvdv1.ClusterSpec
	queues   *queues

	first, second, third *server
}

type server struct {
	*Service
	*clustertest.Node
	client *bucketClient
}

// newCluster returns a cluster with empty disks that has not read its state yet.
func newCluster(t *testing.T, bucket *versionedBucket) *cluster {
	id := rand.Text()
	c := &cluster{
		t:        t,
		bucket:   bucket,
		settings: Settings{Name: stateURL},
		lease:    leaseDuration,
		spec:     &kvdv1.ClusterSpec{ClusterId: id, HashSeed: xxh3.HashString(id), Shards: 1},
		queues:   &queues{losses: &kvdv1.Losses{}},
		first:    &server{client: newBucketClient(bucket)},
		second:   &server{client: newBucketClient(bucket)},
		third:    &server{client: newBucketClient(bucket)},
	}
	c.Cluster = clustertest.New(t, len(c.servers()))
	return c
}

// startCluster returns the lease holder of a new state, which has saved what populate creates.
func startCluster(t *testing.T) *cluster {
	c := newCluster(t, newVersionedBucket())
	c.bootstrap()
	c.awaitLease(held)
	c.populate()
	c.save()
	return c
}

// startSuccessor starts another cluster from the same state.
func (c *cluster) startSuccessor() *cluster {
	next := newCluster(c.t, c.bucket)
	next.bootstrap()
	return next
}

// replace kills the cluster if it is running, and returns a successor that holds the lease.
func (c *cluster) replace() *cluster {
	c.kill()
	next := c.startSuccessor()
	next.awaitLease(held)
	return next
}

func (c *cluster) servers() []*server { return []*server{c.first, c.second, c.third} }

func (c *cluster) settingsOf(s *server) Settings {
	settings := c.settings
	if settings.Name != "" {
		settings.Stores = append(s.client.storesAt(settings.Name), settings.Stores...)
	}
	return settings
}

func (c *cluster) inherit() error { return c.settingsOf(c.first).Inherit(c.t.Context(), c.spec) }

func (c *cluster) bootstrap() {
	require.NoError(c.t, c.inherit())
	c.start()
	require.NoError(c.t, c.first.AwaitRestored(c.t.Context()))
	synctest.Wait()
}

// start starts all servers with the replicated state that they have.
func (c *cluster) start() {
	for i, s := range c.servers() {
		s.Node = c.StartNode(uint64(i + 1))
		s.Service = New(Config{
			Settings:        c.settingsOf(s),
			LeaseDuration:   c.lease,
			RequestLifetime: requestLifetime,
			NodeID:          s.ID,
			Spec:            c.spec,
			Members:         s.Node,
			Meta:            s.Meta,
			Leader:          c,
			StateLease:      c.Meta.StateLease,
			Catalogs:        s.Catalogs,
			Queues:          c.queues,
			Dialer:          s.Node,
			Life:            s.Life,
			Logger:          s.Logger,
		})
		kvdv1.RegisterStateServer(s.Node, s.Service)
		s.Life.Go(s.Run)
	}
}

// startRecovered starts a new cluster with the replicated state of a stopped one, like "kvd recover".
func (c *cluster) startRecovered() {
	c.spec = &kvdv1.ClusterSpec{
		ClusterId:     rand.Text(),
		RecoveredFrom: c.spec.GetClusterId(),
		HashSeed:      c.spec.GetHashSeed(),
		Generation:    c.spec.GetGeneration() + 1,
	}
	c.start()
}

func (c *cluster) kill() {
	for _, s := range c.servers() {
		s.Kill()
	}
}

// stop shuts all servers down at once.
func (c *cluster) stop() {
	var leaving sync.WaitGroup
	for _, s := range c.servers() {
		leaving.Go(func() { s.Leave(c.t.Context()) })
	}
	leaving.Wait()
	c.kill()
}

func (c *cluster) TransferMetaLeader(_ context.Context, to raft.NodeID) error {
	c.Elect(uint64(to))
	return nil
}

// inject applies a fault to the requests of all servers.
func (c *cluster) inject(f fault) {
	synctest.Wait()
	for _, s := range c.servers() {
		s.client.inject(f)
	}
}

func (c *cluster) leaseStatus() kvdv1.StateLease_Status {
	return c.first.Status().GetLease().GetStatus()
}

// await waits for a condition, and for all else that happens at the same instant.
func (c *cluster) await(what string, condition func() bool) {
	c.t.Helper()
	testutil.Eventually(c.t, what, condition)
	synctest.Wait()
}

func (c *cluster) awaitLease(status kvdv1.StateLease_Status) {
	c.t.Helper()
	c.await(status.String(), func() bool { return c.leaseStatus() == status })
}

func (c *cluster) newestRecord() *kvdv1.StateRecord {
	r, err := c.bucket.open(c.t).newest(c.t.Context())
	require.NoError(c.t, err)
	return r
}

// savedSnapshot returns the newest snapshot, and requires all its files to be present.
func (c *cluster) savedSnapshot() *kvdv1.StateSnapshot {
	snapshot, err := c.bucket.open(c.t).verify(c.t.Context(), c.newestRecord())
	require.NoError(c.t, err)
	return snapshot
}

func (c *cluster) recordKey() string { return recordKey(c.newestRecord().GetNumber()) }

func (c *cluster) snapshotKey() string { return segmentKey(c.newestRecord().GetSnapshot(), 0) }

func (c *cluster) indexKey() string { return segmentKey(c.savedSnapshot().GetIndexes()[firstIndex], 0) }

func (c *cluster) populate() {
	c.CreateNamespace(&kvdv1.NamespaceInfo{Name: "dataset", Origin: "s3://data/dataset/"})
	c.CreateNamespace(&kvdv1.NamespaceInfo{Name: "runs", Origin: "s3://data/runs/", Writable: true})
	c.addListing(dataset, firstIndex)
}

func (c *cluster) save() {
	c.t.Helper()
	require.NoError(c.t, c.first.AwaitSaved(c.t.Context(), dataset))
	synctest.Wait()
}

func indexContents(id uint64) string { return fmt.Sprint("index ", id) }

func sectionOf(s string) *io.SectionReader {
	return io.NewSectionReader(strings.NewReader(s), 0, int64(len(s)))
}

// addListing stores an index, and a revision that uses it.
func (c *cluster) addListing(namespace uint32, id uint64) {
	require.NoError(c.t, c.first.Catalogs.PutIndex(c.t.Context(), namespace, id, sectionOf(indexContents(id))))
	c.addRevision(namespace, id)
}

func (c *cluster) addRevision(namespace uint32, index uint64) {
	_, err := c.first.Catalogs.Update(c.t.Context(), namespace, func(cat catalog.Catalog) error {
		cat.Next()
		cat.Revisions = append(cat.Revisions, &kvdv1.Revision{Id: fmt.Sprint(index), Index: index})
		return nil
	})
	require.NoError(c.t, err)
}

func (c *cluster) catalog(namespace uint32) catalog.Catalog {
	cat, err := c.first.Catalogs.Read(c.t.Context(), namespace)
	require.NoError(c.t, err)
	return cat
}

// requireListing requires dataset to have what addListing has stored.
func (c *cluster) requireListing(id uint64) {
	c.t.Helper()
	require.NotNil(c.t, c.catalog(dataset).Revision(fmt.Sprint(id)))
	got, err := readIndex(c.t.Context(), c.first.Catalogs.OpenIndex(dataset, id))
	require.NoError(c.t, err)
	require.Equal(c.t, indexContents(id), got)
}

func readIndex(ctx context.Context, src index.File) (string, error) {
	size, err := src.Size(ctx)
	if err != nil {
		return "", err
	}
	data := make([]byte, size)
	err = src.Read(ctx, []index.Read{{Dst: data}})
	return string(data), err
}

func tokenID(name string) string { return fmt.Sprintf("%016x", xxh3.HashString(name)) }

func (c *cluster) createToken(name string) {
	info := &kvdv1.TokenInfo{Id: tokenID(name), Name: name}
	record := &kvdv1.TokenRecord{Info: info, SecretSha256: make([]byte, sha256.Size)}
	c.Commit(&kvdv1.Command{Op: &kvdv1.Command_Token{Token: &kvdv1.TokenOp{Create: record}}})
}

func (c *cluster) revokeToken(name string) {
	c.Commit(&kvdv1.Command{Op: &kvdv1.Command_Token{Token: &kvdv1.TokenOp{Revoke: tokenID(name)}}})
}

func (c *cluster) tokens() (names []string) {
	for _, record := range c.Meta.Tokens.Records() {
		names = append(names, record.GetInfo().GetName())
	}
	return names
}

// write queues a change of runs, and returns nil if s acknowledges it.
func (c *cluster) write(s *server) error {
	c.queues.dirty.Store(true)
	return s.AwaitWritable(c.t.Context(), runs)
}

// flush empties the upload queue of runs, and reports that.
func (c *cluster) flush() {
	c.queues.dirty.Store(false)
	c.first.ReportClean(c.t.Context(), runs)
}

func (c *cluster) hasPossibleLoss() bool { return c.Meta.Namespaces.ByID(runs).GetPossibleLoss() != "" }

// mayUpload reports whether the server has a permit for runs, or gets one without delay.
func (s *server) mayUpload() bool {
	ctx, cancel := context.WithTimeout(context.Background(), time.Millisecond)
	defer cancel()
	return s.AwaitUploadable(ctx, runs) == nil
}

// hasPermit is like mayUpload, but requests nothing.
func (s *server) hasPermit() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.permits[runs] != nil && s.permits[runs].end.remaining() > 0
}

// queues implements Queues for runs, the only writable namespace.
type queues struct {
	dirty      atomic.Bool
	unreadable atomic.Bool
	// afterCheck is called once, when CheckClean has found the queue empty.
	afterCheck atomic.Pointer[func()]

	mu        sync.Mutex
	losses    *kvdv1.Losses
	lossesErr error
}

func (q *queues) CheckClean(context.Context, uint32) error {
	if q.unreadable.Load() {
		return rpcerr.ErrStarting
	}
	if q.dirty.Load() {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_DIRTY, "the upload queue is not empty")
	}
	if f := q.afterCheck.Swap(nil); f != nil {
		(*f)()
	}
	return nil
}

func (q *queues) setLosses(losses *kvdv1.Losses, err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.losses = losses
	q.lossesErr = err
}

func (q *queues) Losses(context.Context, uint32) (fsm.Losses, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	return fsm.Losses{Losses: q.losses}, q.lossesErr
}

func (q *queues) LastRollback(ctx context.Context, namespace uint32) (uint64, error) {
	losses, err := q.Losses(ctx, namespace)
	return losses.GetLastRollback(), err
}

func (q *queues) RestoreLosses(_ context.Context, req *kvdv1.RestoreLossesRequest) error {
	q.setLosses(req.GetLosses(), nil)
	return nil
}
