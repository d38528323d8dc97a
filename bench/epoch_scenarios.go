package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/test/seaweed"
)

var epochScenarios = []struct {
	name, summary string
	run           func(*epochBench, context.Context) error
}{
	{"direct", "first and later epochs, in memory and not, compared with reading an origin like S3", (*epochBench).direct},
	{"second", "the second epoch over TCP, compared with later ones, on nodes that prefault their memory",
		(*epochBench).second},
	{"resident", "compare cache warming with cp, and in-memory epochs with local files and Valkey",
		(*epochBench).resident},
	{"small", "like resident, with 1 KiB samples", func(o *epochBench, ctx context.Context) error {
		return o.otherSize(ctx, "1 KiB", o.small("small"))
	}},
	{"large", "like resident, with 3 MiB samples", func(o *epochBench, ctx context.Context) error {
		return o.otherSize(ctx, "3 MiB", o.dataset("large", o.size/4, 3*mib, 3*mib))
	}},
	{"overflow", "three epochs over a dataset four times the size of the cache memory", (*epochBench).overflow},
	{"fit", "share of hits when the disk tier holds 80% of a dataset of 16 MiB shards", (*epochBench).fit},
	{"disk", "a dataset four times the size of the cache memory, compared with fio", (*epochBench).disk},
	{"first", "first epochs from an origin like S3, compared with copying with s5cmd", (*epochBench).coldEpochs},
	{"object", "the first read of one large object from that origin, compared with boto3", (*epochBench).coldObject},
	{"slow", "epochs while one node runs for 5% of the time", (*epochBench).slowNode},
	{"zipf", "skewed reads of a dataset four times the cache memory, compared with simulated LRU", (*epochBench).zipf},
	{"cold", "16 readers of the same uncached S3 objects, compared with direct reads from S3", (*epochBench).cold},
	{"scale", "compare a dataset of --keys 1 KiB samples with one of 20,000", (*epochBench).scale},
	{"listing", "list --keys generated S3 objects with 30 ms per request, compared with one sequential lister",
		(*epochBench).listing},
	{"hung", "32 MiB puts beside 64 readers of a hung origin, compared with an idle cluster", (*epochBench).hung},
	{"outage", "a cold epoch through an outage of the origin that lasts a minute", (*epochBench).outage},
	{"limited", "warm a dataset from an origin that accepts 300 requests per second", (*epochBench).limited},
}

func (o *epochBench) images() *dataset {
	return o.dataset("images", o.size, minSampleBytes, maxSampleBytes)
}

func (o *epochBench) small(name string) *dataset {
	return o.dataset(name, smallFiles<<10, 1<<10, 1<<10)
}

func (o *epochBench) warm(ctx context.Context, c *epochCluster) (epochResult, error) {
	start := time.Now()
	p, err := c.sdk.Warm(ctx, []byte(c.data.Name+"/"), client.WarmOptions{})
	r := epochResult{samples: int(p.Objects), bytes: int(p.Bytes), took: time.Since(start)}
	o.record(c.data.Name+": warm", r)
	syscall.Sync()
	r.took = time.Since(start)
	o.record(c.data.Name+": warm + sync", r)
	return r, err
}

// residentRates holds the throughputs, in samples per second, for a dataset that fits in memory.
type residentRates struct {
	warm, cp, shm, files, tcp, valkey, listedTCP, floor float64
	overTCP                                             epochResult
}

func (o *epochBench) measureResident(ctx context.Context, d *dataset) (r residentRates, err error) {
	c, err := o.cacheFiles(ctx, d)
	if err != nil {
		return r, err
	}
	dir, err := o.tempDir()
	if err != nil {
		return r, err
	}
	start := time.Now()
	if out, err := exec.CommandContext(
		ctx, "cp", "-r", "--reflink=never", filepath.Join(o.root, d.Name), dir,
	).CombinedOutput(); err != nil {
		return r, fmt.Errorf("cp: %w: %s", err, out)
	}
	syscall.Sync()
	copied := epochResult{took: time.Since(start), samples: d.Files, bytes: d.totalSize(o.rng.Perm(d.Files))}
	o.record(d.Name+": cp -r + sync", copied)
	warmed, err := o.warm(ctx, c)
	if err = errors.Join(err, os.RemoveAll(dir)); err != nil {
		return r, err
	}
	valkey, err := o.startValkey(ctx, d)
	if err != nil {
		return r, err
	}
	floor, err := o.startFloor(d, false)
	if err != nil {
		return r, err
	}
	sources := []readerConfig{
		c.readers("shm", ""), d.readers("files", "", o.root), c.readers("tcp", ""), d.readers("valkey", "", valkey),
		c.readers("shm", "listed"), c.readers("tcp", "listed"), d.readers(floorSource, "", floor),
	}
	epochs, err := o.compare(ctx, o.readers, sources...)
	if err != nil {
		return r, err
	}
	return residentRates{
		warm:      warmed.rate(),
		cp:        copied.rate(),
		shm:       epochs[0].rate(),
		files:     epochs[1].rate(),
		tcp:       epochs[2].rate(),
		valkey:    epochs[3].rate(),
		listedTCP: epochs[5].rate(),
		floor:     epochs[6].rate(),
		overTCP:   epochs[2],
	}, nil
}

func (o *epochBench) resident(ctx context.Context) error {
	r, err := o.measureResident(ctx, o.images())
	if err == nil {
		o.residentTCP = r.overTCP
		o.add(measured("warm + sync", r.warm/r.cp, "of cp -r + sync"),
			measured("resident epoch over shm", r.shm/r.files, "of the page cache"),
			measured("resident epoch over TCP", r.tcp/r.valkey, "of Valkey"),
			measured("resident epoch over TCP with listed items", r.listedTCP/r.valkey, "of Valkey"),
			measured("floor: epoch over bare TCP", r.floor/r.valkey, "of Valkey"))
	}
	return err
}

