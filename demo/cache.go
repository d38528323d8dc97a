package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
)

const (
	// demoOrigin names both the origin that serves the demo's input directory and the namespace
	// that caches it.
	demoOrigin     = "demo-tree"
	demoBatchFiles = 256
)

// epochStats summarizes one epoch, which reads every input file once through the cache namespace.
type epochStats struct {
	name    string
	bytes   int
	elapsed time.Duration
	chunks  client.ChunkStats
}

// dataset reads the demo's input files through a cache namespace, as a training job would.
type dataset struct {
	client *client.Client
	items  []client.Item
	sums   map[string]uint64 // checksum of each file, by key
	region []byte
}

// runEpochs reads the demo's input files three times through a cache namespace and kills a node
// during the third epoch.
func (d *demo) runEpochs(ctx context.Context) error {
	if _, err := d.admin.CreateNamespace(ctx, admin.NamespaceSpec{Name: demoOrigin, Origin: demoOrigin}); err != nil {
		return err
	}
	c, err := client.Dial(ctx, client.Config{
		Endpoints: d.cluster.Endpoints(), Namespace: demoOrigin, Transport: d.transport, CallTimeout: 30 * time.Second,
	})
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	set := &dataset{client: c, sums: map[string]uint64{}}
	for it, err := range c.List(ctx, nil, client.KeysOnly()) {
		if err != nil {
			return err
		}
		content, err := os.ReadFile(filepath.Join(d.tree, string(it.Key)))
		if err != nil {
			return err
		}
		set.items = append(set.items, it)
		set.sums[string(it.Key)] = xxh3.Hash(content)
	}
	for _, e := range []struct {
		name    string
		halfway func() error
	}{{"cold", nil}, {"warm", nil}, {"node killed halfway", d.cluster.Node(victimID).Kill}} {
		fmt.Fprintf(d.errOut, "reading all files through the cache (%s)\n", e.name)
		stats, err := set.epoch(ctx, e.name, e.halfway)
		if err != nil {
			return fmt.Errorf("read all files through the cache (%s): %w", e.name, err)
		}
		d.report.epochs = append(d.report.epochs, stats)
	}
	return nil
}

// epoch reads and verifies every file in a new random order. If the halfway callback is not nil, it
// is called after half of the files.
func (s *dataset) epoch(ctx context.Context, name string, halfway func() error) (epochStats, error) {
	rand.Shuffle(len(s.items), func(i, j int) { s.items[i], s.items[j] = s.items[j], s.items[i] })
	batches := slices.Collect(slices.Chunk(s.items, demoBatchFiles))
	e := epochStats{name: name}
	before := s.client.Stats()
	start := time.Now()
	for n, batch := range batches {
		if halfway != nil && n == len(batches)/2 {
			if err := halfway(); err != nil {
				return e, err
			}
		}
		size := 0
		for _, it := range batch {
			size += int(it.Size)
		}
		s.region = slices.Grow(s.region, size)
		e.bytes = e.bytes + size
		for i, r := range s.client.GetMany(ctx, batch, s.region[:size]) {
			if key := batch[i].Key; r.Err != nil {
				return e, fmt.Errorf("get %s: %w", key, r.Err)
			} else if xxh3.Hash(r.Value.Data) != s.sums[string(key)] {
				return e, fmt.Errorf("get %s: checksum mismatch between the cached object and the original file", key)
			}
		}
	}
	e.elapsed = time.Since(start)
	e.chunks = s.client.Stats().Sub(before).Chunks
	return e, nil
}

func printEpochs(out io.Writer, tree string, epochs []epochStats) {
	fmt.Fprintf(out, "\nCache namespace: shuffled epochs over %s, every byte verified\n", tree)
	t := table.NewWriter()
	t.SetOutputMirror(out)
	t.SetStyle(table.StyleLight)
	t.AppendHeader(table.Row{"epoch", "time", "throughput", "chunks from memory", "disk", "origin"})
	for _, e := range epochs {
		t.AppendRow(table.Row{
			e.name, e.elapsed.Round(time.Millisecond), humanize.IBytes(uint64(float64(e.bytes)/e.elapsed.Seconds())) + "/s",
			e.chunks.OneSided + e.chunks.Memory, e.chunks.Disk, e.chunks.Origin,
		})
	}
	t.Render()
}
