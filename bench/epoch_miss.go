package main

import (
	"cmp"
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

const originBucket = "bucket"

// likeS3 holds the latency and the bandwidth per connection of S3.
var likeS3 = s3test.Faults{Latency: 30 * time.Millisecond, BytesPerSecond: 90e6}

// startOrigin serves a bucket that behaves like S3.
func (o *epochBench) startOrigin(bucket s3test.Bucket) *s3test.Server {
	s := s3test.Start(map[string]s3test.Bucket{originBucket: bucket})
	s.SetFaults(likeS3)
	o.cleanup(s.Close)
	return s
}

// median measures o.rounds times and records the median.
func (o *epochBench) median(name string, measure func() (epochResult, error)) (epochResult, error) {
	results := make([]epochResult, o.rounds)
	for i := range results {
		var err error
		if results[i], err = measure(); err != nil {
			return epochResult{}, fmt.Errorf("%s: %w", name, err)
		}
	}
	slices.SortFunc(results, func(a, b epochResult) int { return cmp.Compare(a.bandwidth(), b.bandwidth()) })
	r := results[len(results)/2]
	o.record(name, r)
	return r, nil
}

// runProgram runs a command and returns its output, its duration and its CPU time.
func runProgram(cmd *exec.Cmd) ([]byte, epochResult, error) {
	cmd.Stderr = os.Stderr
	start := time.Now()
	out, err := cmd.Output()
	if err != nil {
		return nil, epochResult{}, fmt.Errorf("run %s: %w", cmd.Path, err)
	}
	return out, epochResult{
		took: time.Since(start), readerCPU: cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime(),
	}, nil
}

// disk compares an epoch that comes mostly from the disk tier with what the drive can do.
func (o *epochBench) disk(ctx context.Context) error {
	c, err := o.undersized(ctx)
	if err != nil {
		return err
	}
	epochs, err := o.compare(ctx, o.readers, c.readers("shm", ""), c.readers("tcp", ""))
	if err != nil {
		return err
	}
	shm := epochs[0]
	drive, err := o.fio(ctx)
	if err != nil {
		return err
	}
	o.add(measured("disk: epoch over shm", shm.bandwidth()/drive.bandwidth(), "of fio's random direct reads"),
		measured("disk: bytes moved by one-sided READs", 100*(1-float64(shm.RPCBytes)/float64(shm.bytes)), "%"))
	if o.residentTCP.bytes > 0 {
		resident := o.residentTCP.perGiB(o.residentTCP.serverCPU)
		const unit = "of a resident epoch over TCP"
		o.add(cost("disk: node CPU per GiB over shm", shm.perGiB(shm.serverCPU)/resident, unit),
			cost("floor: fio's CPU per GiB", drive.perGiB(drive.readerCPU)/resident, unit))
	}
	return nil
}

// fio measures random direct reads of the mean sample size, as many at once as the readers request.
func (o *epochBench) fio(ctx context.Context) (epochResult, error) {
	dir, err := o.tempDir()
	if err != nil {
		return epochResult{}, err
	}
	const blockSize = 112 << 10
	args := []string{"--name=floor", "--filename=" + filepath.Join(dir, "data"), fmt.Sprint("--size=",
		int64(o.size)), "--output-format=json"}
	if _, _, err := runProgram(
		exec.CommandContext(ctx, "fio", append(args, "--rw=write", "--bs=1M", "--direct=1")...),
	); err != nil {
		return epochResult{}, fmt.Errorf("%w; install fio", err)
	}
	args = append(args, "--rw=randread", fmt.Sprint("--bs=", blockSize),
		"--direct=1", "--ioengine=libaio", fmt.Sprint("--iodepth=", 32*o.readers))
	return o.median("disk: fio", func() (epochResult, error) {
		out, _, err := runProgram(exec.CommandContext(ctx, "fio", args...))
		if err != nil {
			return epochResult{}, err
		}
		var report struct {
			Jobs [1]struct {
				Read struct {
					Bytes        int `json:"io_bytes"`
					Milliseconds int `json:"runtime"`
				}
				UserPercent   float64 `json:"usr_cpu"`
				SystemPercent float64 `json:"sys_cpu"`
			}
		}
		err = json.Unmarshal(out, &report)
		job := report.Jobs[0]
		took := time.Duration(job.Read.Milliseconds) * time.Millisecond
		cpu := time.Duration(float64(took) * (job.UserPercent + job.SystemPercent) / 100)
		return epochResult{samples: job.Read.Bytes / blockSize, bytes: job.Read.Bytes, took: took, readerCPU: cpu}, err
	})
}

// newNamespace replaces the cluster's cache with an empty one, and returns its name.
func (c *epochCluster) newNamespace(ctx context.Context) (string, error) {
	a, err := admin.Dial(client.Config{Endpoints: c.Endpoints()})
	if err != nil {
		return "", err
	}
	defer a.Close()
	if err := a.DropNamespace(ctx, c.spec.Name); err != nil {
		return "", err
	}
	// The nodes free the old cache in the background, and until then may still know it by its name.
	c.settle(ctx)
	c.namespaces++
	c.spec.Name = fmt.Sprint("cold", c.namespaces)
	_, err = a.CreateNamespace(ctx, c.spec)
	return c.spec.Name, err
}

// coldEpochs compares first epochs with copying the dataset to a local disk.
func (o *epochBench) coldEpochs(ctx context.Context) error {
	d := o.dataset("cold", o.size/4, minSampleBytes, maxSampleBytes)
	if err := errors.Join(d.write(o.root), findServer(ctx, "s5cmd", "s5cmd")); err != nil {
		return err
	}
	s3 := o.startOrigin(s3test.Dir(o.root))
	order := o.rng.Perm(d.Files)
	copied, err := o.median("first epoch: s5cmd", func() (epochResult, error) {
		dir, err := o.tempDir()
		if err != nil {
			return epochResult{}, err
		}
		source := fmt.Sprintf("s3://%s/%s/*", originBucket, d.Name)
		_, r, err := runProgram(exec.CommandContext(ctx, "s5cmd",
			"--no-sign-request", "--log=error", "--endpoint-url", s3.URL, "cp", source, dir))
		r.samples = d.Files
		r.bytes = d.totalSize(order)
		return r, errors.Join(err, os.RemoveAll(dir))
	})
	if err != nil {
		return err
	}
	direct := d.readers("s3", "", s3.URL+"/"+originBucket+"/")
	floor, err := o.median("first epoch: plain GETs", func() (epochResult, error) { return o.onePass(ctx, direct, order) })
	if err != nil {
		return err
	}
	o.add(measured("floor: first epoch with plain GETs", floor.rate()/copied.rate(), "of s5cmd"))
	c, err := o.startCluster(ctx, d, s3.BucketURL(originBucket))
	if err != nil {
		return err
	}
	for _, method := range []string{"listed", "unlisted"} {
		r, err := o.median("first epoch: shm "+method, func() (_ epochResult, err error) {
			source := c.readers("shm", method)
			if source.Namespace, err = c.newNamespace(ctx); err != nil {
				return epochResult{}, err
			}
			return o.onePass(ctx, source, order)
		})
		if err != nil {
			return err
		}
		o.add(measured("first epoch, "+method, r.rate()/copied.rate(), "of s5cmd"))
	}
	// Nodes skip writes that their drives cannot keep up with, which s5cmd cannot do.
	stored, err := c.diskTierBytes(ctx)
	if err == nil {
		o.add(measured("first epochs: bytes stored on disk", 100*float64(stored)/float64(copied.bytes), "%"))
	}
	return err
}

// diskTierBytes returns the size of the nodes' disk tiers, once their queues have had time to drain.
func (c *epochCluster) diskTierBytes(ctx context.Context) (total uint64, err error) {
	syncutil.Sleep(ctx, 250*time.Millisecond)
	a, err := admin.Dial(client.Config{Endpoints: c.Endpoints()})
	if err != nil {
		return 0, err
	}
	defer a.Close()
	usage, _, err := a.Usage(ctx)
	for _, u := range usage {
		total += u.DiskTierBytes
	}
	return total, err
}

// onePass reads the samples with new reader processes, which together keep 512 in flight.
func (o *epochBench) onePass(ctx context.Context, source readerConfig, order []int) (epochResult, error) {
	syscall.Sync()
	source.Batch = max(512/o.readers, 1)
	pool := readerPool{readerConfig: source}
	defer pool.stop()
	if err := pool.start(ctx, o.readers); err != nil {
		return epochResult{}, err
	}
	return pool.read(order)
}

//go:embed epoch_object.py
var objectScript string

// coldObject compares the first read of one large object with boto3's download.
func (o *epochBench) coldObject(ctx context.Context) error {
	bucket := s3test.Generated{Count: 1, Size: int64(o.size / 2)}
	key := bucket.Key(0)
	s3 := o.startOrigin(bucket)
	c, err := o.startCluster(ctx, nil, s3.BucketURL(originBucket))
	if err != nil {
		return err
	}
	dir, err := o.tempDir()
	if err != nil {
		return err
	}
	// python runs the script, which prints the seconds and the CPU seconds of its read.
	python := func(args ...string) (r epochResult, err error) {
		out, _, err := runProgram(exec.CommandContext(ctx, o.python, append([]string{"-c", objectScript}, args...)...))
		if err != nil {
			return r, fmt.Errorf("%w; --python needs the packages kvd and boto3", err)
		}
		var took, cpu float64
		_, err = fmt.Sscan(string(out), &r.bytes, &took, &cpu)
		r.samples = 1
		r.took = time.Duration(took * float64(time.Second))
		r.readerCPU = time.Duration(cpu * float64(time.Second))
		return r, err
	}
	cold := func(read func(namespace string) (epochResult, error)) (epochResult, error) {
		namespace, err := c.newNamespace(ctx)
		if err != nil {
			return epochResult{}, err
		}
		defer c.settle(ctx)
		before, _ := cpuTime(c.pids())
		r, err := read(namespace)
		after, _ := cpuTime(c.pids())
		r.serverCPU = after - before
		if err == nil && int64(r.bytes) != bucket.Size {
			err = fmt.Errorf("read %d bytes, want %d", r.bytes, bucket.Size)
		}
		return r, err
	}
	var opened, streamed []float64 // throughput relative to boto3's, by round
	for round := 1; round <= o.rounds; round++ {
		boto, err := python("boto3", s3.URL, originBucket, key, filepath.Join(dir, "object"))
		if err != nil {
			return err
		}
		syscall.Sync()
		open, err := cold(func(namespace string) (epochResult, error) {
			return python("kvd", strings.Join(c.Endpoints(), ","), namespace, key)
		})
		if err != nil {
			return err
		}
		stream, err := cold(func(namespace string) (epochResult, error) {
			return streamObject(ctx, client.Config{Endpoints: c.Endpoints(), Namespace: namespace}, key)
		})
		if err != nil {
			return err
		}
		o.record(fmt.Sprint("object: boto3, round ", round), boto)
		o.record(fmt.Sprint("object: Python's open, round ", round), open)
		o.record(fmt.Sprint("object: Go's Reader.WriteTo, round ", round), stream)
		opened = append(opened, open.bandwidth()/boto.bandwidth())
		streamed = append(streamed, stream.bandwidth()/boto.bandwidth())
	}
	const baseline = "boto3's download_file"
	o.add(medianRatio("cold object through Python's open", opened, baseline),
		medianRatio("cold object through Go's Reader", streamed, baseline))
	return nil
}

func streamObject(ctx context.Context, cfg client.Config, key string) (epochResult, error) {
	sdk, err := client.Dial(ctx, cfg)
	if err != nil {
		return epochResult{}, err
	}
	defer sdk.Close()
	start := time.Now()
	r, err := sdk.Open(ctx, []byte(key))
	if err != nil {
		return epochResult{}, err
	}
	defer r.Close()
	n, err := r.WriteTo(io.Discard)
	return epochResult{samples: 1, bytes: int(n), took: time.Since(start)}, err
}

// slowNode compares epochs on a healthy cluster with epochs during which one node is stopped for
// 1.9 s of every 2 s. The latter include finding that out, and fetching the node's share again.
func (o *epochBench) slowNode(ctx context.Context) error {
	const period, running, duration = 2 * time.Second, 100 * time.Millisecond, 10 * time.Second
	d := o.dataset("cold", o.size/4, minSampleBytes, maxSampleBytes)
	if err := d.write(o.root); err != nil {
		return err
	}
	c, err := o.startCluster(ctx, d, o.startOrigin(s3test.Dir(o.root)).BucketURL(originBucket))
	if err != nil {
		return err
	}
	if _, err := o.warm(ctx, c); err != nil {
		return err
	}
	pool := readerPool{readerConfig: c.readers("tcp", "listed")} // over shm, hits need nothing from a node
	defer pool.stop()
	if err := pool.start(ctx, o.readers); err != nil {
		return err
	}
	epochs := func(name string, least time.Duration) (total epochResult, err error) {
		for total.took < least {
			r, err := pool.read(o.rng.Perm(d.Files))
			if err != nil {
				return total, err
			}
			total.add(r)
		}
		o.record("slow node: "+name, total)
		return total, nil
	}
	// The first epoch also connects and maps regions, which would lower the reference.
	if _, err := pool.read(o.rng.Perm(d.Files)); err != nil {
		return err
	}
	healthy, err := epochs("healthy", duration/3)
	if err != nil {
		return err
	}
	node := c.Node(kvdNodes)
	var throttle sync.WaitGroup
	defer throttle.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	throttle.Go(func() {
		for ctx.Err() == nil {
			_ = node.Signal(syscall.SIGSTOP)
			syncutil.Sleep(ctx, period-running)
			_ = node.Signal(syscall.SIGCONT)
			syncutil.Sleep(ctx, running)
		}
	})
	first, err := epochs("first 10 s", duration)
	if err != nil {
		return err
	}
	later, err := epochs("later", duration/2)
	if err == nil {
		o.add(measured("one slow node: first 10 s", first.rate()/healthy.rate(), "of a healthy cluster"),
			measured("one slow node: later", later.rate()/healthy.rate(), "of a healthy cluster"))
	}
	return err
}
