package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/devcluster"
)

const (
	mib = 1 << 20
	// Samples have the sizes of ImageNet's images.
	minSampleBytes, maxSampleBytes = 55 << 10, 165 << 10
)

var loadScenarios = []string{
	"samples", "floor", "large", "reclaim", "read", "rename", "memory", "checkpoint", "logs", "jobs",
}

// loadBench measures the bulk data path against the limits of the machine.
type loadBench struct {
	nodeFlags
	scenarios                    []string
	shards                       int
	samples, large, read, memory byteSize
	checkpoint                   byteSize
	python                       string
	grace                        time.Duration

	*benchRun
	data  randomData
	limit map[byteSize]time.Duration // result of diskLimit, by transfer size
}

func newLoad() *cobra.Command {
	o := &loadBench{
		samples:    2 << 30,
		large:      4<<30 + 1,
		read:       1 << 30,
		memory:     1 << 30,
		checkpoint: 2 << 30,
		limit:      map[byteSize]time.Duration{},
	}
	cmd := &cobra.Command{
		Use:   "load",
		Short: "Measure bulk writes, large reads, memory use and space reclamation",
		Long: `Runs these scenarios on three local nodes with incompressible data:

  samples  write 55-165 KiB values in shuffled order; compare with the disk limit
  floor    send as many bytes over TCP to three files, without kvd
  large    stream one value in and out; compare with the disk limit
  reclaim  delete what samples and large wrote; measure the disk space left in use
  read     read a resident value over shared memory; compare with copy + xxh3;
           then count the bytes that random 2 KiB reads of it move
  rename   rename a value of the same size; compare with writing it
  memory   write the samples and the large value to nodes with a memory budget
  checkpoint
           save a file from Python, flush it to an origin like S3 and read it
           back in a new process; compare with boto3
  logs     append to a file for a minute; count the bytes that the origin gets,
           and compare checkpoints beside it with checkpoints alone
  jobs     measure how long jobs that share a bucket, and the ranks of one job,
           wait for each other's uploads

The disk limit is three writers that append the same bytes and sync every 16 MiB.`,
		Example: `  go run ./bench load
  go run ./bench load --scenarios samples --samples 256MiB --node-arg=--memory=2GiB`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := o.validate(); err != nil {
				return err
			}
			return o.run(cmd, map[string]string{
				"shards": fmt.Sprint(o.shards), "chunk-grace": o.grace.String(),
				"samples": o.samples.String(), "large": o.large.String(), "read": o.read.String(), "memory": o.memory.String(),
				"checkpoint": o.checkpoint.String(),
			}, o.measure)
		},
	}
	fs := cmd.Flags()
	fs.StringSliceVar(&o.scenarios, "scenarios", loadScenarios, "scenarios to run")
	fs.Var(&o.samples, "samples", "total size of the samples")
	fs.Var(&o.large, "large", "size of the large value")
	fs.Var(&o.read, "read", "size of the value in the read and rename scenarios")
	fs.Var(&o.memory, "memory", "memory budget per node in the memory scenario")
	fs.Var(&o.checkpoint, "checkpoint", "size of the checkpoint")
	fs.StringVar(&o.python, "python", "python/.venv/bin/python",
		"interpreter with the packages kvd and boto3, for the checkpoint scenario")
	fs.DurationVar(&o.grace, "chunk-grace", 15*time.Second,
		"how long the chunks of deleted values are kept; shorter than kvd's default to save time")
	fs.IntVar(&o.shards, "shards", kvdShards, "number of shards")
	o.define(cmd)
	return cmd
}

func (o *loadBench) selected(scenario string) bool { return slices.Contains(o.scenarios, scenario) }

