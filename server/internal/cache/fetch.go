package cache

import (
	"context"
	"time"

	"google.golang.org/grpc/mem"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/protoalias"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// fetchDataField is the field number of FetchResponse.data.
const fetchDataField = 5

// Fetch implements kvdv1.CacheServer.
func (s *Service) Fetch(req *kvdv1.FetchRequest, stream kvdv1.Cache_FetchServer) error {
	ctx := stream.Context()
	mode := req.GetMode()
	st, err := s.open(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return err
	}
	if t := st.table(); req.TableId != nil && t != nil && t.GetTableId() != req.GetTableId() {
		return stream.Send(&kvdv1.FetchResponse{Done: true, Table: t})
	}
	if mode == kvdv1.FetchRequest_MODE_WARM || mode == kvdv1.FetchRequest_MODE_DROP {
		return rpcerr.Invalid("only a job can warm or evict chunks")
	}
	chunks, size, err := st.parseChunks(req)
	if err != nil {
		return err
	}
	release, err := s.admit(ctx, len(chunks), size)
	if err != nil {
		return err
	}
	if mode == kvdv1.FetchRequest_MODE_LOCATE {
		defer release()
		return stream.Send(st.serveAll(stream, mode, chunks))
	}
	total := 0
	for _, c := range chunks {
		total += c.length
	}
	buf := protoalias.Buffers.Get(total)
	data := mem.NewBuffer(buf, protoalias.Buffers)
	rest := *buf
	for _, c := range chunks {
		c.data = rest[:c.length]
		rest = rest[c.length:]
	}
	err = stream.Send(st.serveAll(stream, mode, chunks))
	release() // the stream makes its own memory reservation for queued data
	if err != nil {
		data.Free()
		return err
	}
	// gRPC returns the buffer to the pool once it has been sent.
	return stream.SendMsg(protoalias.AppendField(nil, fetchDataField, mem.BufferSlice{data}))
}

// parseChunks validates a request and returns its chunks and the memory needed to read them. It
// derives the chunks' keys itself, so that a client cannot make the node cache one object's bytes
// under another object's key.
func (st *store) parseChunks(req *kvdv1.FetchRequest) (chunks []*chunk, size int, err error) {
	for _, r := range req.GetChunks() {
		o := origin.Object{Key: string(r.GetKey()), Size: r.GetSize(), Version: string(r.GetVersion())}
		m := st.scope.Manifest(r.GetKey(), o.Version, o.Size)
		if r.GetIndex() < 0 || r.GetIndex() >= m.Chunks() || o.Version == "" {
			return nil, 0, rpcerr.Invalid("fetch chunk of key %.256q: the request has an invalid size, version or chunk index", o.Key)
		}
		c := &chunk{key: layout.MakeCacheKey(m.ID, r.GetIndex()), object: o, offset: r.GetIndex() * int64(m.ChunkSize)}
		c.size = m.ChunkLen(r.GetIndex())
		c.length = c.size
		if part := r.GetRange(); part != nil {
			if part.GetLength() == 0 || uint64(part.GetOffset())+uint64(part.GetLength()) > uint64(c.size) {
				return nil, 0, rpcerr.Invalid("fetch chunk of key %.256q: the range is empty or exceeds the chunk", o.Key)
			}
			c.skip = int(part.GetOffset())
			c.length = int(part.GetLength())
		}
		if mode := req.GetMode(); mode != kvdv1.FetchRequest_MODE_LOCATE && mode != kvdv1.FetchRequest_MODE_DROP {
			size += c.size // even a small range may require loading the whole chunk
		}
		chunks = append(chunks, c)
	}
	if size > layout.MaxFetchBytes {
		return nil, 0, rpcerr.Invalid("chunk fetch request for %d bytes exceeds the limit of %d", size, layout.MaxFetchBytes)
	}
	return chunks, size, nil
}

func (st *store) serveAll(
	stream kvdv1.Cache_FetchServer, mode kvdv1.FetchRequest_Mode, chunks []*chunk,
) *kvdv1.FetchResponse {
	var resp *kvdv1.FetchResponse
	WithHeartbeats(stream, nil, func() { resp = st.respond(stream.Context(), mode, chunks) })
	return resp
}

func (st *store) respond(ctx context.Context, mode kvdv1.FetchRequest_Mode, chunks []*chunk) *kvdv1.FetchResponse {
	parallel(chunks, maxOriginRequests, func(c *chunk) { c.err = st.serve(ctx, mode, c) })
	resp := &kvdv1.FetchResponse{Done: true, Table: st.table(), Errors: map[uint32]*kvdv1.ItemError{}}
	for i, c := range chunks {
		resp.Tiers = append(resp.Tiers, c.tier)
		if c.err != nil {
			clear(c.data) // the pooled buffer may hold another namespace's data
			resp.Errors[uint32(i)] = ItemError(c.err)
		} else if c.data != nil {
			st.counts.countRead(c.tier, c.length)
		}
	}
	return resp
}

func (st *store) serve(ctx context.Context, mode kvdv1.FetchRequest_Mode, c *chunk) (err error) {
	switch mode {
	case kvdv1.FetchRequest_MODE_LOCATE:
		c.tier = st.locate(c)
	case kvdv1.FetchRequest_MODE_DROP:
		st.drop(c)
	case kvdv1.FetchRequest_MODE_WARM:
		c.tier = st.locate(c)
		if c.tier == kvdv1.Tier_TIER_ORIGIN {
			c.inFull(func(whole *chunk) { err = st.warm(ctx, whole) })
		}
	default:
		if !st.readCached(ctx, c) {
			c.inFull(func(whole *chunk) { err = st.load(ctx, whole) })
		}
	}
	return err
}

// Maintain implements kvdv1.CacheServer.
func (s *Service) Maintain(req *kvdv1.FetchRequest, stream kvdv1.Cache_MaintainServer) error {
	var resp *kvdv1.FetchResponse
	var err error
	WithHeartbeats(stream, nil, func() { resp, err = s.maintain(stream.Context(), req) })
	if err != nil {
		return err
	}
	return stream.Send(resp)
}

func (s *Service) maintain(ctx context.Context, req *kvdv1.FetchRequest) (*kvdv1.FetchResponse, error) {
	ns, err := s.cfg.Namespaces.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	st, err := s.store(ns)
	if err != nil {
		return nil, err
	}
	chunks, size, err := st.parseChunks(req)
	if err != nil {
		return nil, err
	}
	release, err := s.admit(ctx, len(chunks), size)
	if err != nil {
		return nil, err
	}
	defer release()
	return st.respond(ctx, req.GetMode(), chunks), nil
}

// maxSilence is how long MaintainAt waits for a heartbeat.
const maxSilence = 5 * time.Second

// MaintainAt calls Maintain on any node, including this one.
func (s *Service) MaintainAt(ctx context.Context, node uint64, req *kvdv1.FetchRequest) (*kvdv1.FetchResponse, error) {
	if node == s.cfg.NodeID {
		return s.maintain(ctx, req)
	}
	cc, err := s.cfg.Dial(raft.NodeID(node))
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watchdog := time.AfterFunc(maxSilence, cancel)
	defer watchdog.Stop()
	stream, err := kvdv1.NewCacheClient(cc).Maintain(ctx, req)
	if err != nil {
		return nil, err
	}
	for {
		resp, err := stream.Recv()
		if err != nil || resp.GetDone() {
			return resp, err
		}
		watchdog.Reset(maxSilence)
	}
}
