package main

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/redis/go-redis/v9"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/devcluster"
)

const (
	epochNamespace = "dataset"
	smallFiles     = 20_000
)

// epochBench measures cache namespaces under the access patterns of training jobs.
type epochBench struct {
	nodeFlags
	scenarios             []string
	size                  byteSize
	keys, readers, rounds int
	python                string

	*benchRun
	rng         *rand.Rand
	root        string      // the origin directory
	residentTCP epochResult // as measured by the "resident" scenario
	cleanups    []func()    // run when the current scenario ends
}

func newEpoch() *cobra.Command {
	o := &epochBench{size: 2 << 30}
	var names []string
	long := "Runs these scenarios on three local nodes. Unless stated otherwise, " +
		"samples have 55-165 KiB\nand are read in batches of 32.\n\n"
	for _, s := range epochScenarios {
		names = append(names, s.name)
		long = long + fmt.Sprintf("  %-9s %s\n", s.name, s.summary)
	}
	cmd := &cobra.Command{
		Use:   "epoch",
		Short: "Measure training epochs against local files, Valkey and S3",
		Long: long + "\nvalkey-server, s5cmd and weed (SeaweedFS) are taken from PATH or installed " +
			"from conda-forge.\nfio must be on PATH.",
		Example: "  go run ./bench epoch --scenarios resident,overflow --size 512MiB",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := checkScenarios(o.scenarios, names); err != nil {
				return err
			}
			if o.size < 16*mib || o.keys < smallFiles || o.readers < 1 || o.rounds < 1 {
				return fmt.Errorf("--size must be at least 16MiB, --keys at least %d, and --readers and --rounds at least 1",
					smallFiles)
			}
			return o.run(cmd, map[string]string{
				"size": o.size.String(), "readers": fmt.Sprint(o.readers), "keys": fmt.Sprint(o.keys),
				"rounds": fmt.Sprint(o.rounds),
			}, o.measure)
		},
	}
	fs := cmd.Flags()
	fs.StringSliceVar(&o.scenarios, "scenarios", names, "scenarios to run")
	fs.Var(&o.size, "size",
		"size of the dataset; the large, cold, first and slow scenarios use a quarter of it, and direct and object half")
	fs.IntVar(&o.keys, "keys", 2_000_000, "number of keys in the scale and listing scenarios")
	fs.IntVar(&o.readers, "readers", 8, "number of reader processes")
	fs.IntVar(&o.rounds, "rounds", 3,
		"number of epochs per comparison, not counting one warm-up epoch; the median is reported")
	fs.StringVar(&o.python, "python", "python/.venv/bin/python",
		"interpreter with the packages kvd and boto3, for the object scenario")
	o.define(cmd)
	return cmd
}

func (o *epochBench) measure(ctx context.Context, r *benchRun) (err error) {
	o.benchRun = r
	o.rng = rand.New(rand.NewPCG(o.seed, 0))
	o.root = filepath.Join(r.dir, "origin")
	r.report.Columns = []string{
		"measurement", "samples", "samples/s", "MiB/s", "one-sided chunks per sample", "server CPU s/GiB", "reader CPU s/GiB",
	}
	if o.binary, err = kvdBinary(ctx, o.binary, r.dir); err != nil {
		return err
	}
	for _, s := range epochScenarios {
		if !slices.Contains(o.scenarios, s.name) || ctx.Err() != nil {
			continue
		}
		o.logf("running %s", s.name)
		o.recordFailure(s.name, s.run(o, ctx))
		for _, cleanup := range slices.Backward(o.cleanups) {
			cleanup()
		}
		o.cleanups = nil
	}
	return ctx.Err()
}

func (o *epochBench) cleanup(f func()) { o.cleanups = append(o.cleanups, f) }

func (o *epochBench) tempDir() (string, error) {
	dir, err := os.MkdirTemp(o.benchRun.dir, "")
	if err == nil && !o.keep {
		o.cleanup(func() { _ = os.RemoveAll(dir) })
	}
	return dir, err
}

func (o *epochBench) record(name string, r epochResult) {
	o.logf("%s: %.2f s", name, r.took.Seconds())
	o.report.row(name, r.samples, int(r.rate()), int(r.bandwidth()/mib), r.hitPercent()/100,
		r.perGiB(r.serverCPU), r.perGiB(r.readerCPU))
}

func (o *epochBench) dataset(name string, total byteSize, minSize, maxSize int) *dataset {
	return (&dataset{
		Name:    name,
		Files:   int(total) * 2 / (minSize + maxSize),
		MinSize: minSize,
		MaxSize: maxSize,
		Seed:    o.seed,
	}).init()
}

// epochCluster is a cluster with one namespace for a dataset.
type epochCluster struct {
	*devcluster.Cluster
	sdk  *client.Client
	data *dataset

	spec       admin.NamespaceSpec // of the current cache
	namespaces int                 // made by newNamespace
}

func (c *epochCluster) pids() []int { return clusterPIDs(c.Cluster) }

