package sim

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// fetchStream emulates a client's Cache.Fetch by sending each request as a unary RPC, whose response includes
// the data. The simulator's chunks are too small to be staged, so no slot outlives a response.
type fetchStream struct {
	grpc.ClientStream // nil; the SDK only sends and receives

	conn    wire
	ctx     context.Context
	request *kvdv1.FetchRequest
	data    []byte // of the latest response
}

func (f *fetchStream) SendMsg(m any) error {
	if req := m.(*kvdv1.FetchRequest); len(req.GetChunks()) > 0 {
		f.request = req
	}
	return nil
}

func (f *fetchStream) RecvMsg(m any) error {
	if destinations, ok := m.([][]byte); ok {
		for _, dst := range destinations {
			f.data = f.data[copy(dst, f.data):]
		}
		return nil
	}
	// The simulator must time the RPC out before the client does; see deadlineMargin.
	ctx, cancel := context.WithTimeout(f.ctx, connectTimeout)
	defer cancel()
	resp := m.(*kvdv1.FetchResponse)
	err := f.conn.Invoke(ctx, kvdv1.Cache_Fetch_FullMethodName, f.request, resp)
	f.data = resp.Data
	resp.Data = nil
	return err
}

// unaryFetch adapts a node's handler of Cache.Fetch to fetchStream. It requests one chunk at a time,
// because the handler would otherwise load them into the arena concurrently; see isRead.
func unaryFetch(handler func(grpc.ServerStream) error) func(context.Context, *call) (proto.Message, error) {
	return func(ctx context.Context, c *call) (proto.Message, error) {
		req := c.request[0].(*kvdv1.FetchRequest)
		all := &kvdv1.FetchResponse{Done: true}
		for i := range req.GetChunks() {
			one := &fetchExchange{ctx: ctx, request: proto.CloneOf(req)}
			one.request.Chunks = one.request.Chunks[i : i+1]
			if err := handler(one); err != nil {
				return nil, err
			}
			result := one.response.GetResults()[0]
			result.Position = uint32(i)
			all.Results = append(all.Results, result)
			all.Data = append(all.Data, one.response.GetData()...)
		}
		return all, nil
	}
}

// fetchExchange is the handler's end of a stream with one request. It merges the responses.
type fetchExchange struct {
	grpc.ServerStream // nil; the handler only sends and receives

	ctx      context.Context
	request  *kvdv1.FetchRequest // nil once it has been received
	response kvdv1.FetchResponse
}

func (e *fetchExchange) Context() context.Context { return e.ctx }

func (e *fetchExchange) RecvMsg(m any) error {
	if e.request == nil {
		return io.EOF
	}
	proto.Merge(m.(proto.Message), e.request)
	e.request = nil
	return nil
}

func (e *fetchExchange) SendMsg(m any) error {
	if encoded, ok := m.(mem.BufferSlice); ok {
		defer encoded.Free()
		return proto.UnmarshalOptions{Merge: true}.Unmarshal(encoded.Materialize(), &e.response)
	}
	proto.Merge(&e.response, m.(proto.Message))
	return nil
}

// peerFetch is a node's end of Cache.Fetch. It sends one request, and keeps the stream open while it
// READs the slots that the responses name.
type peerFetch struct{ clientStream }

func (f peerFetch) SendMsg(m any) error {
	return errors.Join(f.clientStream.SendMsg(m), f.CloseSend())
}

// peerFetchHandler is the other end of a peerFetch.
type peerFetchHandler struct{ grpc.ServerStream }

func (h peerFetchHandler) RecvMsg(m any) error {
	err := h.ServerStream.RecvMsg(m)
	if errors.Is(err, io.EOF) {
		<-h.Context().Done()
	}
	return err
}

func (h peerFetchHandler) SendMsg(m any) error {
	var e fetchExchange
	if err := e.SendMsg(m); err != nil {
		return err
	}
	return h.ServerStream.SendMsg(&e.response)
}