func (o *loadBench) validate() error {
	if err := checkScenarios(o.scenarios, loadScenarios); err != nil {
		return err
	}
	if o.selected("read") && o.read <= mib {
		return errors.New("--read must exceed 1MiB, so that the value is stored as chunks")
	}
	if min(o.samples, o.large, o.read, o.memory, o.checkpoint) < mib {
		return errors.New("--samples, --large, --read, --memory and --checkpoint must be at least 1MiB")
	}
	if o.selected("floor") || (o.selected("reclaim") && !o.selected("large")) {
		o.scenarios = append(slices.Clone(o.scenarios), "samples") // the selected scenarios depend on "samples"
	}
	return nil
}

func (o *loadBench) measure(ctx context.Context, r *benchRun) (err error) {
	if r.report.Machine.Filesystem == "tmpfs" {
		return errTmpfs
	}
	o.benchRun = r
	o.data = makeValue(8*mib, o.seed)
	r.report.Columns = []string{
		"phase", "MiB", "MiB/s", "limit MiB/s", "disk B/B", "node CPU s", "client CPU s", "client heap MiB",
		"peak RSS per node MiB",
	}
	if o.binary, err = kvdBinary(ctx, o.binary, r.dir); err != nil {
		return err
	}
	if o.selected("samples") || o.selected("large") {
		o.withCluster(ctx, "default", o.measureWrites)
	}
	if o.selected("floor") {
		o.recordFailure("floor", o.measureFloor())
	}
	if o.selected("read") {
		o.withCluster(ctx, "read", o.measureRead, fmt.Sprintf("--memory=%d", 2*o.read+1<<30))
	}
	if o.selected("rename") {
		o.withCluster(ctx, "rename", o.measureRename)
	}
	if o.selected("checkpoint") {
		o.recordFailure("checkpoint", o.measureCheckpoint(ctx))
	}
	if o.selected("logs") {
		o.measureLogs(ctx)
	}
	if o.selected("jobs") {
		o.measureJobs(ctx)
	}
	if o.selected("memory") {
		o.withCluster(ctx, "memory", o.measureBudget, fmt.Sprintf("--memory=%d", o.memory))
	}
	return ctx.Err()
}

// loadCluster is a running cluster with a client.
type loadCluster struct {
	*devcluster.Cluster
	sdk  *client.Client
	keys [][]byte // all keys written so far
}

// withCluster runs body on a new cluster. An error is recorded as a failure, so that the
// other results are not lost.
func (o *loadBench) withCluster(
	ctx context.Context, name string, body func(context.Context, *loadCluster) error, args ...string,
) {
	o.logf("starting the %s cluster", name)
	dir := filepath.Join(o.benchRun.dir, name)
	c := &loadCluster{}
	if !o.keep {
		defer os.RemoveAll(dir)
	}
	var err error
	c.Cluster, err = o.start(ctx, dir, kvdNodes, o.shards, append(args, "--chunk-grace="+o.grace.String())...)
	if err == nil {
		if err = c.connect(ctx, o.shards); err == nil {
			err = body(ctx, c)
			o.report.Notes = append(o.report.Notes, name+" "+sdkNote(c.sdk.Stats()))
			_ = c.sdk.Close()
		}
		for _, n := range c.Nodes() {
			if !n.Running() {
				err = errors.Join(err, fmt.Errorf("node %d exited (%v): %s", n.ID, n.Wait(ctx), n.LogTail(5)))
			}
		}
		err = errors.Join(err, c.Kill())
	}
	o.recordFailure(name+" cluster", err)
}

// connect waits until every shard accepts writes and dials the cluster.
func (c *loadCluster) connect(ctx context.Context, shards int) (err error) {
	if err = touchShards(ctx, c.Cluster, shards); err == nil {
		c.sdk, err = client.Dial(ctx, client.Config{Endpoints: c.Endpoints(), Transport: "shm", CallTimeout: time.Minute})
	}
	return err
}

