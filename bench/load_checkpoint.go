package main

import (
	"bytes"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"
	"time"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

//go:embed load_checkpoint.py
var checkpointScript string

const (
	checkpointNamespace = "runs"
	checkpointKey       = "step-100/model.pt"
	checkpointRounds    = 3
)

// checkpointTimes holds the seconds that one client takes for each step.
type checkpointTimes struct {
	save, flush, read float64
	saveCPU, flushCPU float64 // of all nodes
}

// measureCheckpoint compares a Python job that saves and restores a checkpoint through kvd with one
// that uses boto3. Both restore it in a new process, like a restarted job.
func (o *loadBench) measureCheckpoint(ctx context.Context) error {
	path := filepath.Join(o.benchRun.dir, "checkpoint.pt")
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	defer os.Remove(path)
	if err := errors.Join(o.data.writeTo(f, o.checkpoint), f.Sync(), f.Close()); err != nil {
		return err
	}
	bucket := new(s3test.Memory)
	s3 := s3test.Start(map[string]s3test.Bucket{originBucket: bucket})
	defer s3.Close()
	s3.SetFaults(likeS3)

	// The origin reuses its memory, so that no upload pays for the first touch of its pages. In a virtual
	// machine that can cost more than the upload itself, and the cost varies.
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	emptyOrigin := func() {
		bucket.Delete(checkpointKey)
		runtime.GC()
	}
	var save, flush, both, read, floor, disk []float64 // throughput relative to boto3's, by round
	var saveCPU, flushCPU []float64                    // in seconds per GiB
	for range checkpointRounds {
		emptyOrigin()
		boto, err := o.checkpointWithBoto3(ctx, s3.URL, path)
		if err != nil {
			return fmt.Errorf("%w; --python needs the packages kvd and boto3", err)
		}
		emptyOrigin()
		plain, err := putParts(ctx, s3.URL+"/"+originBucket+"/"+checkpointKey, int64(o.checkpoint))
		if err != nil {
			return err
		}
		floor = append(floor, boto.save/plain.Seconds())
		copies, err := o.writeCopies()
		if err != nil {
			return err
		}
		disk = append(disk, boto.save/copies.Seconds())
		emptyOrigin()
		o.withCluster(ctx, "checkpoint", func(ctx context.Context, c *loadCluster) error {
			kvd, err := o.checkpointWithKvd(ctx, c, path)
			if err != nil {
				return err
			}
			save = append(save, boto.save/kvd.save)
			flush = append(flush, boto.save/kvd.flush)
			both = append(both, boto.save/(kvd.save+kvd.flush))
			read = append(read, boto.read/kvd.read)
			saveCPU = append(saveCPU, kvd.saveCPU/o.checkpoint.gib())
			flushCPU = append(flushCPU, kvd.flushCPU/o.checkpoint.gib())
			o.report.Notes = append(o.report.Notes, fmt.Sprintf(
				"checkpoint: kvd saves in %.2f s, flushes in %.2f s and reads in %.2f s; "+
					"boto3 uploads in %.2f s and downloads in %.2f s",
				kvd.save, kvd.flush, kvd.read, boto.save, boto.read))
			return o.verifyCheckpoint(bucket)
		}, "--store="+s3.BucketURL(originBucket))
	}
	if len(save) == 0 {
		return nil // withCluster has recorded the failures
	}
	const upload = "boto3's upload_file"
	o.add(medianRatio("save a checkpoint from Python", save, upload),
		medianRatio("floor: two copies on the disk", disk, upload),
		medianCost("save a checkpoint: CPU, all nodes", saveCPU, "s per GiB"),
		medianRatio("flush a checkpoint", flush, upload),
		medianCost("flush a checkpoint: CPU, all nodes", flushCPU, "s per GiB"),
		medianRatio("floor: plain PUTs from one buffer", floor, upload),
		medianRatio("save and flush a checkpoint", both, upload),
		medianRatio("read a checkpoint back", read, "boto3's download_file"))
	return nil
}

// writeCopies returns the time that the disk needs for two copies of the checkpoint.
func (o *loadBench) writeCopies() (time.Duration, error) {
	return fillFiles(o.benchRun.dir, 2, func(path string) error {
		return writeDirect(path, largeFile{Size: int64(o.checkpoint)}.contents())
	})
}

// putParts returns the time that it takes to send size bytes to an object's URL, in as many requests at
// once as three nodes make. Each part replaces the previous one.
func putParts(ctx context.Context, url string, size int64) (time.Duration, error) {
	const connections, partSize = 24, 16 * mib
	part := make([]byte, partSize)
	transport := &http.Transport{MaxIdleConnsPerHost: connections}
	defer transport.CloseIdleConnections()
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(connections)
	start := time.Now()
	for sent := int64(0); sent < size; sent += partSize {
		g.Go(func() error {
			req, err := http.NewRequestWithContext(ctx, http.MethodPut, url, bytes.NewReader(part))
			if err != nil {
				return err
			}
			resp, err := transport.RoundTrip(req)
			if err != nil {
				return err
			}
			defer resp.Body.Close()
			if resp.StatusCode != http.StatusOK {
				return fmt.Errorf("put %s: %s", url, resp.Status)
			}
			return nil
		})
	}
	err := g.Wait()
	return time.Since(start), err
}

func (o *loadBench) checkpointWithBoto3(ctx context.Context, endpoint, path string) (t checkpointTimes, err error) {
	o.logf("checkpoint: boto3")
	args := []string{"boto3", endpoint, originBucket, checkpointKey, path}
	if err := o.runPython(ctx, checkpointScript, args, io.Discard, &t.save); err != nil {
		return t, err
	}
	download := path + ".download"
	defer os.Remove(download)
	t.read, err = o.readCheckpoint(ctx, "boto3", endpoint, originBucket, checkpointKey, download)
	return t, err
}

func (o *loadBench) checkpointWithKvd(ctx context.Context, c *loadCluster, path string) (t checkpointTimes, err error) {
	if err := createNamespace(
		ctx, c.Endpoints(), admin.NamespaceSpec{Name: checkpointNamespace, Origin: "s3://" + originBucket, Writable: true},
	); err != nil {
		return t, err
	}
	o.logf("checkpoint: kvd")
	endpoints := strings.Join(c.Endpoints(), ",")
	args := []string{"kvd", endpoints, checkpointNamespace, checkpointKey, path}
	cpu := &cpuSampler{pids: clusterPIDs(c.Cluster)}
	if err := o.runPython(ctx, checkpointScript, args, cpu, &t.save, &t.flush); err != nil {
		return t, err
	}
	t.saveCPU = (cpu.samples[1] - cpu.samples[0]).Seconds()
	t.flushCPU = (cpu.samples[2] - cpu.samples[1]).Seconds()
	t.read, err = o.readCheckpoint(ctx, "kvd", endpoints, checkpointNamespace, checkpointKey)
	return t, err
}

// readCheckpoint runs objectScript and returns the seconds that its read took.
func (o *loadBench) readCheckpoint(ctx context.Context, args ...string) (seconds float64, err error) {
	var size float64
	err = o.runPython(ctx, objectScript, args, io.Discard, &size, &seconds)
	if err == nil && size != float64(o.checkpoint) {
		err = fmt.Errorf("read the checkpoint with %s: got %.0f bytes, want %d", args[0], size, o.checkpoint)
	}
	return seconds, err
}

// runPython runs a script and stores the first numbers that it prints in results. observer gets the output
// as it is printed.
func (o *loadBench) runPython(
	ctx context.Context, script string, args []string, observer io.Writer, results ...any,
) error {
	var out bytes.Buffer
	cmd := exec.CommandContext(ctx, o.python, append([]string{"-c", script}, args...)...)
	cmd.Stdout = io.MultiWriter(observer, &out)
	cmd.Stderr = os.Stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("run %s: %w", cmd.Path, err)
	}
	_, err := fmt.Fscan(&out, results...)
	return err
}

// A cpuSampler is a writer that records the CPU time of some processes at the end of each line.
type cpuSampler struct {
	pids    []int
	samples []time.Duration
}

func (s *cpuSampler) Write(p []byte) (int, error) {
	cpu, _ := cpuTime(s.pids) // withCluster reports the nodes that have exited
	for range bytes.Count(p, []byte("\n")) {
		s.samples = append(s.samples, cpu)
	}
	return len(p), nil
}

// verifyCheckpoint checks that the origin has the checkpoint's bytes.
func (o *loadBench) verifyCheckpoint(bucket s3test.Bucket) error {
	obj, ok := bucket.Get(checkpointKey)
	if !ok {
		return errors.New("verify the checkpoint: the origin does not have it after a flush")
	}
	got := xxh3.New()
	want := xxh3.New()
	if err := errors.Join(obj.WriteRange(got, 0, obj.Size), o.data.writeTo(want, o.checkpoint)); err != nil {
		return err
	}
	if got.Sum128() != want.Sum128() {
		return errors.New("verify the checkpoint: the origin has other bytes")
	}
	return nil
}
