package main

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"runtime/metrics"
	"syscall"
	"time"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

// randomData is a pool of random bytes. Values are slices of it, so generating them costs nothing.
type randomData []byte

func (d randomData) slice(rng *rand.Rand, size int) []byte { return d[rng.IntN(len(d)-size):][:size] }

func (d randomData) writeTo(w io.Writer, size byteSize) (err error) {
	rng := rand.New(rand.NewPCG(uint64(size), 0))
	for left := int(size); left > 0 && err == nil; left -= mib {
		_, err = w.Write(d.slice(rng, min(left, mib)))
	}
	return err
}

// phaseUsage holds the measurements of one phase.
type phaseUsage struct {
	share         float64 // throughput as a fraction of a baseline, such as raw disk speed
	amplification float64 // bytes that all nodes wrote to disk per byte transferred
	nodeCPU       float64 // seconds that all nodes used per GiB transferred
	heap          float64 // peak client heap in MiB
	rss           []int   // peak RSS of each node since it started, in MiB
}

// writePhase measures a write workload f and compares it with the time that the disk alone needs to
// write the same data. See diskLimit.
func (o *loadBench) writePhase(c *loadCluster, name string, size byteSize, f func() error) (u phaseUsage, err error) {
	if o.limit[size] == 0 {
		o.logf("measuring raw disk throughput with a data size of %v", &size)
		o.limit[size], err = diskLimit(o.benchRun.dir, func(w io.Writer) error { return o.data.writeTo(w, size) })
		if err != nil {
			return u, err
		}
	}
	if err := syncDisk(o.benchRun.dir); err != nil {
		return u, err
	}
	return o.phase(c, name, size, o.limit[size], f)
}

// phase measures f, which transfers size bytes, and adds a row to the report. limit is the time
// that the hardware alone needs for the same transfer, or 0 if that was not measured.
func (o *loadBench) phase(
	c *loadCluster, name string, size byteSize, limit time.Duration, f func() error,
) (u phaseUsage, err error) {
	o.logf("%s: starting", name)
	nodes := clusterPIDs(c.Cluster)
	self := []int{os.Getpid()}
	written0, err := bytesWritten(nodes)
	if err != nil {
		return u, err
	}
	peakHeap := watchHeap()
	nodeCPU0, _ := cpuTime(nodes)
	clientCPU0, _ := cpuTime(self)
	start := time.Now()
	err = f()
	took := time.Since(start)
	clientCPU, _ := cpuTime(self)
	u.heap = peakHeap()
	if err != nil {
		return u, fmt.Errorf("%s: %w", name, err)
	}
	written, err := settledWrites(nodes, written0)
	nodeCPU, _ := cpuTime(nodes) // includes the work of followers that lagged
	u.nodeCPU = (nodeCPU - nodeCPU0).Seconds() / size.gib()
	for _, pid := range nodes {
		rss, rssErr := peakRSS(pid)
		u.rss = append(u.rss, rss)
		err = errors.Join(err, rssErr)
	}
	u.share = limit.Seconds() / took.Seconds()
	u.amplification = float64(written-written0) / float64(size)
	rate := float64(size) / mib / took.Seconds()
	limitRate := any("")
	if limit > 0 {
		limitRate = int(rate / u.share)
	}
	o.logf("%s: %.0f MiB/s", name, rate)
	o.report.row(name, int(size/mib), int(rate), limitRate, u.amplification,
		(nodeCPU - nodeCPU0).Seconds(), (clientCPU - clientCPU0).Seconds(), u.heap, u.rss)
	return u, err
}

// settledWrites returns bytesWritten once it has stopped growing, so that it includes lagging
// followers and compactions.
func settledWrites(pids []int, last uint64) (uint64, error) {
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(time.Second) {
		n, err := bytesWritten(pids)
		if err != nil || n-last < 4*mib || time.Now().After(deadline) {
			return n, err
		}
		last = n
	}
}

// syncingFile syncs a file after every 16 MiB.
type syncingFile struct {
	f interface {
		io.Writer
		Sync() error
	}
	unsynced int
}

func (s *syncingFile) Write(p []byte) (int, error) {
	n, err := s.f.Write(p)
	s.unsynced += n
	if err == nil && s.unsynced >= 16*mib {
		s.unsynced, err = 0, s.f.Sync()
	}
	return n, err
}

// diskLimit returns the time needed to fill and sync one file per node concurrently.
func diskLimit(dir string, fill func(io.Writer) error) (time.Duration, error) {
	return fillFiles(dir, kvdNodes, func(path string) error {
		f, err := os.Create(path)
		if err != nil {
			return err
		}
		return errors.Join(fill(&syncingFile{f: f}), f.Sync(), f.Close())
	})
}

// fillFiles calls fill concurrently with n temporary paths, and returns the time taken.
func fillFiles(dir string, n int, fill func(path string) error) (time.Duration, error) {
	dir = filepath.Join(dir, "disk-limit")
	if err := errors.Join(os.Mkdir(dir, 0o700), syncDisk(dir)); err != nil {
		return 0, err
	}
	defer os.RemoveAll(dir)
	var g errgroup.Group
	start := time.Now()
	for i := range n {
		g.Go(func() error { return fill(filepath.Join(dir, fmt.Sprint(i))) })
	}
	err := g.Wait()
	return time.Since(start), err
}

// copyAndHash returns the time that one thread needs to copy and hash src, one MiB at a time.
func copyAndHash(dst, src []byte) time.Duration {
	start := time.Now()
	for from := 0; from < len(src); from += mib {
		block := dst[from:min(from+mib, len(src))]
		copy(block, src[from:])
		runtime.KeepAlive(xxh3.Hash(block))
	}
	return time.Since(start)
}

// watchHeap samples the heap, including uncollected garbage, until stop is called. stop returns the
// peak in MiB.
func watchHeap() (stop func() float64) {
	runtime.GC()
	result := make(chan uint64)
	go func() {
		heap := []metrics.Sample{{Name: "/memory/classes/heap/objects:bytes"}}
		for peak := uint64(0); ; {
			metrics.Read(heap)
			peak = max(peak, heap[0].Value.Uint64())
			select {
			case result <- peak:
				return
			case <-time.After(10 * time.Millisecond):
			}
		}
	}()
	return func() float64 { return float64(<-result) / mib }
}

// peakRSS returns the high-water mark of a process's resident memory in MiB.
func peakRSS(pid int) (int, error) {
	kib, err := procField(fmt.Sprintf("/proc/%d/status", pid), "VmHWM")
	return int(kib >> 10), err
}

// diskUsage returns the MiB allocated to all data directories. Files may vanish during the walk.
func (c *loadCluster) diskUsage() float64 {
	var blocks int64
	for _, n := range c.Nodes() {
		_ = filepath.Walk(n.DataDir, func(_ string, info fs.FileInfo, err error) error {
			if err == nil {
				blocks += info.Sys().(*syscall.Stat_t).Blocks
			}
			return nil
		})
	}
	return float64(blocks) * 512 / mib
}

// bytesWritten returns the total bytes that the processes have written to storage. See proc(5).
func bytesWritten(pids []int) (all uint64, err error) {
	for _, pid := range pids {
		n, err := procField(fmt.Sprintf("/proc/%d/io", pid), "write_bytes")
		if err != nil {
			return 0, err
		}
		all += n
	}
	return all, nil
}

// syncDisk syncs the file system that contains dir.
func syncDisk(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer d.Close()
	if err := unix.Syncfs(int(d.Fd())); err != nil {
		return fmt.Errorf("syncfs %s: %w", dir, err)
	}
	return nil
}
