// Package epoch measures epochs on one host, where the network is free and the CPUs are the limit.
package epoch

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/redis/go-redis/v9"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const (
	readerProcesses = 8
	batchSize       = 64
	// overcommit is the size of the dataset divided by the nodes' memory, when it is not to fit.
	overcommit = 4
)

// The ways in which an epoch is read.
const (
	directS3   = "direct S3"
	byDefault  = "default settings"
	withMemory = "with --memory"
	pageCache  = "the page cache"
	valkey     = "Valkey"
	overShm    = "shared memory"
	overTCP    = "TCP"
	fromDrives = "mostly from the drives"
)

type benchmark struct {
	samples, rounds int
	rng             *rand.Rand
}

// Command returns the command "bench epoch".
func Command() *cobra.Command {
	b := &benchmark{rng: rand.New(rand.NewPCG(harness.Seed, 0))}
	cmd := &cobra.Command{Use: "epoch", Short: "How fast is an epoch on one host?"}
	harness.CountVar(cmd.Flags(), &b.samples, "samples", 6000, "number of samples, of 55-165 KiB each")
	harness.CountVar(cmd.Flags(), &b.rounds, "rounds", 3, "number of epochs per system")
	return harness.Command(cmd,
		harness.Scenario{Name: "first", Summary: "an empty cache, against direct S3", Run: b.first},
		harness.Scenario{Name: "later", Summary: "a full cache, also against the page cache and Valkey", Run: b.later})
}

func connect(source dataset.Source, addresses ...string) dataset.Connect {
	return dataset.Connect{Source: source, Addresses: addresses, Batch: batchSize}
}

func connectKVD(nodes harness.Servers, transport string) dataset.Connect {
	c := connect(dataset.KVD, nodes.Addresses...)
	c.Transport = transport
	return c
}

// read reads an epoch in a new order, and returns its rate in MiB/s.
func (b *benchmark) read(readers harness.Workers) (float64, error) {
	order := b.rng.Perm(b.samples)
	syscall.Sync() // keeps earlier writes out of the measurement
	return harness.Throughput(dataset.Size(b.samples), func() error { return dataset.ReadEpoch(readers, order) })
}

func (b *benchmark) first(ctx context.Context, r *harness.Run) error {
	if err := dataset.Write(r.Dir, b.samples); err != nil {
		return err
	}
	bucket := r.StartBucket(s3test.Dir(r.Dir))
	ways := []string{byDefault, directS3, withMemory}
	rates, err := harness.Alternate(b.rounds, ways, func(way string) (rate float64, err error) {
		err = r.Sub(func(r *harness.Run) error {
			rate, err = b.readCold(ctx, r, way, bucket)
			return err
		})
		return rate, err
	})
	if err != nil {
		return err
	}
	for _, way := range []string{byDefault, withMemory} {
		task := "First epoch, " + way
		r.Add(task, harness.KVD, "MiB/s", rates[way]...)
		r.Add(task, directS3, "MiB/s", rates[directS3]...)
	}
	r.Describe("--memory", b.memory())
	return nil
}

// memory returns a node's --memory, which leaves room for its share of the dataset.
func (b *benchmark) memory() string {
	return fmt.Sprint((harness.GiB+dataset.Size(b.samples)/harness.Nodes)/harness.MiB, "MiB")
}

// readCold is like read with new readers and, for kvd, new nodes.
func (b *benchmark) readCold(ctx context.Context, r *harness.Run, way string, bucket *s3test.Server) (float64, error) {
	source := connect(dataset.S3, bucket.URL)
	if way != directS3 {
		args := []string{"--store=" + bucket.BucketURL(harness.Bucket)}
		if way == withMemory {
			// Prefaulting is the default with --memory, but the harness turns it off.
			args = append(args, "--memory="+b.memory(), "--prefault")
		}
		nodes, err := r.StartKVD(ctx, args...)
		if err != nil {
			return 0, err
		}
		harness.Settle(ctx, nodes.PIDs) // nodes with --memory fault it in after they have started
		source = connectKVD(nodes, "shm")
	}
	readers, err := r.StartWorkers(ctx, readerProcesses, source)
	if err != nil {
		return 0, err
	}
	return b.read(readers)
}

