package conn

import (
	"context"
	"errors"
	"fmt"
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

// ErrOriginTimeout ends a request whose node has been waiting for the origin for too long. Another node
// would only wait for the same origin.
var ErrOriginTimeout = fmt.Errorf("%w: %w", kvd.ErrOriginUnavailable, context.DeadlineExceeded)

// CacheCall is one request to a node's Cache service. The request does not time out while the node
// keeps sending heartbeats, unless it has an origin timeout.
type CacheCall struct {
	ctx       context.Context
	client    kvdv1.CacheClient
	revisions kvdv1.RevisionsClient
	fetches   *fetchStreams
	silence   time.Duration
	watchdog  *watchdog

	originTimeout time.Duration
	progressed    time.Time // when the node last sent more than a heartbeat
}

// CallCache runs f and classifies its error. The call fails if the node sends nothing for the given
// duration. If originTimeout is not zero, a lookup, read or listing also fails if the node sends only heartbeats
// for that long.
func (r *Remote) CallCache(ctx context.Context, silence, originTimeout time.Duration, f func(*CacheCall) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	call := &CacheCall{
		ctx:           ctx,
		client:        r.Cache,
		revisions:     r.Revisions,
		fetches:       &r.fetches,
		silence:       silence,
		watchdog:      newWatchdog(r, silence, cancel),
		originTimeout: originTimeout,
		progressed:    time.Now(),
	}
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

// noteResponse returns ErrOriginTimeout if the node has shown no progress for the origin timeout.
func (c *CacheCall) noteResponse(isProgress bool) error {
	switch {
	case c.originTimeout == 0:
	case isProgress:
		c.progressed = time.Now()
	case time.Since(c.progressed) >= c.originTimeout:
		return ErrOriginTimeout
	}
	return nil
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
			err = c.noteResponse(false)
		}
		return resp, err
	})
	if err == nil && len(resp.GetResults()) != len(req.GetKeys()) {
		err = errMalformed
	}
	return resp, err
}

// Browse passes the pages of the origin's listing to yield until that returns false. The time that
// yield takes does not count as silence. It calls scanning when a heartbeat shows that a scan has advanced.
func (c *CacheCall) Browse(req *kvdv1.BrowseRequest, scanning func(), yield func(*kvdv1.BrowseResponse) bool) error {
	stream, err := c.client.Browse(c.ctx, req)
	if err != nil {
		return err
	}
	var scanned uint64
	for {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		c.watchdog.Stop()
		isPage := len(resp.GetItems()) > 0 || resp.GetDone()
		if isPage && (!yield(resp) || resp.GetDone()) {
			return nil
		}
		advanced := resp.GetScannedPages() > scanned
		if advanced {
			scanned = resp.GetScannedPages()
			scanning()
		}
		if err := c.noteResponse(isPage || advanced); err != nil {
			return err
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
	return receive(c, func() (*kvdv1.GetVersioningResponse, error) {
		resp, err := stream.Recv()
		if err == nil {
			err = c.noteResponse(resp.GetDone())
		}
		return resp, err
	})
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
