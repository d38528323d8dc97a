package main

import (
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
)

// A reader is a process that simulates a data loader's worker. Whatever the source, it reads a
// batch into memory that it reuses and then verifies every byte. It receives a readerConfig and
// then lists of samples on standard input, and answers each list with its readCounts.
type readerConfig struct {
	Source    string   // files, valkey, s3, or a kvd transport
	Method    string   // listed, or empty for the source's default
	Addresses []string // location of Source: a directory, a URL or server addresses
	Namespace string
	Batch     int
	Data      *dataset
	Keys      int // the number of samples, which may exceed Data.Files

	servers []int // processes whose CPU time is reported
}

type reader struct {
	readerConfig
	sdk    *client.Client
	valkey *redis.Client
	listed map[string]client.Item

	region       []byte
	keys, values [][]byte // keys and values of the current batch
}

func runReader(ctx context.Context, in *gob.Decoder, out *gob.Encoder) error {
	var r reader
	if err := in.Decode(&r.readerConfig); err != nil {
		return err
	}
	r.Data.init()
	r.region = make([]byte, r.Batch*r.Data.MaxSize+valkeyTrailer)
	r.keys = make([][]byte, r.Batch)
	r.values = make([][]byte, r.Batch)
	read, err := r.connect(ctx)
	if err != nil {
		return err
	}
	return serveRequests(in, out, func(samples []int) (readCounts, error) {
		before := r.stats()
		err := r.readAll(ctx, samples, read)
		s := r.stats().Sub(before)
		return readCounts{OneSided: s.Chunks.OneSided, RPCBytes: s.ChunkRPCBytes}, err
	})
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
	if r.sdk == nil {
		return client.Stats{}
	}
	return r.sdk.Stats()
}