// otherSize measures in-memory epochs for an additional sample size.
func (o *epochBench) otherSize(ctx context.Context, size string, d *dataset) error {
	r, err := o.measureResident(ctx, d)
	if err == nil {
		o.add(measured("epoch of "+size+" samples over shm", r.shm/r.files, "of the page cache"),
			measured("epoch of "+size+" samples over TCP", r.tcp/r.valkey, "of Valkey"))
	}
	return err
}

// undersized starts a warmed cluster whose arenas add up to a quarter of the dataset.
func (o *epochBench) undersized(ctx context.Context) (*epochCluster, error) {
	c, err := o.cacheFiles(ctx, o.images(), fmt.Sprintf("--arena-size=%d", o.size/4/kvdNodes))
	if err == nil {
		_, err = c.sdk.Warm(ctx, []byte(c.data.Name+"/"), client.WarmOptions{})
		syscall.Sync()
	}
	return c, err
}

func (o *epochBench) overflow(ctx context.Context) error {
	c, err := o.undersized(ctx)
	if err != nil {
		return err
	}
	next := o.shuffled(c.data, c.data.Files)
	r, err := o.passes(ctx, "overflow", o.readers, c.readers("tcp", ""), next(), next(), next())
	if err != nil {
		return err
	}
	o.add(measured("overflow: one-sided hits in epoch 3", r.hitPercent(), "%"))
	if o.residentTCP.bytes == 0 {
		return nil
	}
	o.add(measured("overflow: rate of epoch 3", r.rate()/o.residentTCP.rate(), "of resident over TCP"))
	floor, err := o.startFloor(c.data, true)
	if err != nil {
		return err
	}
	if r, err = o.passes(ctx, "overflow", o.readers, c.data.readers(floorSource, "", floor), next(), next()); err == nil {
		o.add(measured("floor: files over bare TCP", r.rate()/o.residentTCP.rate(), "of resident over TCP"))
	}
	return err
}

func (o *epochBench) zipf(ctx context.Context) error {
	c, err := o.undersized(ctx)
	if err != nil {
		return err
	}
	trace := zipfTrace(o.rng, c.data.Files, 8*c.data.Files)
	warmup := 6 * c.data.Files
	r, err := o.passes(ctx, "zipf", o.readers, c.readers("shm", ""), trace[:warmup], trace[warmup:])
	if err == nil {
		o.add(measured("zipf: one-sided hits",
			r.hitPercent()-lruHitPercent(c.data, trace, warmup, int(o.size/4)), "points above LRU"))
	}
	return err
}

func (o *epochBench) cold(ctx context.Context) error {
	const readers = 16
	dir, err := o.tempDir()
	if err = errors.Join(err, findServer(ctx, "weed", "seaweedfs")); err != nil {
		return err
	}
	s3, err := seaweed.Start(ctx, dir)
	if err != nil {
		return err
	}
	o.cleanup(s3.Stop)
	d := o.dataset("cold", o.size/4, minSampleBytes, maxSampleBytes)
	if err := d.each(func(key string, data []byte) error { return s3.Put(ctx, key, data) }); err != nil {
		return err
	}
	order := o.rng.Perm(d.Files)
	direct, err := o.passes(ctx, "direct", o.readers, d.readers("s3", "", s3.URL("")), order)
	if err != nil {
		return err
	}
	var served atomic.Int64
	proxy := s3.Proxy(func(resp *http.Response) error {
		if resp.Request.Method == http.MethodGet {
			served.Add(resp.ContentLength)
		}
		return nil
	})
	o.cleanup(proxy.Close)
	c, err := o.startCluster(ctx, d, "s3://"+seaweed.Bucket+"?anonymous=true&endpoint="+proxy.URL)
	if err != nil {
		return err
	}
	if _, err = o.passes(ctx, "cold", readers, c.readers("shm", ""), slices.Repeat(order, readers)); err == nil {
		o.add(cost("cold: bytes sent by the origin", float64(served.Load())/float64(direct.bytes), "of the dataset"))
	}
	return err
}

// scale gives each dataset its own cluster, so that their epochs can alternate.
func (o *epochBench) scale(ctx context.Context) error {
	var sources []readerConfig
	for _, keys := range []int{smallFiles, o.keys} {
		c, err := o.cacheFiles(ctx, o.small(fmt.Sprint(keys, "-keys")))
		if err != nil {
			return err
		}
		// Use symbolic links to one directory to avoid creating millions of files. kvd still caches
		// every key separately.
		for i := 1; i*smallFiles < keys; i++ {
			if err := os.Symlink("0", filepath.Join(o.root, c.data.Name, fmt.Sprint(i))); err != nil {
				return err
			}
		}
		if _, err := o.warm(ctx, c); err != nil {
			return err
		}
		for _, transport := range []string{"shm", "tcp"} {
			source := c.readers(transport, "")
			source.Keys = keys
			sources = append(sources, source)
		}
	}
	epochs, err := o.compare(ctx, o.readers, sources...)
	if err == nil {
		o.add(cost("scale: time per sample over shm", epochs[0].rate()/epochs[2].rate(), "of 20,000 keys"),
			cost("scale: time per sample over TCP", epochs[1].rate()/epochs[3].rate(), "of 20,000 keys"))
	}
	return err
}
