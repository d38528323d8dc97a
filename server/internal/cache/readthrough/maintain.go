package readthrough

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/diskcache"
)

// Maintain implements kvdv1.CacheServer. Other nodes call it to locate or warm chunks on this
// node.
func (s *Service) Maintain(req *kvdv1.FetchRequest, stream kvdv1.Cache_MaintainServer) error {
	var resp *kvdv1.FetchResponse
	var err error
	WithHeartbeats(stream, nil, func() { resp, err = s.maintainHere(stream.Context(), req) })
	if err != nil {
		return err
	}
	return stream.Send(resp)
}

// maintainHere serves a request to locate, warm or revalidate cached chunks on this node. It performs
// no authorization.
func (s *Service) maintainHere(ctx context.Context, req *kvdv1.FetchRequest) (*kvdv1.FetchResponse, error) {
	ns, err := s.cfg.Namespaces.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if req.GetMode() == kvdv1.FetchRequest_MODE_REVALIDATE && len(req.GetChunks()) == 0 {
		s.catchUp(ns)
		return &kvdv1.FetchResponse{Done: true}, nil
	}
	st, err := s.store(ns)
	if err != nil {
		return nil, err
	}
	if req.GetMode() == kvdv1.FetchRequest_MODE_REVALIDATE {
		st.serveAnnouncement(ctx, req)
		return &kvdv1.FetchResponse{Done: true}, nil
	}
	return s.maintain(ctx, st, req)
}

// serveHint serves a client's request to prefetch or release chunks.
func (s *Service) serveHint(stream kvdv1.Cache_FetchServer, st *store, req *kvdv1.FetchRequest) error {
	var resp *kvdv1.FetchResponse
	var err error
	WithHeartbeats(stream, nil, func() { resp, err = s.applyHint(stream.Context(), st, req) })
	if err != nil {
		return err
	}
	return stream.Send(resp)
}

// applyHint prefetches or releases chunks at their owners. A client sends a hint to another node while
// it finds the owner slow, but will be back at the owner by the time that the hint matters.
func (s *Service) applyHint(ctx context.Context, st *store, req *kvdv1.FetchRequest) (*kvdv1.FetchResponse, error) {
	wanted, _, err := parseChunks(req, st.identify)
	if err != nil {
		return nil, err
	}
	owned := st.owned()
	if !slices.ContainsFunc(wanted, func(c *chunk) bool { return !owned(st.placement(c)) }) {
		return s.maintain(ctx, st, req)
	}
	release, err := s.admit(ctx, len(wanted), 0)
	if err != nil {
		return nil, err
	}
	release()
	batch := make([]*chunks.Chunk, len(wanted))
	for i, c := range wanted {
		batch[i] = c.peerRequest()
	}
	if err := s.MaintainAtOwners(ctx, st.namespace, req.GetRevision(), req.GetMode(), batch); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	resp := &kvdv1.FetchResponse{Done: true}
	for i, c := range wanted {
		c.result.Tier = batch[i].Tier
		if err := batch[i].Err; err != nil {
			c.fail(err)
		}
		resp.Results = append(resp.Results, &c.result)
	}
	return resp, nil
}

// maintain serves a request in one of the modes that return no data.
func (s *Service) maintain(ctx context.Context, st *store, req *kvdv1.FetchRequest) (*kvdv1.FetchResponse, error) {
	wanted, _, err := parseChunks(req, st.identify)
	if err != nil {
		return nil, err
	}
	release, err := s.admit(ctx, len(wanted), 0)
	if err != nil {
		return nil, err
	}
	resp := &kvdv1.FetchResponse{Done: true, Table: st.table()}
	for _, c := range wanted {
		resp.Results = append(resp.Results, &c.result)
		c.result.Tier = st.locate(c)
	}
	release()
	switch req.GetMode() {
	case kvdv1.FetchRequest_MODE_WARM:
		st.disk.MarkWarm(st.namespace)
		st.warm(ctx, wanted, diskcache.EvictAny)
	case kvdv1.FetchRequest_MODE_PREFETCH:
		if err := st.prefetch(ctx, wanted); err != nil {
			return nil, err
		}
	case kvdv1.FetchRequest_MODE_RELEASE:
		st.release(wanted)
	}
	return resp, nil
}

// minPrefetches is the number of a namespace's prefetch requests that a node serves at a time, unless
// Config.ReadRequests is higher. Each holds buffers of up to layout.MaxFetchBytes.
const minPrefetches = 64

// prefetch loads chunks for a client. Admission control does not count a request that waits for an
// origin, so prefetches take turns within their namespace instead.
func (st *store) prefetch(ctx context.Context, wanted []*chunk) error {
	if err := st.prefetches.Acquire(ctx, 1); err != nil {
		return status.FromContextError(err).Err()
	}
	defer st.prefetches.Release(1)
	st.warm(ctx, wanted, diskcache.EvictOwn)
	return nil
}

// maintainAt sends a request to locate or warm cached chunks to a node, which may be this
// one.
func (s *Service) maintainAt(ctx context.Context, node uint64, req *kvdv1.FetchRequest) (*kvdv1.FetchResponse, error) {
	if node == s.cfg.NodeID {
		return s.maintainHere(ctx, req)
	}
	return s.cfg.Chunks.MaintainAt(ctx, node, req)
}

// MaintainAtOwners makes the owners of a batch of chunks load or locate them, and sets each chunk's
// Tier and Err. It returns an error only if ctx is done. If revision is the ID of a tagged
// revision, the owners may load versions that are no longer current. It may be empty.
func (s *Service) MaintainAtOwners(
	ctx context.Context, namespace uint32, revision string, mode kvdv1.FetchRequest_Mode, batch []*chunks.Chunk,
) error {
	return s.cfg.Chunks.CallOwners(ctx, namespace, batch, func(node uint64, owned []*chunks.Chunk) {
		req := chunks.NewRequest(namespace, mode, owned)
		req.Revision = revision
		s.askOwner(ctx, node, req, owned)
	})
}

// askOwner asks the owner of some chunks to load or locate them, and sets each chunk's Tier and
// Err.
func (s *Service) askOwner(ctx context.Context, node uint64, req *kvdv1.FetchRequest, owned []*chunks.Chunk) {
	resp, err := s.maintainAt(ctx, node, req)
	results := resp.GetResults()
	if err == nil && len(results) != len(owned) {
		err = fmt.Errorf("node %d answered for %d of %d chunks", node, len(results), len(owned))
	}
	for i, c := range owned {
		c.Err = err
		if err == nil {
			c.Tier = results[i].GetTier()
			c.Err = rpcerr.FromItem(results[i].GetError())
		}
	}
}
