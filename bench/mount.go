package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

const (
	mountNamespace   = "dataset"
	mountReaders     = 4
	mountShards      = 16
	mountSampleBytes = 110 << 10
)

var mountScenarios = []string{"read", "cold", "write", "untar", "rename"}

// mountBench compares kvd mount with local files and with other FUSE clients of S3.
type mountBench struct {
	nodeFlags
	scenarios           []string
	files, rounds       int
	readSize, writeSize byteSize
}

func newMount() *cobra.Command {
	o := mountBench{readSize: 512 << 20, writeSize: 1 << 30}
	cmd := &cobra.Command{
		Use:   "mount",
		Short: "Compare kvd mount with local files, rclone, s3fs-fuse and JuiceFS",
		Long: `Four processes read shuffled 110 KiB files with the system calls that Python makes, and then a
quarter each of one large file. The data is in each system's cache, and the kernel's copy is dropped
before each round. Writing is compared with kvctl put.

The scenario cold reads one large file with dd through an empty local cache, and compares that with
s5cmd cat. Its bucket answers after 30 ms, at 90 MB/s on each connection.

The scenario untar extracts 500 files of 4 KiB into a mount of a bucket, with and without a cluster,
and rename renames a directory of 100 files. Their bucket is in memory, and counts the requests.

JuiceFS is measured if juicefs is on PATH. Needs FUSE. Run it under unshare --mount, so that no
mount can be left behind.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return o.run(cmd) },
	}
	fs := cmd.Flags()
	fs.StringSliceVar(&o.scenarios, "scenarios", mountScenarios, "scenarios to run")
	fs.IntVar(&o.files, "files", 1000, "number of small files")
	fs.Var(&o.readSize, "read-size", "size of the file that is read sequentially")
	fs.Var(&o.writeSize, "write-size", "size of the file that is written, and of the one that is read cold")
	fs.IntVar(&o.rounds, "rounds", 5, "number of measurements per system")
	o.define(cmd)
	return cmd
}

func (o *mountBench) run(cmd *cobra.Command) error {
	if err := checkScenarios(o.scenarios, mountScenarios); err != nil {
		return err
	}
	if min(o.files, o.rounds) < 1 || min(o.readSize, o.writeSize) < mountReaders*mib {
		return errors.New("--files and --rounds must be positive, and --read-size and --write-size at least 4MiB")
	}
	settings := map[string]string{
		"files": fmt.Sprint(o.files), "read": o.readSize.String(), "write": o.writeSize.String(),
		"rounds": fmt.Sprint(o.rounds),
	}
	return o.nodeFlags.run(cmd, settings, func(ctx context.Context, r *benchRun) (err error) {
		o.binary, err = kvdBinary(ctx, o.binary, r.dir)
		if err != nil {
			return err
		}
		bed := &mountTestbed{benchRun: r, kvd: o.binary, origin: filepath.Join(r.dir, "origin")}
		samples := &dataset{
			Name:    "samples",
			Files:   o.files,
			MinSize: mountSampleBytes,
			MaxSize: mountSampleBytes,
			Seed:    o.seed,
		}
		large := largeFile{Key: "large", Size: int64(o.readSize)}
		if err := samples.init().write(bed.origin); err != nil {
			return err
		}
		bed.objects = &s3test.Memory{}
		bed.bucket = s3test.Start(map[string]s3test.Bucket{smallFileStore: bed.objects})
		defer bed.bucket.Close()
		c, err := o.start(ctx, r.dir, kvdNodes, mountShards, "--memory", "2GiB", "--store", "file://"+bed.origin,
			"--store", bed.bucket.BucketURL(smallFileStore))
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, c.Kill()) }()
		defer bed.close()
		bed.endpoints = c.Endpoints()
		creating, cancel := context.WithTimeout(ctx, readyTimeout)
		defer cancel()
		if err := createNamespace(
			creating, bed.endpoints, admin.NamespaceSpec{Name: mountNamespace, Origin: "file://" + bed.origin},
		); err != nil {
			return err
		}
		r.report.Columns = []string{"workload", "system", "MiB/s", "lowest", "highest"}
		if slices.Contains(o.scenarios, "read") {
			r.recordFailure("read", o.read(ctx, bed, samples, large))
		}
		if slices.Contains(o.scenarios, "cold") {
			r.recordFailure("cold", o.readCold(ctx, bed))
		}
		if slices.Contains(o.scenarios, "write") {
			r.recordFailure("write", o.write(ctx, bed))
		}
		if slices.Contains(o.scenarios, "untar") {
			r.recordFailure("untar", o.untar(ctx, bed))
		}
		if slices.Contains(o.scenarios, "rename") {
			r.recordFailure("rename", o.rename(ctx, bed))
		}
		return nil
	})
}

func (o *mountBench) read(ctx context.Context, bed *mountTestbed, samples *dataset, large largeFile) error {
	if err := large.write(bed.origin); err != nil {
		return err
	}
	systems, err := bed.mountAll(ctx)
	if err != nil {
		return err
	}
	pools := make([]readerPool, len(systems))
	for i, s := range systems {
		pools[i].readerConfig = samples.readers("python files", "", s.dir)
		pools[i].Batch = 1
		defer pools[i].stop()
		if err := pools[i].start(ctx, mountReaders); err != nil {
			return err
		}
	}
	rng := rand.New(rand.NewPCG(o.seed, 0))
	shuffled := func(p *readerPool) (int64, error) {
		r, err := p.read(rng.Perm(o.files))
		return int64(r.bytes), err
	}
	sequential := func(p *readerPool) (int64, error) {
		share := large.Size / mountReaders
		err := p.doEach(func(i int) task { return readFile{File: large, Offset: int64(i) * share, Length: share} })
		return share * mountReaders, err
	}
	for _, w := range []struct {
		name string
		read func(*readerPool) (bytes int64, err error)
	}{
		{"shuffled files", shuffled},
		{"sequential", sequential},
	} {
		bed.logf("%s", w.name)
		results := rates{}
		// The first round fills each system's cache, and the kernel's with names.
		for n, i := range schedule(len(systems), 1+o.rounds) {
			s := systems[i]
			if err := s.dropPages(); err != nil {
				return err
			}
			began := time.Now()
			total, err := w.read(&pools[i])
			if err != nil {
				return fmt.Errorf("%s: %w", s.name, err)
			}
			if n >= len(systems) {
				results[s.name] = append(results[s.name], float64(total)/mib/time.Since(began).Seconds())
			}
		}
		for _, s := range systems {
			results.report(bed.benchRun, w.name, s.name)
		}
		for _, system := range []string{kvdRevision, kvdHead} {
			bed.add(results.ratio(w.name, system, localFiles), results.ratio(w.name, system, rcloneCached))
		}
	}
	return nil
}

func (o *mountBench) write(ctx context.Context, bed *mountTestbed) error {
	kvctl := filepath.Join(filepath.Dir(o.binary), "kvctl")
	if _, err := os.Stat(kvctl); err != nil {
		kvctl = filepath.Join(bed.dir, "kvctl")
		err := runQuietly(ctx, "go", "build", "-buildvcs=false", "-o", kvctl, "github.com/kvd-io/kvd/cmd/kvctl")
		if err != nil {
			return err
		}
	}
	file := largeFile{Key: "source", Size: int64(o.writeSize)}
	source := filepath.Join(bed.dir, file.Key)
	if err := file.write(bed.dir); err != nil {
		return err
	}
	m, err := bed.mountKVD(ctx, "kvd mount", "default")
	if err != nil {
		return err
	}
	c, err := client.Dial(ctx, client.Config{Endpoints: bed.endpoints})
	if err != nil {
		return err
	}
	defer c.Close()
	names := []string{m.name, "kvctl put"}
	commands := [][]string{
		{"cp", source, filepath.Join(m.dir, "written")},
		{kvctl, bed.endpointsFlag(), "put", "written", "--file", source},
	}
	results := rates{}
	digests := map[[16]byte]bool{}
	for _, i := range schedule(len(commands), o.rounds) {
		began := time.Now()
		if err := runQuietly(ctx, commands[i][0], commands[i][1:]...); err != nil {
			return err
		}
		results[names[i]] = append(results[names[i]], float64(o.writeSize>>20)/time.Since(began).Seconds())
		info, err := c.Stat(ctx, []byte("written"))
		if err != nil {
			return err
		}
		digests[info.Digest] = true
		if _, err := c.Delete(ctx, []byte("written")); err != nil {
			return err
		}
	}
	if len(digests) != 1 {
		return errors.New("the mount and kvctl stored different contents")
	}
	results.report(bed.benchRun, "write", names[0])
	results.report(bed.benchRun, "write", names[1])
	bed.add(results.ratio("write", names[0], names[1]))
	return nil
}

// runQuietly runs a program, and returns its output only if it fails.
func runQuietly(ctx context.Context, program string, args ...string) error {
	cmd := exec.CommandContext(ctx, program, args...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("run %s: %w\n%s", filepath.Base(program), err, tail(string(out), 10))
	}
	return nil
}
