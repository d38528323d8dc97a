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

	"github.com/kvd-io/kvd/client"
)

// A reader is a process that simulates a data loader's worker. Whatever the source, it reads a
// batch into memory that it reuses and then verifies every byte. It receives a readerConfig and
// then lists of samples on standard input, and answers each list with its count of one-sided chunk
// reads.
type readerConfig struct {
	Source    string   // files, valkey, s3, or a kvd transport
	Method    string   // listed, or empty for the source's default
	Addresses []string // location of Source: a directory, a URL or server addresses
	Namespace string
	Batch     int
	Data      *dataset
	Keys      int // the number of samples, which may exceed Data.Files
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
	return serveRequests(in, out, func(samples []int) (uint64, error) {
		before := r.oneSided()
		err := r.readAll(ctx, samples, read)
		return r.oneSided() - before, err
	})
}

func (r *reader) oneSided() uint64 {
	if r.sdk == nil {
		return 0
	}
	return r.sdk.Stats().Chunks.OneSided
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
	case "files", "s3":
		return r.readStreams, nil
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
	for n, key := range r.keys {
		stream, err := r.open(r.Addresses[0] + string(key))
		if err != nil {
			return err
		}
		_, err = io.ReadFull(stream, r.values[n])
		if err = errors.Join(err, stream.Close()); err != nil {
			return err
		}
	}
	return nil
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
	oneSided       uint64
	took           time.Duration
}

func (r epochResult) rate() float64 { return float64(r.samples) / r.took.Seconds() }

// hitPercent returns the percentage of samples served by one-sided reads. It assumes that each
// sample consists of one chunk.
func (r epochResult) hitPercent() float64 { return 100 * float64(r.oneSided) / float64(r.samples) }

// read gives each reader a consecutive share of samples and waits for all of them.
func (p *readerPool) read(samples []int) (epochResult, error) {
	r := epochResult{samples: len(samples), bytes: p.Data.totalSize(samples)}
	start := time.Now()
	n := len(p.clientGroup)
	counts, err := callClients[uint64](p.clientGroup, func(i int) any { return samples[i*len(samples)/n : (i+1)*len(samples)/n] })
	if err != nil {
		return r, fmt.Errorf("%s: %w", p.Source, err)
	}
	r.took = time.Since(start)
	for _, count := range counts {
		r.oneSided += count
	}
	return r, nil
}
