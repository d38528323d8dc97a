package main

import (
	"context"
	"fmt"
	"os/exec"
	"time"
)

// readerPool is a set of reader processes with the same configuration.
type readerPool struct {
	readerConfig
	workers
}

// start starts n readers and waits until they are connected. Call stop even if it fails.
func (p *readerPool) start(ctx context.Context, n int) error {
	if err := p.spawn(ctx, n, (*exec.Cmd).Start); err != nil {
		return err
	}
	return p.doAll(p.readerConfig)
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
	shares := split(samples, len(p.workers))
	counts, err := callAll[readCounts](p.workers, func(i int) task { return readSamples{shares[i]} })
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

// split divides samples into n consecutive shares of nearly equal length.
func split(samples []int, n int) [][]int {
	shares := make([][]int, n)
	for i := range shares {
		shares[i] = samples[i*len(samples)/n : (i+1)*len(samples)/n]
	}
	return shares
}