func (o *loadBench) measureWrites(ctx context.Context, c *loadCluster) error {
	if o.selected("samples") {
		u, err := o.writeSamples(ctx, c, "samples")
		if err != nil {
			return err
		}
		o.add(measured("write samples", u.share, "of the disk limit"),
			cost("samples: CPU, all nodes", u.nodeCPU, "s per GiB"),
			cost("samples: disk writes, all nodes", u.amplification, "bytes per byte"))
	}
	if o.selected("large") {
		w, err := o.writeLarge(ctx, c, "large")
		if err != nil {
			return err
		}
		r, err := o.phase(c, "large: read back", o.large, 0, func() error { return c.streamOut(ctx, o.large) })
		if err != nil {
			return err
		}
		o.add(measured("write one large value", w.share, "of the disk limit"),
			cost("large: CPU, all nodes", w.nodeCPU, "s per GiB"),
			cost("large: client heap while streaming", max(w.heap, r.heap), "MiB"))
	}
	if o.selected("reclaim") {
		return o.measureReclaim(ctx, c)
	}
	return nil
}

func (o *loadBench) writeSamples(ctx context.Context, c *loadCluster, name string) (phaseUsage, error) {
	rng := rand.New(rand.NewPCG(o.seed, 0))
	var entries []client.Entry
	for left := int(o.samples); left > 0; {
		size := min(left, minSampleBytes+rng.IntN(maxSampleBytes-minSampleBytes+1))
		key := fmt.Appendf(nil, "train/%016x.jpg", rng.Uint64())
		entries = append(entries, client.Entry{Key: key, Value: o.data.slice(rng, size)})
		c.keys = append(c.keys, key)
		left -= size
	}
	u, err := o.writePhase(c, name, o.samples, func() error { return firstWriteError(c.sdk.PutMany(ctx, entries)) })
	for i := 0; i < len(entries) && err == nil; i += 50 {
		var v client.Value
		if v, err = c.sdk.Get(ctx, entries[i].Key); err == nil && string(v.Data) != string(entries[i].Value) {
			err = fmt.Errorf("%s has the wrong value", entries[i].Key)
		}
	}
	return u, err
}

func firstWriteError(results []client.WriteResult) error {
	for _, r := range results {
		if r.Err != nil {
			return r.Err
		}
	}
	return nil
}

func (o *loadBench) writeLarge(ctx context.Context, c *loadCluster, name string) (phaseUsage, error) {
	return o.writePhase(c, name, o.large, func() error { return c.streamIn(ctx, o.data, o.large) })
}

var largeKey = []byte("checkpoint")

func (c *loadCluster) streamIn(ctx context.Context, data randomData, size byteSize) error {
	w, err := c.sdk.Create(ctx, largeKey)
	if err != nil {
		return err
	}
	c.keys = append(c.keys, largeKey)
	_ = data.writeTo(w, size) // Close returns any error
	return w.Close()
}

// streamOut reads the large value and verifies it.
func (c *loadCluster) streamOut(ctx context.Context, size byteSize) error {
	r, err := c.sdk.Open(ctx, largeKey)
	if err != nil {
		return err
	}
	defer r.Close()
	hash := xxh3.New()
	n, err := io.Copy(hash, r)
	if err == nil && (n != int64(size) || hash.Sum128().Bytes() != r.Info().Digest) {
		err = errors.New("verify large value: data does not match the expected size or digest")
	}
	return err
}

// measureReclaim deletes all keys and waits until disk usage is negligible or has stopped falling.
func (o *loadBench) measureReclaim(ctx context.Context, c *loadCluster) error {
	const negligible, patience = 0.05, 30 * time.Second
	peak, start := c.diskUsage(), time.Now()
	o.logf("deleting %d keys", len(c.keys))
	if err := firstWriteError(c.sdk.DeleteMany(ctx, c.keys)); err != nil {
		return err
	}
	used := peak
	lastFall := time.Now().Add(o.grace)
	for used > negligible*peak && time.Since(lastFall) < patience && ctx.Err() == nil {
		time.Sleep(500 * time.Millisecond)
		previous := used
		used = c.diskUsage()
		if used < previous-peak/1000 && time.Now().After(lastFall) {
			lastFall = time.Now()
		}
	}
	o.report.Notes = append(o.report.Notes,
		fmt.Sprintf("reclaim: %.0f of %.0f MiB in use after %.0f s", used, peak, time.Since(start).Seconds()))
	o.add(cost("reclaim: disk in use", 100*used/peak, "% of peak"))
	return nil
}

