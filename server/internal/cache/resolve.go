package cache

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/storage/origin"
)

// quorumTimeout limits how long a linearizable read or Raft proposal may take. Without it, a
// request that has no deadline could wait forever, because the stream's heartbeats keep the client
// from timing out.
const quorumTimeout = 10 * time.Second

// lookup is the state of one key of a Resolve request.
type lookup struct {
	*kvdv1.ResolveRequest_Key
	result *kvdv1.ResolveResponse_Result
	done   bool  // result and err are final
	err    error // lookup error; for origin.ErrNotFound, the client gets an empty result instead
}

// Resolve implements kvdv1.CacheServer.
func (s *Service) Resolve(req *kvdv1.ResolveRequest, stream kvdv1.Cache_ResolveServer) error {
	ctx := stream.Context()
	st, err := s.open(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return err
	}
	release, err := s.admit(ctx, len(req.GetKeys()), proto.Size(req))
	if err != nil {
		return err
	}
	defer release()
	lookups := make([]lookup, len(req.GetKeys()))
	byShard := map[uint32][]*lookup{}
	for i, k := range req.GetKeys() {
		l := &lookups[i]
		l.ResolveRequest_Key = k
		l.result = &kvdv1.ResolveResponse_Result{}
		l.err = origin.CheckKey(string(k.GetKey()))
		if l.err == nil {
			shard := s.cfg.Shards.ShardOf(k.GetKey())
			byShard[shard] = append(byShard[shard], l)
		}
	}
	withHeartbeats(stream, nil, func() {
		parallel(slices.Collect(maps.Keys(byShard)), maxOriginRequests, func(shard uint32) {
			s.resolveShard(ctx, st, shard, byShard[shard])
		})
	})
	resp := &kvdv1.ResolveResponse{Done: true}
	for _, l := range lookups {
		if l.err != nil && !errors.Is(l.err, origin.ErrNotFound) {
			l.result = &kvdv1.ResolveResponse_Result{Error: itemError(l.err)}
		}
		resp.Results = append(resp.Results, l.result)
	}
	return stream.Send(resp)
}

// resolveShard completes the lookups of one shard. A key is looked up again if a concurrent request
// stored or invalidated its manifest.
func (s *Service) resolveShard(ctx context.Context, st *store, shard uint32, pending []*lookup) {
	for len(pending) > 0 {
		generation, err := s.readManifests(ctx, st.namespace, shard, pending)
		var own []*lookup
		others := map[*lookup]*flight{}
		for _, l := range pending {
			if err != nil {
				l.done, l.err = true, err
			}
			if l.done {
				continue
			}
			if f := st.fills.join(string(l.Key)); f != nil {
				others[l] = f
			} else {
				own = append(own, l)
			}
		}
		s.fill(ctx, st, shard, generation, own)
		for _, l := range own {
			st.fills.finish(ctx, string(l.Key), nil, l.err)
		}
		for l, f := range others {
			_, l.err = f.wait(ctx)
			if l.err != nil {
				l.done, l.result.Manifest = true, nil
			}
		}
		pending = slices.DeleteFunc(pending, func(l *lookup) bool { return l.done })
	}
}

// readManifests completes the lookups that the shard can answer without the origin. It returns the
// shard's applied index before the read, which the fill method needs to detect concurrent
// invalidations.
func (s *Service) readManifests(ctx context.Context, namespace, shard uint32, lookups []*lookup) (uint64, error) {
	return s.readShard(ctx, shard, func(sh *fsm.Shard) error {
		for _, l := range lookups {
			v, ok, err := sh.Get(namespace, l.Key)
			if err != nil {
				return err
			}
			if ok {
				sh.Readmit(namespace, l.Key, v)
				l.result.Manifest = v.Data
				l.result.Version = v.Version
				l.result.ModifiedUnixMs = v.ModTime
				l.done = v.Version != l.StaleVersion
				continue
			}
			l.result.Manifest = nil
			l.result.Version = sh.MaxVisibleIndex()
			if l.done, err = sh.KnownAbsent(namespace, l.Key); err != nil {
				return err
			}
		}
		return nil
	})
}

// fill looks up the objects in the origin. It then adds, updates or removes their manifests in one
// log entry.
func (s *Service) fill(ctx context.Context, st *store, shard uint32, generation uint64, lookups []*lookup) {
	parallel(lookups, maxOriginRequests, func(l *lookup) {
		switch o, err := st.stat(ctx, l.Key); {
		case errors.Is(err, origin.ErrNotFound) && l.result.Manifest != nil:
			l.result.Manifest = nil
		case err != nil || describes(l.result.Manifest, o):
			l.done, l.err = true, err
		default:
			l.result.Manifest = s.manifest(st.namespace, o, generation).Encode()
			l.result.ModifiedUnixMs = modTime(o)
		}
	})
	changed := slices.DeleteFunc(slices.Clone(lookups), func(l *lookup) bool { return l.done })
	if len(changed) == 0 {
		return
	}
	op := &kvdv1.CacheOp{NamespaceId: st.namespace, Action: kvdv1.CacheOp_ACTION_FILL, Generation: generation}
	for _, l := range changed {
		op.Entries = append(op.Entries, &kvdv1.CacheOp_Entry{
			Key: l.Key, Manifest: l.result.Manifest, ModifiedUnixMs: l.result.ModifiedUnixMs,
		})
	}
	op.Prefix = commonPrefix(op.Entries)
	r, index, err := s.propose(ctx, shard, op)
	for _, l := range changed {
		l.done = err != nil || !r.Stale && r.Skipped == 0
		l.err = err
		l.result.Version = index
	}
}

func commonPrefix(entries []*kvdv1.CacheOp_Entry) []byte {
	prefix := entries[0].Key
	for _, e := range entries {
		for !bytes.HasPrefix(e.Key, prefix) {
			prefix = prefix[:len(prefix)-1]
		}
	}
	return prefix
}

// readShard is like Shards.ReadShard but also returns the generation, which is the shard's applied
// index before the read.
func (s *Service) readShard(ctx context.Context, shard uint32, read func(*fsm.Shard) error) (generation uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, quorumTimeout)
	defer cancel()
	if err := ctx.Err(); err != nil {
		return 0, err
	}
	err = s.cfg.Shards.ReadShard(ctx, shard, func(sh *fsm.Shard) error {
		generation = sh.AppliedIndex()
		return read(sh)
	})
	return generation, err
}

func (s *Service) propose(ctx context.Context, shard uint32, op *kvdv1.CacheOp) (fsm.CacheResult, uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, quorumTimeout)
	defer cancel()
	return s.cfg.Shards.ProposeCache(ctx, shard, op)
}
