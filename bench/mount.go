package main

import (
	"context"
	"encoding/json"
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
)

const (
	mountNamespace = "dataset"
	mountReaders   = 4
	mountShards    = 16
)

// mountBench compares kvd mount with local files and with other FUSE clients of S3.
type mountBench struct {
	nodeFlags
	parts               []string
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

JuiceFS is measured if juicefs is on PATH, and accelerator utilization if dlio_benchmark is. Needs
FUSE. Run it under unshare --mount, so that no mount can be left behind.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return o.run(cmd) },
	}
	fs := cmd.Flags()
	fs.StringSliceVar(&o.parts, "parts", []string{"read", "write", "dlio"}, "what to measure")
	fs.IntVar(&o.files, "files", 1000, "number of small files")
	fs.Var(&o.readSize, "read-size", "size of the file that is read sequentially")
	fs.Var(&o.writeSize, "write-size", "size of the file that is written")
	fs.IntVar(&o.rounds, "rounds", 5, "number of measurements per system")
	o.define(cmd)
	return cmd
}

func (o *mountBench) run(cmd *cobra.Command) error {
	if min(o.files, o.rounds) < 1 || min(o.readSize, o.writeSize) < mountReaders*mountBlock {
		return errors.New("--files and --rounds must be positive, and --read-size and --write-size at least 4MiB")
	}
	settings := map[string]string{
		"files": fmt.Sprint(o.files), "read": o.readSize.String(), "write": o.writeSize.String(), "rounds": fmt.Sprint(o.rounds),
	}
	return o.nodeFlags.run(cmd, settings, func(ctx context.Context, r *benchRun) (err error) {
		o.binary, err = kvdBinary(ctx, o.binary, r.dir)
		if err != nil {
			return err
		}
		bed := &mountTestbed{benchRun: r, kvd: o.binary, origin: filepath.Join(r.dir, "origin")}
		data := mountData{Files: o.files, Blocks: int(o.readSize / mountBlock), Seed: o.seed}
		if err := data.write(bed.origin); err != nil {
			return err
		}
		c, err := o.start(ctx, r.dir, kvdNodes, mountShards, "--memory", "2GiB", "--store", "local=file://"+bed.origin)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, c.Kill()) }()
		defer bed.close()
		bed.endpoints = c.Endpoints()
		creating, cancel := context.WithTimeout(ctx, readyTimeout)
		defer cancel()
		if err := createNamespace(creating, bed.endpoints, admin.NamespaceSpec{Name: mountNamespace, Origin: "local"}); err != nil {
			return err
		}
		r.report.Columns = []string{"workload", "system", "MiB/s", "lowest", "highest"}
		for _, part := range o.parts {
			switch part {
			case "read":
				err = o.read(ctx, bed, data)
			case "write":
				err = o.write(ctx, bed)
			case "dlio":
				err = runDLIO(ctx, bed)
			default:
				err = errors.New("--parts: want read, write or dlio")
			}
			r.recordFailure(part, err)
		}
		return nil
	})
}

// rates holds the throughput of each round in MiB/s, by system.
type rates map[string][]float64

func (s rates) report(r *benchRun, workload, system string) {
	r.report.row(workload, system, median(s[system]), slices.Min(s[system]), slices.Max(s[system]))
}

// ratio compares a system with a baseline round by round; see medianRatio.
func (s rates) ratio(workload, system, baseline string, want float64) bound {
	var ratios []float64
	for i, rate := range s[system] {
		ratios = append(ratios, rate/s[baseline][i])
	}
	return medianRatio(workload+": "+system, ratios, baseline, want)
}

// medianRatio returns the median and range of ratios. The median must reach want unless that is zero.
func medianRatio(name string, ratios []float64, baseline string, want float64) bound {
	b := measured(name, median(ratios), "of "+baseline)
	if want > 0 {
		b = atLeast(b.Name, b.Seen, want, b.Unit)
	}
	b.Range = []float64{slices.Min(ratios), slices.Max(ratios)}
	return b
}

func (o *mountBench) read(ctx context.Context, bed *mountTestbed, data mountData) error {
	systems, err := bed.mountAll(ctx)
	if err != nil {
		return err
	}
	var readers clientGroup
	defer readers.stop()
	if err := readers.spawn(ctx, mountReaders, "mount-reader", data); err != nil {
		return err
	}
	rng := rand.New(rand.NewPCG(o.seed, 0))
	for _, w := range []struct {
		name              string
		sequential        bool
		ofLocal, ofRclone float64
	}{
		{"shuffled files", false, 0.6, 5},
		{"sequential", true, 0, 3},
	} {
		bed.logf("%s", w.name)
		results := rates{}
		// The first round fills each system's cache, and the kernel's with names.
		for n, i := range schedule(len(systems), 1+o.rounds) {
			s := systems[i]
			if err := s.dropPages(); err != nil {
				return err
			}
			order := rng.Perm(o.files)
			began := time.Now()
			sizes, err := callClients[int64](readers, func(reader int) any {
				return mountRead{Root: s.dir, Reader: reader, Sequential: w.sequential, Order: order}
			})
			if err != nil {
				return fmt.Errorf("%s: %w", s.name, err)
			}
			var total int64
			for _, size := range sizes {
				total += size
			}
			if n >= len(systems) {
				results[s.name] = append(results[s.name], float64(total)/(1<<20)/time.Since(began).Seconds())
			}
		}
		for _, s := range systems {
			results.report(bed.benchRun, w.name, s.name)
		}
		for _, system := range []string{kvdRevision, kvdHead} {
			bed.target(results.ratio(w.name, system, localFiles, w.ofLocal), results.ratio(w.name, system, rcloneCached, w.ofRclone))
		}
	}
	return nil
}

