package cache

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// syncBatchBytes is the approximate size of the listing entries that are committed as one
	// batch. It is large because each batch costs a log entry in every shard.
	syncBatchBytes = 4 << 20
	objectOverhead = 96
	// syncConcurrency is the number of shards that are updated at once.
	syncConcurrency = 64
	// stepTimeout bounds one SyncShard request, including the search for the shard's leader.
	stepTimeout    = 30 * time.Second
	stepRetryDelay = 50 * time.Millisecond
)

// errInvalidated means that a refresh or eviction affected the prefix while it was being listed, so
// the listing must start over.
var errInvalidated = errors.New("the prefix was refreshed or evicted while it was being listed")

// syncJob coordinates one Sync request. It keeps no durable state: every step is idempotent, so the
// client repeats an interrupted job on any node.
type syncJob struct {
	s      *Service
	st     *store
	req    *kvdv1.SyncRequest
	shards []shardState // indexed by shard number minus 1

	listed, added, changed, removed atomic.Int64
}

type shardState struct {
	number     uint32
	leader     uint64 // presumed leader of the shard; requests go to this node first
	generation uint64
	listed     bool
}

// Sync implements kvdv1.CacheServer.
func (s *Service) Sync(req *kvdv1.SyncRequest, stream kvdv1.Cache_SyncServer) error {
	ctx := stream.Context()
	right := meta.RightWrite
	if req.GetMode() == kvdv1.SyncRequest_MODE_LIST {
		right = meta.RightRead
	}
	st, err := s.open(ctx, right, req.GetNamespaceId())
	if err != nil {
		return err
	}
	if n := len(req.GetPrefix()); n > layout.MaxKeySize {
		return rpcerr.Invalid("key prefix of %d bytes exceeds the limit of %d", n, layout.MaxKeySize)
	}
	j := &syncJob{s: s, st: st, req: req}
	withHeartbeats(stream, j.progress, func() { err = j.runExclusive(ctx) })
	if err != nil {
		return toStatus(err)
	}
	resp := j.progress()
	resp.Done = true
	return stream.Send(resp)
}

func (j *syncJob) progress() *kvdv1.SyncResponse {
	return &kvdv1.SyncResponse{
		Listed: j.listed.Load(), Added: j.added.Load(), Changed: j.changed.Load(), Removed: j.removed.Load(),
	}
}

// runExclusive runs the job once no other job is running on the same prefix. Concurrent list jobs
// share one result, so the origin is listed only once when many training processes start together.
func (j *syncJob) runExclusive(ctx context.Context) error {
	prefix := string(j.req.GetPrefix())
	list := j.req.GetMode() == kvdv1.SyncRequest_MODE_LIST
	for f := j.st.listings.join(prefix); f != nil; f = j.st.listings.join(prefix) {
		if listed, err := f.wait(ctx); ctx.Err() != nil || list && (listed != nil || err != nil) {
			return cmp.Or(ctx.Err(), err)
		}
	}
	err := j.run(ctx)
	var listed []byte // set to non-nil to tell waiting jobs that the listing has been stored
	if list {
		listed = []byte{}
	}
	j.st.listings.finish(ctx, prefix, listed, err)
	return err
}

func (j *syncJob) run(ctx context.Context) error {
	release, err := j.s.admit(ctx, 1, 2*syncBatchBytes)
	if err != nil {
		return err
	}
	defer release()
	for i := range j.s.cfg.Cluster.GetShards() {
		j.shards = append(j.shards, shardState{number: i + 1, leader: j.s.cfg.NodeID})
	}
	switch j.req.GetMode() {
	case kvdv1.SyncRequest_MODE_LIST:
		err = j.list(ctx, kvdv1.SyncShardRequest_STEP_BEGIN)
	case kvdv1.SyncRequest_MODE_REFRESH:
		err = j.list(ctx, kvdv1.SyncShardRequest_STEP_INVALIDATE)
	case kvdv1.SyncRequest_MODE_EVICT:
		return j.eachShard(ctx, j.evict)
	default:
		return rpcerr.Invalid("cache Sync request has unknown mode %d", j.req.GetMode())
	}
	// Start over if a concurrent refresh or eviction invalidated the prefix. The retry must not
	// invalidate the prefix itself, or two refreshes could restart each other forever.
	for errors.Is(err, errInvalidated) {
		err = j.list(ctx, kvdv1.SyncShardRequest_STEP_BEGIN)
	}
	return err
}

