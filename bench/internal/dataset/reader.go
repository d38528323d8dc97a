package dataset

import (
	"context"
	"encoding/gob"
	"fmt"
	"io"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/test/framework/daemon"
)

func init() {
	for _, request := range []harness.Request{Connect{}, ReadSamples{}, ReadFile{}, WriteFile{}, AwaitNodes{}} {
		gob.Register(request)
	}
}

// A reader simulates a data loader's worker. Whatever the source, it reads a batch into memory that
// it reuses and then verifies every byte.
type reader struct {
	source       sampleSource
	region       []byte
	keys, values [][]byte // of the current batch
}

func (r *reader) readBatch(ctx context.Context, samples []int) error {
	free := r.region
	for n, i := range samples {
		size := sampleSize(i)
		r.keys[n] = appendKey(r.keys[n][:0], i)
		r.values[n] = free[:size]
		free = free[size:]
	}
	if err := r.source.readBatch(ctx, r.keys[:len(samples)], r.values[:len(samples)]); err != nil {
		return err
	}
	for n, i := range samples {
		if err := verifySample(i, r.values[n]); err != nil {
			return err
		}
	}
	return nil
}

// Connect is the request that makes a worker a reader. It must precede the other requests.
type Connect struct {
	Source    Source
	Addresses []string // a directory, the URL of an S3 server, or the addresses of other servers
	Batch     int      // the number of samples to request at once

	// These apply only to kvd.
	URL       string // default: harness.BucketURL
	Revision  string // default: a new listing
	Transport string
	Writable  bool
}

// Run implements harness.Request.
func (c Connect) Run(ctx context.Context, s *harness.WorkerState) (any, error) {
	source, err := c.dial(ctx)
	if err != nil {
		return nil, err
	}
	r := &reader{
		source: source,
		region: make([]byte, c.Batch*maxSampleSize+ValkeyTrailer),
		keys:   make([][]byte, c.Batch),
		values: make([][]byte, c.Batch),
	}
	clear(r.region) // in a virtual machine, the first touch of a page costs more than reading into it
	s.Client = r
	return nil, nil
}

// ReadSamples is a request to read samples in the given order.
type ReadSamples struct{ Samples []int }

// Run implements harness.Request.
func (req ReadSamples) Run(ctx context.Context, s *harness.WorkerState) (any, error) {
	r := s.Client.(*reader)
	for batch := range slices.Chunk(req.Samples, len(r.keys)) {
		if err := r.readBatch(ctx, batch); err != nil {
			return nil, err
		}
	}
	return nil, nil
}

// ReadEpoch gives each reader a consecutive share of the samples, and waits for all of them.
func ReadEpoch(readers harness.Workers, samples []int) error {
	boundary := func(i int) int { return i * len(samples) / len(readers) }
	return readers.DoEach(func(i int) harness.Request { return ReadSamples{samples[boundary(i):boundary(i+1)]} })
}

// ReadFile is a request to read a range of a large file. Valkey does not support it.
type ReadFile struct {
	File           File
	Offset, Length int64
	Parts          int // if set, the range is read in this many parts at once
}

// Run implements harness.Request.
func (req ReadFile) Run(ctx context.Context, s *harness.WorkerState) (any, error) {
	source := s.Client.(*reader).source.(fileSystem)
	parts := int64(max(req.Parts, 1))
	boundary := func(i int64) int64 { return req.Offset + i*req.Length/parts }
	var g errgroup.Group
	for i := range parts {
		offset := boundary(i)
		length := boundary(i+1) - offset
		read := func(w io.Writer) error { return source.copyRange(ctx, w, req.File.Key, offset, length) }
		g.Go(func() error { return req.File.Verify(offset, length, read) })
	}
	return nil, g.Wait()
}

// WriteFile is a request to store a large file. Valkey does not support it.
type WriteFile struct{ File File }

// Run implements harness.Request.
func (req WriteFile) Run(ctx context.Context, s *harness.WorkerState) (any, error) {
	source := s.Client.(*reader).source.(fileSystem)
	if err := source.store(ctx, req.File); err != nil {
		return nil, fmt.Errorf("write %s: %w", req.File.Key, err)
	}
	return nil, nil
}

// AwaitNodes is a request to wait until a reader of kvd has a one-sided connection to every node.
type AwaitNodes struct{}

// Run implements harness.Request.
func (AwaitNodes) Run(ctx context.Context, s *harness.WorkerState) (any, error) {
	sdk := s.Client.(*reader).source.(kvdSource).sdk
	return nil, daemon.WaitReady(ctx, "the client", nil, func(ctx context.Context) error {
		sdk.ConnectAll(ctx)
		for _, peer := range sdk.Stats().Peers {
			if !peer.Connected || peer.Transport == kvd.TransportGRPC {
				return fmt.Errorf("connect to node %d: %s", peer.NodeID, peer.Reason)
			}
		}
		return nil
	})
}