func (b *benchmark) later(ctx context.Context, r *harness.Run) error {
	sources, nodes, err := b.startSources(ctx, r)
	if err != nil {
		return err
	}
	names := slices.Sorted(maps.Keys(sources))
	readers := map[string]harness.Workers{}
	for _, name := range names {
		if readers[name], err = r.StartWorkers(ctx, readerProcesses, sources[name]); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		if _, err := b.read(readers[name]); err != nil { // the first epoch
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	cpuPerGiB := map[string][]float64{}
	rates, err := harness.Alternate(b.rounds, names, func(name string) (rate float64, err error) {
		harness.Settle(ctx, slices.Concat(nodes[overShm], nodes[fromDrives]))
		workers := readers[name]
		pids := slices.Concat(nodes[name], workers.PIDs())
		cpu, err := harness.CPUPerGiB(pids, dataset.Size(b.samples), func() error {
			rate, err = b.read(workers)
			return err
		})
		cpuPerGiB[name] = append(cpuPerGiB[name], cpu)
		return rate, err
	})
	if err != nil {
		return err
	}
	compare := func(way string, baselines ...string) {
		task := "Later epoch, " + way
		r.Add(task, harness.KVD, "MiB/s", rates[way]...)
		for _, baseline := range baselines {
			r.Add(task, baseline, "MiB/s", rates[baseline]...)
		}
	}
	compare(overShm, directS3, pageCache)
	compare(overTCP, directS3, valkey)
	compare(fromDrives, directS3)
	for _, way := range []string{overShm, overTCP} {
		r.Add("CPU time of nodes and readers, "+way, harness.KVD, "s per GiB", cpuPerGiB[way]...)
	}
	return nil
}

// startSources returns each way to read a later epoch, and the process IDs of the nodes that it uses.
func (b *benchmark) startSources(
	ctx context.Context, r *harness.Run,
) (map[string]dataset.Connect, map[string][]int, error) {
	root := filepath.Join(r.Dir, "bucket")
	if err := dataset.Write(root, b.samples); err != nil {
		return nil, nil, err
	}
	bucket := r.StartBucket(s3test.Dir(root))
	storeFlag := "--store=" + bucket.BucketURL(harness.Bucket)
	large, err := r.StartKVD(ctx, storeFlag)
	if err != nil {
		return nil, nil, err
	}
	arenaSize := dataset.Size(b.samples) / overcommit / harness.Nodes
	small, err := r.StartKVD(ctx, storeFlag, fmt.Sprint("--arena-size=", arenaSize))
	if err != nil {
		return nil, nil, err
	}
	for _, nodes := range []harness.Servers{large, small} {
		if _, err := harness.Warm(ctx, nodes.Addresses, harness.BucketURL); err != nil {
			return nil, nil, err
		}
	}
	valkeyAddress, err := b.startValkey(ctx, r)
	if err != nil {
		return nil, nil, err
	}
	sources := map[string]dataset.Connect{
		directS3:   connect(dataset.S3, bucket.URL),
		pageCache:  connect(dataset.Files, root),
		valkey:     connect(dataset.Valkey, valkeyAddress),
		overShm:    connectKVD(large, "shm"),
		overTCP:    connectKVD(large, "tcp"),
		fromDrives: connectKVD(small, "shm"),
	}
	pids := map[string][]int{overShm: large.PIDs, overTCP: large.PIDs, fromDrives: small.PIDs}
	return sources, pids, nil
}

// startValkey returns the address of a server that holds the dataset.
func (b *benchmark) startValkey(ctx context.Context, r *harness.Run) (string, error) {
	server, err := r.StartValkey(ctx)
	if err != nil {
		return "", err
	}
	c := redis.NewClient(&redis.Options{Addr: server.Addresses[0]})
	defer c.Close()
	for i := range b.samples {
		if err := c.Set(ctx, dataset.Key(i), dataset.Sample(i), 0).Err(); err != nil {
			return "", err
		}
	}
	return server.Addresses[0], nil
}
