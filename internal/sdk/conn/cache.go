package conn

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

// minFetchRate is the transfer rate, in bytes per second, assumed when computing the timeout for
// receiving chunks.
const minFetchRate = 256 << 10

var errMalformed = errors.New("the node's cache response does not match the request")

// CacheCall is one request to a node's Cache service. The request does not time out while the node
// keeps sending heartbeats.
type CacheCall struct {
	ctx       context.Context
	client    kvdv1.CacheClient
	revisions kvdv1.RevisionsClient
	fetches   *fetchStreams
	silence   time.Duration
	watchdog  *watchdog
}

// CallCache runs f and classifies its error. The call fails if the node sends nothing for the given
// duration.
func (r *Remote) CallCache(ctx context.Context, silence time.Duration, f func(*CacheCall) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	call := &CacheCall{ctx, r.Cache, r.Revisions, &r.fetches, silence, newWatchdog(r, silence, cancel)}
	defer call.watchdog.Stop()
	err := f(call)
	if err != nil && ctx.Err() != nil {
		return timedOut(r.Addr)
	}
	if errors.Is(err, kvd.ErrOrigin) { // the outcome of a job, which is already converted
		return err
	}
	return FromRPC(r.Addr, err)
}

// receive returns the stream's first response that is not a heartbeat.
func receive[T interface{ GetDone() bool }](c *CacheCall, recv func() (T, error)) (T, error) {
	for {
		resp, err := recv()
		if err != nil || resp.GetDone() {
			return resp, err
		}
		c.watchdog.Reset(c.silence)
	}
}

// Describe returns one result per key. It calls waiting for each heartbeat.
func (c *CacheCall) Describe(req *kvdv1.DescribeRequest, waiting func()) (*kvdv1.DescribeResponse, error) {
	stream, err := c.client.Describe(c.ctx, req)
	if err != nil {
		return nil, err
	}
	resp, err := receive(c, func() (*kvdv1.DescribeResponse, error) {
		resp, err := stream.Recv()
		if err == nil && !resp.GetDone() {
			waiting()
		}
		return resp, err
	})
	if err == nil && len(resp.GetResults()) != len(req.GetKeys()) {
		err = errMalformed
	}
	return resp, err
}

// Browse passes the pages of the origin's listing to yield until that returns false. The time that
// yield takes does not count as silence.
func (c *CacheCall) Browse(req *kvdv1.BrowseRequest, yield func(*kvdv1.BrowseResponse) bool) error {
	stream, err := c.client.Browse(c.ctx, req)
	if err != nil {
		return err
	}
	for {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		c.watchdog.Stop()
		if !yield(resp) || resp.GetDone() {
			return nil
		}
		c.watchdog.Reset(c.silence)
	}
}

// GetVersioning returns the node's answer.
func (c *CacheCall) GetVersioning(req *kvdv1.GetVersioningRequest) (*kvdv1.GetVersioningResponse, error) {
	stream, err := c.client.GetVersioning(c.ctx, req)
	if err != nil {
		return nil, err
	}
	return receive(c, stream.Recv)
}

// RunJob passes each state of a job, including the final one, to progress. It returns the last response.
func (c *CacheCall) RunJob(req *kvdv1.RunJobRequest, progress func(*kvdv1.Job)) (*kvdv1.RunJobResponse, error) {
	stream, err := c.revisions.RunJob(c.ctx, req)
	if err != nil {
		return nil, err
	}
	return receive(c, func() (*kvdv1.RunJobResponse, error) {
		resp, err := stream.Recv()
		if resp.GetJob() != nil {
			progress(resp.GetJob())
		}
		return resp, err
	})
}

// StartJob is like RunJob, but returns once the node has accepted the request.
func (c *CacheCall) StartJob(req *kvdv1.RunJobRequest) error {
	stream, err := c.revisions.RunJob(c.ctx, req)
	if err == nil {
		_, err = stream.Recv()
	}
	return err
}

// Revisions makes a unary request to the node's Revisions service.
func (c *CacheCall) Revisions(rpc func(context.Context, kvdv1.RevisionsClient) error) error {
	return rpc(c.ctx, c.revisions)
}

func totalSize(parts [][]byte) (n int) {
	for _, p := range parts {
		n += len(p)
	}
	return n
}

// scatterCodec copies FetchResponse.data from gRPC's frames directly to a [][]byte.
type scatterCodec struct{ encoding.CodecV2 }

var scatterOption = grpc.ForceCodecV2(scatterCodec{encoding.GetCodecV2(grpcproto.Name)})

func (c scatterCodec) Unmarshal(data mem.BufferSlice, v any) error {
	parts, ok := v.([][]byte)
	if !ok {
		return c.CodecV2.Unmarshal(data, v)
	}
	r := data.Reader()
	defer func() { _ = r.Close() }()
	size := totalSize(parts)
	skip := 1 + protowire.SizeVarint(uint64(size)) // the field's tag and length
	if data.Len() != skip+size {
		return errMalformed
	}
	if _, err := r.Discard(skip); err != nil {
		return err
	}
	for _, p := range parts {
		if _, err := io.ReadFull(r, p); err != nil {
			return err
		}
	}
	return nil
}
