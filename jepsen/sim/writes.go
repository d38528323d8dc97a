package sim

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// clientWire is a client's connection to a node. It extends the wire type with support for the
// streams KV.Write and Cache.Fetch.
type clientWire struct {
	wire
	actor *actor
}

// NewStream implements grpc.ClientConnInterface.
func (w clientWire) NewStream(
	ctx context.Context, d *grpc.StreamDesc, method string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	switch method {
	case kvdv1.KV_Write_FullMethodName:
		return &writeStream{conn: w, ctx: ctx, results: make(chan *kvdv1.WriteResult)}, nil
	case kvdv1.Cache_Fetch_FullMethodName:
		return &fetchStream{conn: w.wire, ctx: ctx}, nil
	}
	return w.wire.NewStream(ctx, d, method)
}

// writeStream emulates KV.Write by sending each frame as a unary RPC, so that writes are delayed,
// reordered and lost individually. The stream itself never breaks.
type writeStream struct {
	conn    clientWire
	ctx     context.Context
	results chan *kvdv1.WriteResult
}

func (*writeStream) Header() (metadata.MD, error) { return metadata.MD{}, nil }
func (*writeStream) Trailer() metadata.MD         { return nil }
func (*writeStream) CloseSend() error             { return nil }
func (w *writeStream) Context() context.Context   { return w.ctx }

// SendMsg sends each frame as a unary RPC. A message is already encoded if its frames were queued.
func (w *writeStream) SendMsg(m any) error {
	frames := &kvdv1.WriteFrames{}
	if encoded, ok := m.(mem.BufferSlice); !ok {
		proto.Merge(frames, m.(proto.Message))
	} else if err := proto.Unmarshal(encoded.Materialize(), frames); err != nil {
		return err
	}
	for _, frame := range frames.GetFrames() {
		w.send(frame)
	}
	return nil
}

// send may access the actor without locking, because the actor waits for its operation's writes.
func (w *writeStream) send(frame *kvdv1.WriteFrame) {
	// Derive the context from the operation's, because the frame's timeout is rounded up. The
	// simulator needs the exact deadline to fail the RPC just before it; see deadlineMargin.
	ctx, cancel := context.WithTimeout(w.conn.actor.opCtx, time.Duration(frame.GetTimeoutMs())*time.Millisecond)
	go func() {
		defer cancel()
		select {
		case w.results <- w.execute(ctx, frame):
		case <-w.ctx.Done():
		}
	}()
}

func (w *writeStream) execute(ctx context.Context, frame *kvdv1.WriteFrame) *kvdv1.WriteResult {
	result := &kvdv1.WriteResult{Id: frame.GetId()}
	var err error
	kv := kvdv1.NewKVClient(w.conn)
	switch op := frame.GetOp().(type) {
	case *kvdv1.WriteFrame_Put:
		result.Response, err = kv.Put(ctx, op.Put)
	case *kvdv1.WriteFrame_Delete:
		result.Response, err = kv.Delete(ctx, op.Delete)
	case *kvdv1.WriteFrame_Batch:
		result.Response, err = kv.WriteBatch(ctx, op.Batch)
	case *kvdv1.WriteFrame_DeletePage:
		result.Response, err = kv.DeletePage(ctx, op.DeletePage)
	}
	st := status.Convert(err)
	result.Code = uint32(st.Code())
	result.Message = st.Message()
	for _, d := range st.Details() {
		if detail, ok := d.(*kvdv1.ErrorDetail); ok {
			result.Detail = detail
		}
	}
	return result
}

func (w *writeStream) RecvMsg(m any) error {
	select {
	case result := <-w.results:
		m.(*kvdv1.WriteResults).Results = []*kvdv1.WriteResult{result}
		return nil
	case <-w.ctx.Done():
		return status.FromContextError(w.ctx.Err()).Err()
	}
}