// measureRead compares the time to read a large value with the time to copy and hash it locally. It
// reports the median of three rounds.
func (o *loadBench) measureRead(ctx context.Context, c *loadCluster) error {
	if err := c.streamIn(ctx, o.data, o.read); err != nil {
		return err
	}
	// Warm up: the first read maps the servers' memory regions.
	src, err := c.sdk.Get(ctx, largeKey)
	if err != nil {
		return err
	}
	dst := slices.Clone(src.Data)
	var shares []float64
	for range 3 {
		limit := copyAndHash(dst, src.Data)
		clear(dst)
		u, err := o.phase(c, "read", o.read, limit, func() error {
			_, err := c.sdk.GetInto(ctx, largeKey, dst)
			return err
		})
		if err != nil {
			return err
		}
		shares = append(shares, u.share)
	}
	o.add(measured("read one resident value, shm", median(shares), "of copy + xxh3"))
	info, err := c.sdk.Stat(ctx, largeKey)
	if err != nil {
		return err
	}
	if info.Digest != xxh3.Hash128(dst).Bytes() {
		return errors.New("verify in-memory read: data does not match the stored digest")
	}
	return o.measureSmallReads(ctx, c, dst)
}

// measureRename compares the time to rename a large value with the time to write it. It reports the
// median of five renames, each to a new key.
func (o *loadBench) measureRename(ctx context.Context, c *loadCluster) error {
	start := time.Now()
	if err := c.streamIn(ctx, o.data, o.read); err != nil {
		return err
	}
	write := time.Since(start)
	var millis []float64
	from := largeKey
	for _, to := range []string{"a", "b", "c", "d", string(largeKey)} {
		start := time.Now()
		if _, err := c.sdk.Rename(ctx, from, []byte(to)); err != nil {
			return err
		}
		millis = append(millis, 1000*time.Since(start).Seconds())
		from = []byte(to)
	}
	o.report.Notes = append(o.report.Notes,
		fmt.Sprintf("rename: writing took %.1f s; renames took %.1f ms", write.Seconds(), millis))
	o.add(cost("rename one large value", 100*median(millis)/1000/write.Seconds(), "% of the time to write it"))
	return c.streamOut(ctx, o.read)
}

func (o *loadBench) measureBudget(ctx context.Context, c *loadCluster) error {
	if _, err := o.writeSamples(ctx, c, "memory: samples"); err != nil {
		return err
	}
	u, err := o.writeLarge(ctx, c, "memory: large")
	if err != nil {
		return err
	}
	o.add(cost("memory: peak RSS of a node", float64(slices.Max(u.rss)), "MiB"))
	a, err := admin.Dial(client.Config{Endpoints: c.Endpoints()})
	if err != nil {
		return err
	}
	defer a.Close()
	nodes, err := a.Status(ctx)
	for _, n := range nodes {
		err = errors.Join(err, n.Err)
		o.report.Notes = append(o.report.Notes, fmt.Sprintf("memory: the arena of node %d is %d%% of the budget",
			n.Status.GetNodeId(), 100*n.Status.GetArena().GetLimitBytes()/uint64(o.memory)))
	}
	return err
}

// sdkNote summarizes a client's retries and fallbacks, which help to explain a slow run.
func sdkNote(s client.Stats) string {
	words := []string{fmt.Sprintf("clients: %d topology updates, %d write retries", s.TopologyUpdates, s.WriteRetries)}
	list := func(what string, counts map[string]uint64) {
		for _, why := range slices.Sorted(maps.Keys(counts)) {
			if counts[why] > 0 {
				words = append(words, fmt.Sprintf("%s, %s: %d", what, why, counts[why]))
			}
		}
	}
	list("gRPC fallbacks", s.Fallbacks)
	list("read retries", s.Retries)
	return strings.Join(words, "; ")
}
