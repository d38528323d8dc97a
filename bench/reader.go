package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/diag"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// A reader simulates a data loader's worker. Whatever the source, it reads a batch into memory that
// it reuses and then verifies every byte.
type reader struct {
	source sampleSource
	data   *dataset
	batch  int

	region       []byte
	keys, values [][]byte // of the current batch
}

// readerConfig is the task that connects a worker's reader. The tasks below need it.
type readerConfig struct {
	Source    string   // see dialSource
	Method    string   // listed, or empty for the source's default
	Addresses []string // location of Source: a directory, a URL or server addresses
	Namespace string
	Batch     int
	Data      *dataset
	Keys      int // the number of samples, which may exceed Data.Files

	servers []int // processes whose CPU time is reported
}

func (cfg readerConfig) run(ctx context.Context, s *workerState) (any, error) {
	src, err := dialSource(ctx, cfg)
	if err != nil {
		return nil, err
	}
	s.reader = &reader{
		source: src,
		data:   cfg.Data.init(),
		batch:  cfg.Batch,
		region: make([]byte, cfg.Batch*cfg.Data.MaxSize+valkeyTrailer),
		keys:   make([][]byte, cfg.Batch),
		values: make([][]byte, cfg.Batch),
	}
	clear(s.reader.region) // in a virtual machine, the first touch of a page costs more than reading into it
	return nil, nil
}

var errNotConnected = errors.New("the reader is not connected")

// readSamples is a task that reads samples in order and returns readCounts.
type readSamples struct{ Samples []int }

func (t readSamples) run(ctx context.Context, s *workerState) (any, error) {
	r := s.reader
	if r == nil {
		return nil, errNotConnected
	}
	before := r.stats()
	for batch := range slices.Chunk(t.Samples, r.batch) {
		if err := r.readBatch(ctx, batch); err != nil {
			return nil, err
		}
	}
	used := r.stats().Sub(before)
	return readCounts{OneSided: used.Chunks.OneSided, RPCBytes: used.ChunkRPCBytes}, nil
}

// readCounts says how kvd served some samples.
type readCounts struct {
	OneSided uint64 // chunks that one-sided READs found in memory
	RPCBytes uint64 // data that gRPC carried
}

func (c *readCounts) add(other readCounts) {
	c.OneSided += other.OneSided
	c.RPCBytes += other.RPCBytes
}

func (r *reader) stats() client.Stats {
	if kvd, ok := r.source.(kvdSource); ok {
		return kvd.sdk.Stats()
	}
	return client.Stats{}
}

func (r *reader) readBatch(ctx context.Context, samples []int) error {
	free := r.region
	for n, i := range samples {
		size := r.data.size(i)
		r.keys[n] = r.data.appendKey(r.keys[n][:0], i)
		r.values[n] = free[:size]
		free = free[size:]
	}
	if err := r.source.readBatch(ctx, r.keys[:len(samples)], r.values[:len(samples)]); err != nil {
		return err
	}
	for n, i := range samples {
		if err := r.data.verify(i, r.values[n]); err != nil {
			return err
		}
	}
	return nil
}

// readFile is a task that reads and verifies a range of a large file, from a source that has files.
type readFile struct {
	File           largeFile
	Offset, Length int64
}

func (t readFile) run(ctx context.Context, s *workerState) (any, error) {
	verifier := &fileVerifier{file: t.File, offset: t.Offset}
	if err := s.reader.source.(fileSystem).copyRange(ctx, verifier, t.File.Key, t.Offset, t.Length); err != nil {
		return nil, fmt.Errorf("read %s: %w", t.File.Key, err)
	}
	if got := verifier.offset - t.Offset; got != t.Length {
		return nil, fmt.Errorf("read %s: got %d bytes, want %d", t.File.Key, got, t.Length)
	}
	return nil, nil
}

// writeFile is a task that stores a large file in the reader's source.
type writeFile struct{ File largeFile }

func (t writeFile) run(ctx context.Context, s *workerState) (any, error) {
	if err := s.reader.source.(fileSystem).store(ctx, t.File); err != nil {
		return nil, fmt.Errorf("write %s: %w", t.File.Key, err)
	}
	return nil, nil
}

// awaitNodes is a task that waits until a reader of kvd has a one-sided connection to every node.
type awaitNodes struct{}

func (awaitNodes) run(ctx context.Context, s *workerState) (any, error) {
	ctx, cancel := context.WithTimeout(ctx, connectAllTimeout)
	defer cancel()
	if kvd, ok := s.reader.source.(kvdSource); ok {
		diag.ConnectAll(ctx, kvd.sdk)
	}
	for start := time.Now(); ; {
		peers := s.reader.stats().Peers
		i := slices.IndexFunc(peers, func(p client.PeerStats) bool {
			return !p.Connected || p.Transport == client.TransportGRPC
		})
		if i < 0 {
			return nil, nil
		}
		if !syncutil.Sleep(ctx, 10*time.Millisecond+time.Since(start)/8) {
			return nil, fmt.Errorf("connect to node %d: %s: %w", peers[i].NodeID, peers[i].Reason, ctx.Err())
		}
	}
}
