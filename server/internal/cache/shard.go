package cache

import (
	"bytes"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// maxOpEntries limits the manifests in one log entry.
	maxOpEntries = 1024
	dropTimeout  = 5 * time.Second
)

// SyncShard implements kvdv1.CacheServer.
func (s *Service) SyncShard(ctx context.Context, req *kvdv1.SyncShardRequest) (resp *kvdv1.SyncShardResponse, err error) {
	resp = &kvdv1.SyncShardResponse{}
	switch req.GetStep() {
	case kvdv1.SyncShardRequest_STEP_BEGIN:
		resp.Generation, err = s.readShard(ctx, req.GetShard(), func(sh *fsm.Shard) error {
			listings, err := sh.Listings(req.GetSync().GetNamespaceId(), req.GetSync().GetPrefix())
			resp.Listed = listings.Complete(req.GetSync().GetPrefix())
			return err
		})
	case kvdv1.SyncShardRequest_STEP_INVALIDATE:
		_, resp.Generation, err = s.propose(ctx, req.GetShard(), newOp(req, kvdv1.CacheOp_ACTION_INVALIDATE))
	case kvdv1.SyncShardRequest_STEP_MERGE:
		err = s.mergeShard(ctx, req, resp)
	case kvdv1.SyncShardRequest_STEP_EVICT:
		err = s.evictPage(ctx, req, resp)
	default:
		err = rpcerr.Invalid("SyncShard request has unknown step %d", req.GetStep())
	}
	if err != nil {
		return nil, err
	}
	return resp, nil
}

func newOp(req *kvdv1.SyncShardRequest, action kvdv1.CacheOp_Action) *kvdv1.CacheOp {
	return &kvdv1.CacheOp{
		NamespaceId: req.GetSync().GetNamespaceId(), Prefix: req.GetSync().GetPrefix(),
		Action: action, Generation: req.GetGeneration(),
	}
}

// page is one page of a shard's object manifests, in key order.
type page struct {
	items      []engine.ListItem
	next       []byte // the page's last key; set only if another page follows
	listings   fsm.Listings
	generation uint64
}

func (s *Service) readPage(ctx context.Context, req *kvdv1.SyncShardRequest, after []byte) (p page, err error) {
	namespace := req.GetSync().GetNamespaceId()
	o := engine.ListOptions{Prefix: req.GetSync().GetPrefix(), StartAfter: after, Limit: maxOpEntries}
	if len(req.GetThrough()) > 0 {
		o.Before = slices.Concat(req.GetThrough(), []byte{0})
	}
	p.generation, err = s.readShard(ctx, req.GetShard(), func(sh *fsm.Shard) (err error) {
		if p.listings, err = sh.Listings(namespace, o.Prefix); err != nil {
			return err
		}
		var more bool
		if p.items, more, err = sh.Store.List(namespace, o); more {
			p.next = p.items[len(p.items)-1].Key
		}
		return err
	})
	return p, err
}

// mergeShard updates the shard's manifests in the request's key range to match the request's
// objects.
func (s *Service) mergeShard(ctx context.Context, req *kvdv1.SyncShardRequest, resp *kvdv1.SyncShardResponse) error {
	for after, objects := req.GetAfter(), req.GetObjects(); ; {
		p, err := s.readPage(ctx, req, after)
		if err != nil {
			return err
		}
		n := 0
		for n < len(objects) && (p.next == nil || bytes.Compare(objects[n].GetKey(), p.next) <= 0) {
			n++
		}
		entries := s.diff(req, p, objects[:n], resp)
		resp.Stale, err = s.commit(ctx, req, entries, req.GetComplete() && p.next == nil)
		if err != nil || resp.Stale || p.next == nil {
			return err
		}
		after, objects = p.next, objects[n:]
	}
}

