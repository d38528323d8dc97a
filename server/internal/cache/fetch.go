package cache

import (
	"bytes"
	"context"

	"google.golang.org/grpc/mem"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/protoalias"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// fetchDataField is the field number of FetchResponse.data.
const fetchDataField = 5

var errNotCached = rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE, "chunk is not cached")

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
	chunks, size, err := s.parseChunks(req)
	if err != nil {
		return err
	}
	release, err := s.admit(ctx, len(chunks), size)
	if err != nil {
		return err
	}
	if mode == kvdv1.FetchRequest_MODE_WARM || mode == kvdv1.FetchRequest_MODE_LOCATE {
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
// recomputes the ID in each manifest, so that a client cannot make the node cache one object's
// bytes under another object's ID.
func (s *Service) parseChunks(req *kvdv1.FetchRequest) (chunks []*chunk, size int, err error) {
	for _, r := range req.GetChunks() {
		m, err := layout.DecodeManifest(r.GetManifest())
		o := origin.Object{Key: string(r.GetKey()), Size: m.Size, Version: m.OriginVersion}
		c := &chunk{key: layout.MakeCacheKey(m.ID, r.GetIndex()), object: o, offset: r.GetIndex() * int64(m.ChunkSize)}
		if err != nil || !m.Cached() || r.GetIndex() < 0 || r.GetIndex() >= m.Chunks() {
			return nil, 0, rpcerr.Invalid("fetch chunk of key %.256q: the request has an invalid manifest or chunk index", o.Key)
		}
		if !bytes.Equal(r.GetManifest(), s.manifest(req.GetNamespaceId(), o, m.Generation).Encode()) {
			c.err = rpcerr.Invalid("the object manifest in the request does not belong to key %.256q in this namespace; list the key again to get its manifest", o.Key)
		}
		c.size = m.ChunkLen(r.GetIndex())
		c.length = c.size
		if part := r.GetRange(); part != nil {
			if part.GetLength() == 0 || uint64(part.GetOffset())+uint64(part.GetLength()) > uint64(c.size) {
				return nil, 0, rpcerr.Invalid("fetch chunk of key %.256q: the range is empty or exceeds the chunk", o.Key)
			}
			c.skip = int(part.GetOffset())
			c.length = int(part.GetLength())
		}
		if req.GetMode() != kvdv1.FetchRequest_MODE_LOCATE {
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
	withHeartbeats(stream, nil, func() {
		parallel(chunks, maxOriginRequests, func(c *chunk) {
			if c.err == nil {
				c.err = st.serve(stream.Context(), mode, c)
			}
		})
	})
	resp := &kvdv1.FetchResponse{Done: true, Table: st.table(), Errors: map[uint32]*kvdv1.ItemError{}}
	for i, c := range chunks {
		resp.Tiers = append(resp.Tiers, c.tier)
		if c.err != nil {
			clear(c.data) // the pooled buffer may hold another namespace's data
			resp.Errors[uint32(i)] = itemError(c.err)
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
	case kvdv1.FetchRequest_MODE_WARM:
		c.tier = st.locate(c)
		if c.tier == kvdv1.Tier_TIER_ORIGIN {
			c.inFull(func(whole *chunk) { err = st.load(ctx, whole) })
		}
	case kvdv1.FetchRequest_MODE_READ_CACHED:
		if !st.readCached(c) {
			err = errNotCached
		}
	default:
		if !st.readCached(c) {
			c.inFull(func(whole *chunk) { err = st.load(ctx, whole) })
		}
	}
	return err
}

// DropChunks implements kvdv1.CacheServer.
func (s *Service) DropChunks(_ context.Context, req *kvdv1.DropChunksRequest) (*kvdv1.CacheAck, error) {
	s.mu.Lock()
	st := s.mu.stores[req.GetNamespaceId()]
	s.mu.Unlock()
	for _, encoded := range req.GetManifests() {
		m, err := layout.DecodeManifest(encoded)
		if err != nil {
			return nil, rpcerr.Invalid("%v", err)
		}
		for i := int64(0); i < m.Chunks() && s.cfg.Disk != nil; i++ {
			key := layout.MakeCacheKey(m.ID, i)
			s.cfg.Disk.Delete(uint64(req.GetNamespaceId()), key[:])
			if st != nil {
				st.dropFromMemory(key)
			}
		}
	}
	return &kvdv1.CacheAck{}, nil
}
