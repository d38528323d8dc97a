package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/app/devcluster"
)

// demo runs the workload against a cluster.
type demo struct {
	transport string
	cluster   *devcluster.Cluster
	tree      string
	out       io.Writer
	errOut    io.Writer

	client *client.Client
	admin  *admin.Client
	files  []file
	report report
}

// file is an input file, with the checksum of the content that was stored.
type file struct {
	key string
	sum [sha256.Size]byte
}

// victimID is the node that the demo kills.
const victimID = 1

func (d *demo) run(ctx context.Context) error {
	c, err := client.Dial(ctx, client.Config{Endpoints: d.cluster.Endpoints(), Transport: d.transport, CallTimeout: 30 * time.Second})
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	d.client = c
	if d.admin, err = admin.Dial(client.Config{Endpoints: d.cluster.Endpoints()}); err != nil {
		return err
	}
	defer func() { _ = d.admin.Close() }()
	for _, step := range []func(context.Context) error{d.scan, d.load, d.readBack, d.measureWarmGets, d.runEpochs} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	d.report.print(d.out)
	printEpochs(d.out, d.tree, d.report.epochs)
	if d.report.mismatches > 0 {
		return fmt.Errorf("checksum mismatch in %d of %d files read back from the cluster", d.report.mismatches, len(d.files))
	}
	return nil
}

// scan lists the regular files in the demo's input directory.
func (d *demo) scan(context.Context) error {
	err := filepath.WalkDir(d.tree, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		rel, err := filepath.Rel(d.tree, path)
		if err != nil {
			return err
		}
		d.files = append(d.files, file{key: filepath.ToSlash(rel)})
		return nil
	})
	if err != nil {
		return fmt.Errorf("list files in %s: %w", d.tree, err)
	}
	if len(d.files) == 0 {
		return fmt.Errorf("input directory %s has no files", d.tree)
	}
	d.report.tree, d.report.files = d.tree, len(d.files)
	return nil
}

// each calls f concurrently for every file and reports progress.
func (d *demo) each(ctx context.Context, title string, f func(ctx context.Context, i int) error) error {
	p := newProgress(d.errOut, title, len(d.files))
	defer p.finish()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var next atomic.Int64
	var wg sync.WaitGroup
	for range callers {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for ctx.Err() == nil {
				i := int(next.Add(1)) - 1
				if i >= len(d.files) {
					return
				}
				if err := f(ctx, i); err != nil {
					cancel(fmt.Errorf("demo step '%s' failed on file %s: %w", title, d.files[i].key, err))
					return
				}
				p.add(1)
			}
		}()
	}
	wg.Wait()
	return context.Cause(ctx)
}

func (d *demo) load(ctx context.Context) error {
	var bytes atomic.Int64
	start := time.Now()
	err := d.each(ctx, "load", func(ctx context.Context, i int) error {
		content, err := os.ReadFile(filepath.Join(d.tree, filepath.FromSlash(d.files[i].key)))
		if err != nil {
			return err
		}
		d.files[i].sum = sha256.Sum256(content)
		bytes.Add(int64(len(content)))
		_, err = d.client.Put(ctx, []byte(d.files[i].key), content)
		return err
	})
	d.report.bytes = bytes.Load()
	d.report.loadTime = time.Since(start)
	return err
}

// readBack verifies every file and kills a node halfway through.
func (d *demo) readBack(ctx context.Context) error {
	victim, err := d.makeLeaderOfHalf(ctx)
	if err != nil {
		return err
	}
	before := d.client.Stats()
	start := time.Now()
	times := newLatencies()
	var done, mismatches atomic.Int64
	var once sync.Once
	failed := make(chan error, 1)
	err = d.each(ctx, "read back", func(call context.Context, i int) error {
		if int(done.Add(1)) > len(d.files)/2 {
			// The other goroutines keep reading while this one kills the node.
			once.Do(func() {
				killed, err := time.Now(), victim.Kill()
				go func() { failed <- errors.Join(err, d.measureFailover(ctx, victim, killed)) }()
			})
		}
		t := time.Now()
		v, err := d.client.Get(call, []byte(d.files[i].key))
		times.record(time.Since(t))
		if err != nil {
			return err
		}
		if sha256.Sum256(v.Data) != d.files[i].sum {
			mismatches.Add(1)
			fmt.Fprintf(d.errOut, "%s: checksum mismatch between the value read back and the original file\n", d.files[i].key)
		}
		return nil
	})
	if err == nil {
		select {
		case err = <-failed:
		case <-ctx.Done():
			err = ctx.Err()
		}
	}
	d.report.mismatches = int(mismatches.Load())
	d.report.treeGets = summarizeGets(d.client.Stats().Sub(before), times, time.Since(start))
	return err
}