// diff compares a page of stored manifests with the origin objects in the same key range. It
// returns the changes that bring the manifests up to date, and counts them in resp. An unchanged
// object keeps its manifest and therefore its cached chunks.
func (s *Service) diff(
	req *kvdv1.SyncShardRequest, p page, objects []*kvdv1.SyncShardRequest_Object, resp *kvdv1.SyncShardResponse,
) (entries []*kvdv1.CacheOp_Entry) {
	add := func(e *kvdv1.CacheOp_Entry, count *int64) {
		// Only a refresh may change keys under a prefix whose listing is already cached. Otherwise,
		// listing a parent prefix could change a dataset that is in use.
		if req.GetSync().GetMode() == kvdv1.SyncRequest_MODE_REFRESH || !p.listings.Covers(e.Key) {
			entries = append(entries, e)
			*count++
		}
	}
	unmatched := make(map[string][]byte, len(p.items))
	for _, it := range p.items {
		unmatched[string(it.Key)] = it.Value.Data
	}
	for _, listed := range objects {
		o := origin.Object{Key: string(listed.GetKey()), Size: listed.GetSize(), Version: string(listed.GetVersion())}
		count := &resp.Added
		if old, ok := unmatched[o.Key]; ok {
			delete(unmatched, o.Key)
			if describes(old, o) {
				continue
			}
			count = &resp.Changed
		}
		m := s.manifest(req.GetSync().GetNamespaceId(), o, req.GetGeneration())
		add(&kvdv1.CacheOp_Entry{Key: listed.GetKey(), Manifest: m.Encode(), ModifiedUnixMs: listed.GetModifiedUnixMs()}, count)
	}
	for key := range unmatched {
		add(&kvdv1.CacheOp_Entry{Key: []byte(key)}, &resp.Removed)
	}
	return entries
}

// commit proposes the manifest changes, split into Raft log entries of bounded size. If the
// complete parameter is true, the last log entry also records that the prefix has been fully
// listed.
func (s *Service) commit(
	ctx context.Context, req *kvdv1.SyncShardRequest, entries []*kvdv1.CacheOp_Entry, complete bool,
) (stale bool, err error) {
	for more := len(entries) > 0 || complete; more; more = len(entries) > 0 {
		op := newOp(req, kvdv1.CacheOp_ACTION_FILL)
		n := min(len(entries), maxOpEntries)
		op.Entries, entries = entries[:n], entries[n:]
		op.Complete = complete && len(entries) == 0
		if r, _, err := s.propose(ctx, req.GetShard(), op); err != nil || r.Stale {
			return r.Stale, err
		}
	}
	return false, nil
}

// evictPage removes one page of manifests. Every call invalidates the prefix, which restarts any
// concurrent listing of the origin. Otherwise, a listing could skip a manifest because it already
// exists, and then be marked complete after evictPage has removed that manifest.
func (s *Service) evictPage(ctx context.Context, req *kvdv1.SyncShardRequest, resp *kvdv1.SyncShardResponse) error {
	p, err := s.readPage(ctx, req, req.GetAfter())
	if err != nil {
		return err
	}
	op := newOp(req, kvdv1.CacheOp_ACTION_EVICT)
	drop := &kvdv1.DropChunksRequest{NamespaceId: op.GetNamespaceId()}
	for _, it := range p.items {
		op.Entries = append(op.Entries, &kvdv1.CacheOp_Entry{Key: it.Key})
		drop.Manifests = append(drop.Manifests, it.Value.Data)
	}
	op.Generation = p.generation
	resp.Next = p.next
	resp.Removed = int64(len(p.items))
	if _, _, err = s.propose(ctx, req.GetShard(), op); err == nil && len(p.items) > 0 {
		s.dropEverywhere(ctx, drop)
	}
	return err
}

// dropEverywhere asks all nodes to drop the chunks in req, since any node may have cached one. A
// failure is harmless: no manifest refers to the remaining chunks, and newer data eventually evicts
// them.
func (s *Service) dropEverywhere(ctx context.Context, req *kvdv1.DropChunksRequest) {
	ctx, cancel := context.WithTimeout(ctx, dropTimeout)
	defer cancel()
	members, _ := s.cfg.Members()
	parallel(members, syncConcurrency, func(m *kvdv1.Member) {
		var cc grpc.ClientConnInterface
		var err error
		if m.GetNodeId() == s.cfg.NodeID {
			_, err = s.DropChunks(ctx, req)
		} else if cc, err = s.cfg.Dial(raft.NodeID(m.GetNodeId())); err == nil {
			_, err = kvdv1.NewCacheClient(cc).DropChunks(ctx, req)
		}
		if err != nil {
			s.cfg.Logger.Info("failed to make a node drop its cached chunks of evicted objects", "node", m.GetNodeId(), "err", err)
		}
	})
}