// startCluster starts nodes that cache the given origin URL.
func (o *epochBench) startCluster(
	ctx context.Context, d *dataset, origin string, args ...string,
) (*epochCluster, error) {
	dir, err := o.tempDir()
	if err != nil {
		return nil, err
	}
	url, _, _ := strings.Cut(origin, "?")
	spec := admin.NamespaceSpec{Name: epochNamespace, Origin: url}
	c := &epochCluster{data: d, spec: spec}
	args = append(args, "--store="+origin)
	if c.Cluster, err = o.start(ctx, dir, kvdNodes, kvdShards, args...); err != nil {
		return nil, err
	}
	o.cleanup(func() { _ = c.Kill() })
	if err := touchShards(ctx, c.Cluster, kvdShards); err != nil {
		return nil, err
	}
	if err := createNamespace(ctx, c.Endpoints(), spec); err != nil {
		return nil, err
	}
	if c.sdk, err = client.Dial(ctx, client.Config{Endpoints: c.Endpoints(), Namespace: epochNamespace}); err == nil {
		o.cleanup(func() { _ = c.sdk.Close() })
	}
	return c, err
}

// cacheFiles writes the dataset to the origin directory and starts a cold cluster in front of it.
func (o *epochBench) cacheFiles(ctx context.Context, d *dataset, args ...string) (*epochCluster, error) {
	if err := d.write(o.root); err != nil {
		return nil, err
	}
	syscall.Sync() // keep writeback out of the measurements
	return o.startCluster(ctx, d, "file://"+o.root, args...)
}

// readers returns the configuration of processes that read the dataset from the given source. A
// batch holds about 3.5 MiB, but at most 256 samples.
func (d *dataset) readers(source, method string, addresses ...string) readerConfig {
	batch := min(max(32*maxSampleBytes/d.MaxSize, 2), 256)
	return readerConfig{
		Source:    source,
		Method:    method,
		Addresses: addresses,
		Namespace: epochNamespace,
		Batch:     batch,
		Data:      d,
		Keys:      d.Files,
	}
}

func (c *epochCluster) readers(transport, method string) readerConfig {
	source := c.data.readers(transport, method, c.Endpoints()...)
	source.servers = c.pids()
	return source
}

// findServer makes a program available on PATH, installing it from conda-forge if necessary.
func findServer(ctx context.Context, program, condaPackage string) error {
	path, err := installServer(ctx, "conda-bin.sh", program, condaPackage)
	if err != nil {
		return err
	}
	return os.Setenv("PATH", os.Getenv("PATH")+":"+filepath.Dir(path))
}

// startValkey returns the address of a server that holds the dataset in memory only.
func (o *epochBench) startValkey(ctx context.Context, d *dataset) (string, error) {
	server := &deployment{dir: o.benchRun.dir}
	o.cleanup(server.stop)
	if err := startValkey(ctx, server); err != nil {
		return "", err
	}
	o.report.Settings["valkey"] = server.description
	c := redis.NewClient(&redis.Options{Addr: server.addresses[0]})
	defer c.Close()
	return server.addresses[0], d.each(func(key string, data []byte) error { return c.Set(ctx, key, data, 0).Err() })
}

// shuffled returns a function that generates a random order of n samples for each measurement. For
// tiny samples, the order is repeated or truncated so that a measurement has a useful duration.
func (o *epochBench) shuffled(d *dataset, n int) func() []int {
	length := n
	if d.MaxSize < minSampleBytes {
		length = 10 * smallFiles
	}
	var order []int
	return func() (next []int) {
		for len(order) < length {
			order = append(order, o.rng.Perm(n)...)
		}
		next, order = order[:length], order[length:]
		return next
	}
}

// compare measures the sources in turn, round after round, and returns their median epochs.
// Sources with the same number of samples read them in the same order.
func (o *epochBench) compare(ctx context.Context, readers int, sources ...readerConfig) ([]epochResult, error) {
	pools := make([]readerPool, len(sources))
	results := make([][]epochResult, len(sources))
	for i, source := range sources {
		pools[i].readerConfig = source
		defer pools[i].stop()
		if err := pools[i].start(ctx, readers); err != nil {
			return nil, err
		}
	}
	shufflers := map[int]func() []int{}
	for _, source := range sources {
		shufflers[source.Keys] = o.shuffled(source.Data, source.Keys)
	}
	for range 1 + o.rounds {
		orders := map[int][]int{}
		for i, source := range sources {
			if orders[source.Keys] == nil {
				orders[source.Keys] = shufflers[source.Keys]()
			}
			r, err := pools[i].read(orders[source.Keys])
			if err != nil {
				return nil, err
			}
			results[i] = append(results[i], r)
		}
	}
	var medians []epochResult
	for i, source := range sources {
		rounds := results[i][1:]
		slices.SortFunc(rounds, func(a, b epochResult) int { return cmp.Compare(a.took, b.took) })
		o.record(strings.TrimSpace(source.Data.Name+": "+source.Source+" "+source.Method), rounds[len(rounds)/2])
		medians = append(medians, rounds[len(rounds)/2])
	}
	return medians, nil
}

// passes runs one epoch for each sample order, reusing the same reader processes. It returns the
// result of the last epoch.
func (o *epochBench) passes(
	ctx context.Context, name string, readers int, source readerConfig, orders ...[]int,
) (r epochResult, err error) {
	pool := readerPool{readerConfig: source}
	defer pool.stop()
	err = pool.start(ctx, readers)
	for i := 0; i < len(orders) && err == nil; i++ {
		if r, err = pool.read(orders[i]); err == nil {
			o.record(fmt.Sprintf("%s: %s, pass %d", name, source.Source, i+1), r)
		}
	}
	return r, err
}