// list updates the shards' manifests to match the origin's listing. An initial SyncShard request of
// the given step type obtains each shard's generation (applied index). The listing is then
// processed in batches, each of which is fetched while the previous one is being committed.
func (j *syncJob) list(ctx context.Context, first kvdv1.SyncShardRequest_Step) error {
	err := j.eachShard(ctx, func(ctx context.Context, sh *shardState) error {
		resp, err := j.step(ctx, sh, &kvdv1.SyncShardRequest{Step: first})
		sh.generation = resp.GetGeneration()
		sh.listed = resp.GetListed() && j.req.GetMode() == kvdv1.SyncRequest_MODE_LIST
		return err
	})
	if err != nil || !slices.ContainsFunc(j.shards, func(sh shardState) bool { return !sh.listed }) {
		return err
	}
	j.listed.Store(0)
	commits, ctx := errgroup.WithContext(ctx)
	commits.SetLimit(1)
	b, highest := j.newBatch(nil), ""
	for o, err := range j.st.listOrigin(ctx, string(j.req.GetPrefix()), "") {
		// Skipping an unreadable entry would make a job train on part of its dataset without notice.
		if err = cmp.Or(err, o.Err); err != nil {
			err = j.st.noteFailure(ctx, err)
			return cmp.Or(commits.Wait(), err)
		}
		key := []byte(o.Key)
		// End each batch at the highest key seen, not the last, because some S3-compatible stores
		// list keys out of order ("a/b" before "a.txt"). If the key ranges of two batches
		// overlapped, one batch would delete the manifests of the other.
		highest = max(highest, o.Key)
		j.listed.Add(1)
		objects := &b.objects[j.s.cfg.Shards.ShardOf(key)-1]
		*objects = append(*objects, &kvdv1.SyncShardRequest_Object{
			Key: key, Size: o.Size, Version: []byte(o.Version), ModifiedUnixMs: modTime(o),
		})
		b.bytes += len(key) + len(o.Version) + objectOverhead
		if b.bytes >= syncBatchBytes {
			full, through := b, []byte(highest)
			commits.Go(func() error { return j.merge(ctx, full, through) })
			b = j.newBatch(through)
		}
	}
	commits.Go(func() error { return j.merge(ctx, b, nil) })
	return commits.Wait()
}

// batch holds consecutive objects of a listing.
type batch struct {
	after   []byte
	objects [][]*kvdv1.SyncShardRequest_Object // objects per shard, indexed by shard number minus 1
	bytes   int
}

func (j *syncJob) newBatch(after []byte) *batch {
	return &batch{after: after, objects: make([][]*kvdv1.SyncShardRequest_Object, len(j.shards))}
}

// merge commits a batch of listed objects to the shards. The batch's key range ends at the given
// key, or is unbounded if the key is nil.
func (j *syncJob) merge(ctx context.Context, b *batch, through []byte) error {
	return j.eachShard(ctx, func(ctx context.Context, sh *shardState) error {
		slices.SortFunc(b.objects[sh.number-1], func(x, y *kvdv1.SyncShardRequest_Object) int { return bytes.Compare(x.Key, y.Key) })
		_, err := j.step(ctx, sh, &kvdv1.SyncShardRequest{
			Step: kvdv1.SyncShardRequest_STEP_MERGE, Generation: sh.generation,
			Objects: b.objects[sh.number-1], After: b.after, Through: through,
			// Do not mark an empty listing as complete, because the dataset may not have been
			// uploaded to the origin yet.
			Complete: through == nil && j.listed.Load() > 0,
		})
		return err
	})
}

func (j *syncJob) evict(ctx context.Context, sh *shardState) error {
	resp, err := j.step(ctx, sh, &kvdv1.SyncShardRequest{Step: kvdv1.SyncShardRequest_STEP_INVALIDATE})
	for more := true; more && err == nil; more = len(resp.GetNext()) > 0 {
		resp, err = j.step(ctx, sh, &kvdv1.SyncShardRequest{Step: kvdv1.SyncShardRequest_STEP_EVICT, After: resp.GetNext()})
	}
	return err
}

func (j *syncJob) eachShard(ctx context.Context, f func(context.Context, *shardState) error) error {
	if err := ctx.Err(); err != nil {
		return err // a listing must not be marked complete after one of its batches has failed
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(syncConcurrency)
	for i := range j.shards {
		g.Go(func() error { return f(ctx, &j.shards[i]) })
	}
	return g.Wait()
}

// step sends req to the shard's leader and adds the numbers of added, changed and removed objects
// to the job's totals.
func (j *syncJob) step(ctx context.Context, sh *shardState, req *kvdv1.SyncShardRequest) (*kvdv1.SyncShardResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	req.Sync, req.Shard = j.req, sh.number
	for try := 0; ; try++ {
		resp, err := j.s.syncShardAt(ctx, sh.leader, req)
		j.added.Add(resp.GetAdded())
		j.changed.Add(resp.GetChanged())
		j.removed.Add(resp.GetRemoved())
		if resp.GetStale() {
			return nil, errInvalidated
		}
		if err == nil || rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_READ_ONLY ||
			try >= 2 && !syncutil.Sleep(ctx, stepRetryDelay) {
			return resp, err
		}
		if leader := rpcerr.DetailOf(err).GetLeaderNode(); leader != 0 {
			sh.leader = leader
		} else if voters := j.s.cfg.ShardMap.Observed(sh.number).GetVoters(); len(voters) > 0 {
			sh.leader = voters[try%len(voters)]
		}
	}
}

func (s *Service) syncShardAt(ctx context.Context, node uint64, req *kvdv1.SyncShardRequest) (*kvdv1.SyncShardResponse, error) {
	if node == s.cfg.NodeID {
		return s.SyncShard(ctx, req)
	}
	cc, err := s.cfg.Dial(raft.NodeID(node))
	if err != nil {
		return nil, err
	}
	return kvdv1.NewCacheClient(cc).SyncShard(ctx, req)
}
