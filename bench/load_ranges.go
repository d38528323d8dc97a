package main

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/kvd-io/kvd/client"
)

const (
	smallReadBytes = 2 << 10
	smallReads     = 2000
)

// measureSmallReads reads random small ranges of the large value, whose contents are want, over
// each transport. It reports how many bytes the nodes sent per read.
func (o *loadBench) measureSmallReads(ctx context.Context, c *loadCluster, want []byte) error {
	for _, transport := range []string{"shm", "tcp", client.TransportGRPC} {
		sdk, err := client.Dial(ctx, client.Config{Endpoints: c.Endpoints(), Transport: transport, CallTimeout: time.Minute})
		if err != nil {
			return err
		}
		latencies, err := readSmallRanges(ctx, sdk, want, o.seed)
		stats := sdk.Stats()
		_ = sdk.Close()
		if err != nil {
			return fmt.Errorf("small reads over %s: %w", transport, err)
		}
		kib := float64(stats.ChunkBytes) / smallReads / 1024
		n := stats.Chunks
		o.report.Notes = append(o.report.Notes, fmt.Sprintf(
			"random 2 KiB reads, %s: %.1f KiB moved per read, median %.0f µs, %d%% one-sided",
			transport, kib, median(latencies), 100*n.OneSided/(n.OneSided+n.Memory+n.Disk)))
		o.add(cost("random 2 KiB reads, "+transport, kib, "KiB moved per read"))
	}
	return nil
}

// readSmallRanges verifies smallReads ranges and returns their latencies in microseconds.
func readSmallRanges(ctx context.Context, sdk *client.Client, want []byte, seed uint64) ([]float64, error) {
	r, err := sdk.Open(ctx, largeKey)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	rng := rand.New(rand.NewPCG(seed, 0))
	got := make([]byte, smallReadBytes)
	var latencies []float64
	for range smallReads {
		off := rng.IntN(len(want) - len(got) + 1)
		start := time.Now()
		if _, err := r.ReadAt(got, int64(off)); err != nil {
			return nil, err
		}
		latencies = append(latencies, time.Since(start).Seconds()*1e6)
		if !bytes.Equal(got, want[off:][:len(got)]) {
			return nil, fmt.Errorf("wrong data at offset %d", off)
		}
	}
	return latencies, nil
}
