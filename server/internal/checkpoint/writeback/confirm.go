package writeback

import (
	"context"
	"errors"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Confirming records
//
// A dirty record is the truth about its key. A clean one is only a cached copy of what the origin
// had, and other programs can change that. A job may save step 100 through the cluster, go on to
// step 900 without it, and return. So a client that finds a record has the leader confirm it, and
// says how old the evidence may be.
//
//  1. A record stands if it is dirty, or was still dirty recently enough.
//  2. Otherwise the leader asks the key's owner, which shares the origin's answers. The record
//     stands if that names the version that was uploaded.
//  3. Otherwise the leader asks the origin itself. If that contradicts the record too, it commits a
//     step that replaces the record by a stub of the origin's object, or by a tombstone. The step
//     does nothing if the key has been written since.
//
// Only step 3 can contradict a record (invariant 10). Suppose that a reader finds a key absent, and
// that a job then writes it. After the upload, the owner still remembers the absence, and taking
// its word would undo the write. The lookup of step 3 is sent after the record was seen to be
// clean. It also keeps one node whose path leads to the wrong directory from hiding files.
//
// Since the record itself changes, conditions, appends and renames act on what readers see. Removing
// the record would do as much, but would cost the clients of all other jobs their answers (space.go).

const (
	// confirmConcurrency is the number of a request's keys that are looked up at a time.
	confirmConcurrency = 128
	// recentUploads is the number of uploads whose times a leader remembers.
	recentUploads = 1 << 14
)

// Confirm implements kvdv1.WriteBackServer. Reading suffices as a right, because a caller can only
// make the cluster notice what the origin has.
func (s *Service) Confirm(ctx context.Context, req *kvdv1.ConfirmRequest) (*kvdv1.ConfirmResponse, error) {
	arrived := time.Now()
	ns, err := s.authorizeCache(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	keys := req.GetKeys()
	if len(keys) > layout.MaxCacheBatch {
		return nil, rpcerr.Invalid("confirm %d records: the limit is %d", len(keys), layout.MaxCacheBatch)
	}
	if slices.ContainsFunc(keys, func(k *kvdv1.ConfirmRequest_Key) bool { return len(k.GetKey()) == 0 }) {
		return nil, rpcerr.Invalid("confirm records: a key is empty")
	}
	if _, err := s.cfg.Shards.Barrier(ctx, s.shardOf(ns)); err != nil {
		return nil, err
	}
	resp := &kvdv1.ConfirmResponse{Results: make([]*kvdv1.ConfirmResponse_Result, len(keys))}
	return resp, s.asLeader(ctx, ns, func(ctx context.Context, l *leader) error {
		g, ctx := errgroup.WithContext(ctx)
		g.SetLimit(confirmConcurrency)
		for i, key := range keys {
			g.Go(func() (err error) {
				resp.Results[i], err = l.confirm(ctx, key, arrived)
				return err
			})
		}
		return g.Wait()
	})
}

// confirm brings one key's record up to date. A failure of the origin is part of the result.
func (l *leader) confirm(
	ctx context.Context, req *kvdv1.ConfirmRequest_Key, arrived time.Time,
) (*kvdv1.ConfirmResponse_Result, error) {
	name := string(req.GetKey())
	key := layout.WriteBackKey(l.ns.GetId(), req.GetKey())
	oldest := arrived.Add(-time.Duration(req.GetMaxAgeNs()))
	var found *layout.Description // by step 3 of an earlier iteration
	for {
		r, err := l.uploader.queue.Record(key)
		if err != nil {
			return nil, rpcerr.FromEngine(err)
		}
		result := &kvdv1.ConfirmResponse_Result{Version: r.Version}
		agrees := func(d layout.Description) bool { return origin.SameObject(name, d.Version, r.OriginVersion) }
		if r.Version == 0 || r.Dirty {
			return result, nil
		}
		l.lastRead.Store(dirset.Dir(name), arrived)
		if found != nil && agrees(*found) {
			return result, nil
		}
		if uploaded, ok := l.uploader.uploadTimes.Get(r.Version); ok && uploaded.After(oldest) {
			result.AgeNs = int64(max(arrived.Sub(uploaded), 0))
			return result, nil
		}

		current, age, err := l.cfg.Cache.DescribeAtOwner(ctx, l.ns, name, time.Since(oldest))
		if err == nil && !agrees(current) && !chaos.Broken(chaos.StaleMetadataContradicts) {
			age = 0
			current, err = l.lookUp(ctx, name)
		}
		switch {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case errors.Is(err, origin.ErrInvalidKey): // the tombstone of a write that the origin rejected
			return result, nil
		case err != nil:
			result.Error = readthrough.ItemError(err)
			return result, nil
		case agrees(current):
			result.AgeNs = int64(age)
			return result, nil
		}

		// A concurrent request may get there first with an older answer, so the loop looks again.
		found = &current
		step := &kvdv1.WriteBackOp_Step{
			Action: kvdv1.WriteBackOp_ACTION_CORRECT,
			Key:    key,
			Index:  r.Version,
			Origin: originStateOf(current),
		}
		if err := l.Commit(ctx, step); err != nil {
			return nil, err
		}
	}
}

// lookUp describes a key by a request that is sent after the call. If this node cannot use the
// origin, the key's owner sends it.
func (l *leader) lookUp(ctx context.Context, key string) (layout.Description, error) {
	obj, err := l.origin.Stat(ctx, key)
	if errors.Is(err, origin.ErrNotFound) { // only a GET tells a deleted object from a missing bucket
		obj, _, err = l.origin.ReadFirst(ctx, key, 1, func(size int) []byte { return make([]byte, size) })
	}
	if err == nil || errors.Is(err, origin.ErrNotFound) {
		return readthrough.DescriptionOf(obj), nil
	}
	d, _, err := l.cfg.Cache.DescribeAtOwner(ctx, l.ns, key, 0)
	return d, err
}

func originStateOf(d layout.Description) *kvdv1.OriginState {
	return &kvdv1.OriginState{Version: []byte(d.Version), Size: d.Size, ModifiedUnixMs: d.ModTime}
}