func (r *reader) readAll(ctx context.Context, samples []int, read func(context.Context) error) error {
	for batch := range slices.Chunk(samples, r.Batch) {
		r.keys = r.keys[:len(batch)]
		free := r.region
		for n, i := range batch {
			size := r.Data.size(i)
			r.keys[n] = r.Data.appendKey(r.keys[n][:0], i)
			r.values[n] = free[:size]
			free = free[size:]
		}
		err := read(ctx)
		for n := 0; n < len(batch) && err == nil; n++ {
			err = r.Data.verify(batch[n], r.values[n])
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// connect returns a function that reads r.keys and either fills or replaces r.values.
func (r *reader) connect(ctx context.Context) (read func(context.Context) error, err error) {
	switch r.Source {
	case "files":
		return r.readStreams, nil
	case "s3":
		http.DefaultTransport = &http.Transport{MaxIdleConnsPerHost: r.Batch}
		return r.readConcurrently, nil
	case floorSource:
		return r.connectFloor()
	case "valkey":
		r.valkey = redis.NewClient(&redis.Options{Addr: r.Addresses[0]})
		return r.readPipeline, nil
	}
	r.sdk, err = client.Dial(ctx, client.Config{Endpoints: r.Addresses, Namespace: r.Namespace, Transport: r.Source})
	if err == nil && r.Method == "listed" {
		r.listed = map[string]client.Item{}
		for item, err := range r.sdk.List(ctx, []byte(r.Data.Name+"/"), client.KeysOnly()) {
			if err != nil {
				return nil, err
			}
			r.listed[string(item.Key)] = item
		}
	}
	return r.readKVD, err
}

func (r *reader) readKVD(ctx context.Context) error {
	var results []client.Result
	switch r.Method {
	case "listed":
		items := make([]client.Item, len(r.keys))
		for n, key := range r.keys {
			items[n] = r.listed[string(key)]
		}
		results = r.sdk.GetMany(ctx, items, r.region)
	default:
		results = r.sdk.GetMany(ctx, client.Items(r.keys...), r.region)
	}
	for n := range results {
		r.values[n] = results[n].Value.Data
		if results[n].Err != nil {
			return results[n].Err
		}
	}
	return nil
}

func (r *reader) readStreams(context.Context) error {
	for n := range r.keys {
		if err := r.readStream(n); err != nil {
			return err
		}
	}
	return nil
}

func (r *reader) readConcurrently(context.Context) error {
	var g errgroup.Group
	for n := range r.keys {
		g.Go(func() error { return r.readStream(n) })
	}
	return g.Wait()
}

func (r *reader) readStream(n int) error {
	stream, err := r.open(r.Addresses[0] + string(r.keys[n]))
	if err != nil {
		return err
	}
	_, err = io.ReadFull(stream, r.values[n])
	return errors.Join(err, stream.Close())
}

func (r *reader) open(name string) (io.ReadCloser, error) {
	if r.Source == "files" {
		// os.Open would make five more system calls in an attempt to use the network poller.
		fd, err := syscall.Open(name, syscall.O_RDONLY, 0)
		return os.NewFile(uintptr(fd), name), err
	}
	resp, err := http.Get(name)
	if err != nil {
		return nil, err
	}
	return resp.Body, nil
}

func (r *reader) readPipeline(ctx context.Context) error {
	pipe := r.valkey.Pipeline()
	for n, key := range r.keys {
		// Leave room for the reply's trailing CRLF, so that go-redis needs fewer socket reads. The
		// next value overwrites those two bytes.
		pipe.GetToBuffer(ctx, string(key), r.values[n][:len(r.values[n])+valkeyTrailer])
	}
	_, err := pipe.Exec(ctx)
	return err
}

// readerPool is a set of reader processes with the same configuration.
type readerPool struct {
	readerConfig
	clientGroup
}

// start starts n readers and waits until they are connected. Call stop even if it fails.
func (p *readerPool) start(ctx context.Context, n int) error {
	if err := p.spawn(ctx, n, "epoch-reader", p.readerConfig); err != nil {
		return err
	}
	_, err := p.read(nil)
	return err
}

// epochResult describes one pass over a list of samples.
type epochResult struct {
	samples, bytes int
	readCounts
	took, serverCPU, readerCPU time.Duration
}

func (r *epochResult) add(other epochResult) {
	r.samples += other.samples
	r.bytes += other.bytes
	r.readCounts.add(other.readCounts)
	r.took += other.took
	r.serverCPU += other.serverCPU
	r.readerCPU += other.readerCPU
}

// bandwidth returns bytes per second.
func (r epochResult) bandwidth() float64 { return float64(r.bytes) / r.took.Seconds() }

// perGiB returns the seconds of cpu per GiB read.
func (r epochResult) perGiB(cpu time.Duration) float64 {
	return cpu.Seconds() / float64(max(r.bytes, 1)) * (1 << 30)
}

func (r epochResult) rate() float64 { return float64(r.samples) / r.took.Seconds() }

// hitPercent returns the percentage of samples served by one-sided reads. It assumes that each
// sample consists of one chunk.
func (r epochResult) hitPercent() float64 { return 100 * float64(r.OneSided) / float64(r.samples) }

// read gives each reader a consecutive share of samples and waits for all of them.
func (p *readerPool) read(samples []int) (epochResult, error) {
	r := epochResult{samples: len(samples), bytes: p.Data.totalSize(samples)}
	serversBefore, _ := cpuTime(p.servers)
	readersBefore, _ := cpuTime(p.pids())
	start := time.Now()
	n := len(p.clientGroup)
	counts, err := callClients[readCounts](p.clientGroup, func(i int) any { return samples[i*len(samples)/n : (i+1)*len(samples)/n] })
	if err != nil {
		return r, fmt.Errorf("%s: %w", p.Source, err)
	}
	r.took = time.Since(start)
	serversAfter, _ := cpuTime(p.servers)
	readersAfter, _ := cpuTime(p.pids())
	r.serverCPU = serversAfter - serversBefore
	r.readerCPU = readersAfter - readersBefore
	for _, count := range counts {
		r.readCounts.add(count)
	}
	return r, nil
}
