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
// A dirty record is newer than the origin's object, so readers can trust it. A clean record is only
// a cached copy of the object, which other programs can replace. For example, a job writes "latest"
// through the cluster at step 100, runs without the cluster until step 900, and returns. It must
// not resume from step 100. A client that finds a record therefore asks the leader to confirm it,
// and gives the maximum age of the evidence. The leader takes these steps:
//
//  1. It confirms a record that is dirty, or was still dirty within the maximum age.
//  2. Otherwise it asks the key's owner for the object's metadata, which may come from that node's
//     cache. It confirms the record if the metadata names the version that was uploaded.
//  3. Otherwise it sends a new lookup to the origin. If the result also differs from the record,
//     the leader replaces the record by a stub of the origin's object, or by a tombstone if there
//     is no object. The replacement has no effect if the key has been written meanwhile.
//
// Only step 3 can contradict a record (invariant 10). Suppose that a reader finds a key absent, and
// that a job then writes it. After the upload, the owner's cache still says that the key is absent,
// and trusting the cache would undo the write. The lookup of step 3 cannot be outdated in that way,
// because it is sent after the record was seen to be clean. Step 3 also protects against a
// misconfigured owner, which looks in the wrong directory and finds no files.
//
// The leader corrects the record, instead of telling the reader to ignore it, so that conditional
// writes, appends and renames act on the version that readers see. Removing the record would
// achieve that too, but would require invalidating all clients' cached metadata for the directory
// (space.go).

const (
	// lookupConcurrency is the number of a request's keys that are looked up at a time.
	lookupConcurrency = 128
	// recentUploads is the number of uploads whose times a leader remembers.
	recentUploads = 1 << 14
)

// Confirm implements kvdv1.WriteBackServer. Although it can change records, it requires only the
// right to read, because a caller can only make the cluster notice what the origin has.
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
		g.SetLimit(lookupConcurrency)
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
	var found *layout.Description // the result of step 3 in an earlier iteration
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
		// The origin cannot have an object with this name. The record is the tombstone that was
		// left when the rejected write was discarded, and is correct.
		case errors.Is(err, origin.ErrInvalidKey):
			return result, nil
		case err != nil:
			result.Error = readthrough.ItemError(err)
			return result, nil
		case agrees(current):
			result.AgeNs = int64(age)
			return result, nil
		}

		// A concurrent request may correct the record first, from an older lookup, and this step
		// then has no effect. The loop therefore reads the record again after the commit.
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

// lookUp returns a key's metadata from a new request to the origin, never from a cache. If this
// node cannot use the origin, it has the key's owner send the request.
func (l *leader) lookUp(ctx context.Context, key string) (layout.Description, error) {
	obj, err := l.origin.Stat(ctx, key)
	// A HEAD request fails alike for a deleted object and for a missing bucket. Only a GET tells
	// them apart, and a missing bucket must not turn records into tombstones.
	if errors.Is(err, origin.ErrNotFound) {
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