func (o *mountBench) write(ctx context.Context, bed *mountTestbed) error {
	kvctl := filepath.Join(filepath.Dir(o.binary), "kvctl")
	if _, err := os.Stat(kvctl); err != nil {
		kvctl = filepath.Join(bed.dir, "kvctl")
		if err := runQuietly(ctx, "go", "build", "-buildvcs=false", "-o", kvctl, "github.com/kvd-io/kvd/cmd/kvctl"); err != nil {
			return err
		}
	}
	source := filepath.Join(bed.dir, "source")
	if err := (mountData{Blocks: int(o.writeSize / mountBlock), Seed: o.seed}).writeLarge(source); err != nil {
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
	bed.target(results.ratio("write", names[0], names[1], 0.7))
	return nil
}

// runDLIO emulates training with the sample size and step time of MLPerf Storage's RetinaNet on one
// B200. DLIO reports the mean of two epochs. The first is also shown by itself, because the second reads
// from the kernel's cache.
func runDLIO(ctx context.Context, bed *mountTestbed) error {
	const program = "dlio_benchmark"
	if _, err := exec.LookPath(program); err != nil {
		bed.report.Notes = append(bed.report.Notes, program+" is not on PATH, so accelerator utilization was not measured")
		return nil
	}
	output := filepath.Join(bed.dir, "dlio-output")
	run := func(root string, generate bool) error {
		args := []string{"workload=unet3d_h100", "hydra.run.dir=" + output}
		for _, setting := range []string{
			fmt.Sprint("workflow.generate_data=", generate), fmt.Sprint("workflow.train=", !generate), "workflow.checkpoint=False",
			"dataset.data_folder=" + filepath.Join(root, "dlio"), "dataset.num_files_train=480", "dataset.num_files_eval=1",
			"dataset.record_length=322957", "dataset.record_length_stdev=0", "dataset.record_length_resize=4096",
			"reader.batch_size=24", "reader.read_threads=2", "train.epochs=2", "train.computation_time=0.04755",
			"checkpoint.checkpoint_folder=" + filepath.Join(output, "checkpoints"),
		} {
			args = append(args, "++workload."+setting)
		}
		return runQuietly(ctx, program, args...)
	}
	if err := run(bed.origin, true); err != nil {
		return err
	}
	if err := bed.warm(ctx); err != nil {
		return err
	}
	revision, err := bed.mountKVD(ctx, kvdRevision, mountNamespace, "--snapshot")
	if err != nil {
		return err
	}
	head, err := bed.mountKVD(ctx, kvdHead, mountNamespace)
	if err != nil {
		return err
	}
	// DLIO itself needs much of a small machine's CPU, which the result for local files shows.
	for _, system := range []mountedSystem{{name: localFiles, dir: bed.origin}, revision, head} {
		if err := errors.Join(system.dropPages(), run(system.dir, false)); err != nil {
			return err
		}
		u, err := readUtilization(filepath.Join(output, "summary.json"))
		if err != nil {
			return err
		}
		name := "DLIO: accelerator utilization, " + system.name
		mean := measured(name, u.Mean, "%")
		if system == revision {
			mean = atLeast(name, u.Mean, 85, "%")
		}
		bed.target(mean, measured(name+", first epoch", u.Epochs[0], "%"))
	}
	return nil
}

// utilization is the percentage of time for which DLIO's accelerator was busy.
type utilization struct {
	Mean   float64    `json:"train_au_mean_percentage"`
	Epochs [2]float64 `json:"train_au_percentage"`
}

func readUtilization(summaryFile string) (utilization, error) {
	text, err := os.ReadFile(summaryFile)
	if err != nil {
		return utilization{}, err
	}
	var summary struct{ Metric utilization }
	err = json.Unmarshal(text, &summary)
	return summary.Metric, err
}

// runQuietly runs a program, and returns its output only if it fails.
func runQuietly(ctx context.Context, program string, args ...string) error {
	cmd := exec.CommandContext(ctx, program, args...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("run %s: %w\n%s", filepath.Base(program), err, tail(string(out), 10))
	}
	return nil
}