// makeLeaderOfHalf transfers leadership until the node that the demo will kill leads at least half
// of the shards.
func (d *demo) makeLeaderOfHalf(ctx context.Context) (*devcluster.Node, error) {
	want := (shards + 1) / 2
	deadline := time.Now().Add(20 * time.Second)
	for {
		led, others, err := d.leaders(ctx, victimID)
		if err == nil && len(led) >= want {
			d.report.victimShards = led
			return d.cluster.Node(victimID), nil
		}
		if err == nil {
			for _, shard := range others[:min(len(others), want-len(led))] {
				err = errors.Join(err, d.admin.TransferLeader(ctx, shard, victimID))
			}
		}
		if time.Now().After(deadline) {
			return nil, fmt.Errorf("failed to make node %d the leader of %d shards: %w", victimID, want, err)
		}
		select {
		case <-time.After(100 * time.Millisecond):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// leaders returns the shards that the given node leads and those that it does not.
func (d *demo) leaders(ctx context.Context, node uint64) (led, others []uint32, err error) {
	nodes, err := d.admin.Status(ctx)
	if err != nil {
		return nil, nil, err
	}
	for _, n := range nodes {
		for _, s := range n.Status.GetShards() {
			switch {
			case s.GetShard() == 0 || s.GetLeaderNode() != n.Status.GetNodeId():
			case n.Status.GetNodeId() == node:
				led = append(led, s.GetShard())
			default:
				others = append(others, s.GetShard())
			}
		}
	}
	sort.Slice(others, func(i, j int) bool { return others[i] < others[j] })
	return led, others, nil
}

// measureFailover records, for each shard that the killed node led, the time from the kill to the
// first successful linearizable get.
func (d *demo) measureFailover(ctx context.Context, victim *devcluster.Node, start time.Time) error {
	keys := map[uint32]string{}
	for _, f := range d.files {
		keys[d.client.ShardOf([]byte(f.key))] = f.key
	}
	elapsed := make([]time.Duration, len(d.report.victimShards))
	errs := make([]error, len(elapsed))
	var wg sync.WaitGroup
	for i, shard := range d.report.victimShards {
		key, ok := keys[shard]
		if !ok {
			continue
		}
		wg.Add(1)
		go func() {
			defer wg.Done()
			_, errs[i] = d.client.Get(ctx, []byte(key))
			elapsed[i] = time.Since(start)
		}()
	}
	wg.Wait()
	d.report.victim, d.report.failover = victim.ID, elapsed
	return errors.Join(errs...)
}

// measureWarmGets restarts the killed node, stores 1 KiB values in a mutable and an immutable
// namespace, and measures sequential gets with a warm location cache.
func (d *demo) measureWarmGets(ctx context.Context) error {
	if victim := d.cluster.Node(victimID); !victim.Running() {
		if err := victim.Start(); err != nil {
			return err
		}
		wait, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		if err := victim.AwaitServing(wait); err != nil {
			return err
		}
	}
	w := newWarmSet(warmValues)
	if err := d.putWarm(ctx, "put 1 KiB values", d.client, w); err != nil {
		return err
	}
	if err := d.measureLinearizable(ctx, w); err != nil {
		return err
	}
	var err error
	if d.report.session, err = w.measure(ctx, d.client, comparisonGets, client.WithConsistency(client.Session)); err != nil {
		return err
	}
	if _, err := d.admin.CreateNamespace(ctx, admin.NamespaceSpec{Name: "demo-immutable", Immutable: true}); err != nil {
		return err
	}
	im, err := client.Dial(ctx, client.Config{Endpoints: d.cluster.Endpoints(), Namespace: "demo-immutable", Transport: d.transport, CallTimeout: 30 * time.Second})
	if err != nil {
		return err
	}
	defer func() { _ = im.Close() }()
	if err := d.putWarm(ctx, "put immutable values", im, w); err != nil {
		return err
	}
	d.report.immutable, err = w.measure(ctx, im, comparisonGets)
	return err
}

// comparisonGets is the number of gets used to measure session-consistency reads and reads from an
// immutable namespace.
const comparisonGets = 200_000

// warmSet holds the keys and 1 KiB values used to measure gets with a warm location cache.
type warmSet struct{ keys, values [][]byte }

func newWarmSet(n int) *warmSet {
	w := &warmSet{}
	for i := range n {
		w.keys = append(w.keys, fmt.Appendf(nil, "warm/%06d", i))
		w.values = append(w.values, warmValue(i))
	}
	return w
}

func (d *demo) putWarm(ctx context.Context, title string, c *client.Client, w *warmSet) error {
	p := newProgress(d.errOut, title, len(w.keys))
	defer p.finish()
	var wg sync.WaitGroup
	errs := make([]error, 64)
	for worker := range errs {
		wg.Go(func() {
			for i := worker; i < len(w.keys) && errs[worker] == nil; i += len(errs) {
				_, errs[worker] = c.Put(ctx, w.keys[i], w.values[i])
				p.add(1)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// measure reads every key once to cache its location, then times n gets.
func (w *warmSet) measure(ctx context.Context, c *client.Client, n int, opts ...client.ReadOption) (getStats, error) {
	buf := make([]byte, 4096)
	get := func(i int) error {
		v, err := c.GetInto(ctx, w.keys[i], buf, opts...)
		if err == nil && !bytes.Equal(v.Data, w.values[i]) {
			err = errors.New("the value read differs from the value written")
		}
		if err != nil {
			return fmt.Errorf("get %s: %w", w.keys[i], err)
		}
		return nil
	}
	for i := range w.keys {
		if err := get(i); err != nil {
			return getStats{}, err
		}
	}
	before := c.Stats()
	start := time.Now()
	times := newLatencies()
	for i := range n {
		t := time.Now()
		if err := get(i % len(w.keys)); err != nil {
			return getStats{}, err
		}
		times.record(time.Since(t))
	}
	return summarizeGets(c.Stats().Sub(before), times, time.Since(start)), nil
}

// measureLinearizable times linearizable gets and compares the server CPU time they use with that
// of an idle period of the same length.
func (d *demo) measureLinearizable(ctx context.Context, w *warmSet) error {
	cpu0, err := d.serverCPU(ctx)
	if err != nil {
		return err
	}
	start := time.Now()
	if d.report.warmGets, err = w.measure(ctx, d.client, warmGets); err != nil {
		return err
	}
	elapsed := time.Since(start)
	cpu1, err := d.serverCPU(ctx)
	if err != nil {
		return err
	}
	select {
	case <-time.After(elapsed):
	case <-ctx.Done():
		return ctx.Err()
	}
	cpu2, err := d.serverCPU(ctx)
	d.report.cpuGets = cpu1 - cpu0
	d.report.cpuIdle = cpu2 - cpu1
	d.report.cpuPeriod = elapsed
	d.report.peers = d.client.Stats().Peers
	return err
}

// serverCPU returns the total CPU time of all nodes in seconds. It retries because the client may
// not have reconnected to the restarted node yet.
func (d *demo) serverCPU(ctx context.Context) (sum float64, err error) {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	for {
		if sum, err = d.serverCPUOnce(ctx); err == nil {
			return sum, nil
		}
		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			return 0, err
		}
	}
}

func (d *demo) serverCPUOnce(ctx context.Context) (float64, error) {
	nodes, err := d.admin.Status(ctx)
	if err != nil {
		return 0, err
	}
	sum := 0.0
	for _, n := range nodes {
		if n.Err != nil {
			return 0, n.Err
		}
		sum += n.Status.GetServerCpuSeconds()
	}
	return sum, nil
}

// warmValue returns 1 KiB of pseudorandom data derived from i.
func warmValue(i int) []byte {
	v := make([]byte, 1024)
	x := uint64(i)*0x9e3779b97f4a7c15 + 1
	for j := range v {
		x ^= x << 13
		x ^= x >> 7
		x ^= x << 17
		v[j] = byte(x)
	}
	return v
}

// latencies is a histogram that supports concurrent recording.
type latencies struct {
	mu sync.Mutex
	h  *hdrhistogram.Histogram // nanoseconds
}

func newLatencies() *latencies { return &latencies{h: hdrhistogram.New(1, int64(time.Minute), 3)} }

func (t *latencies) record(d time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	_ = t.h.RecordValue(min(int64(d), int64(time.Minute))) // cannot fail: the value is clamped
}

func (t *latencies) quantile(q float64) time.Duration { return time.Duration(t.h.ValueAtQuantile(q)) }
