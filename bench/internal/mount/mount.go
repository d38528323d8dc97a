// Package mount compares kvd mount with other ways to read a bucket as files.
package mount

import (
	"context"
	"io"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const readerProcesses = 4

type benchmark struct {
	samples, rounds int
	large           dataset.File
}

// Command returns the command "bench mount".
func Command() *cobra.Command {
	b := &benchmark{large: dataset.File{Key: "large"}}
	cmd := &cobra.Command{
		Use:   "mount",
		Short: "How does the mount compare with rclone, JuiceFS and s5cmd?",
		Long: `Reads through kvd mount and its alternatives. JuiceFS is measured if juicefs is on PATH.
Needs FUSE. Run it under unshare --mount, so that no mount can be left behind.`,
	}
	harness.CountVar(cmd.Flags(), &b.samples, "samples", 2000, "number of small files, of 55-165 KiB each")
	harness.SizeVar(cmd.Flags(), &b.large.Size, "size", 512*harness.MiB, "size of the large file")
	harness.CountVar(cmd.Flags(), &b.rounds, "rounds", 3, "number of measurements per system")
	return harness.Command(cmd,
		harness.Scenario{Name: "cached", Summary: "files in each mount's cache, and on the local disk", Run: b.cached},
		harness.Scenario{Name: "cold", Summary: "a large file without a cluster, against s5cmd cat", Run: b.cold})
}

func (b *benchmark) cached(ctx context.Context, r *harness.Run) error {
	root := filepath.Join(r.Dir, "bucket")
	if err := dataset.Write(root, b.samples); err != nil {
		return err
	}
	if err := b.large.Create(root); err != nil {
		return err
	}
	mounts, err := mountAll(ctx, r, root)
	if err != nil {
		return err
	}
	systems := slices.Sorted(maps.Keys(mounts))
	readers := map[string]harness.Workers{}
	for system, mounted := range mounts {
		connect := dataset.Connect{Source: dataset.PythonFiles, Addresses: []string{mounted.dir}, Batch: 1}
		if readers[system], err = r.StartWorkers(ctx, readerProcesses, connect); err != nil {
			return err
		}
	}
	compare := func(task string, size int64, read func(harness.Workers) error) error {
		cpuTimes := map[string][]float64{}
		// An extra round fills each system's cache, and the kernel's with names.
		rates, err := harness.Alternate(1+b.rounds, systems, func(system string) (float64, error) {
			if err := dropPages(mounts[system].dir); err != nil {
				return 0, err
			}
			before, _ := harness.CPUTime(mounts[system].pids)
			rate, err := harness.Throughput(size, func() error { return read(readers[system]) })
			if after, ok := harness.CPUTime(mounts[system].pids); ok {
				cpuTimes[system] = append(cpuTimes[system], (after-before).Seconds()*harness.GiB/float64(size))
			}
			return rate, err
		})
		if err != nil {
			return err
		}
		for _, system := range systems {
			r.Add(task, system, "MiB/s", rates[system][1:]...)
		}
		for _, system := range systems {
			if times := cpuTimes[system]; len(times) > 1 {
				r.Add(task+", CPU time of the mount", system, "s per GiB", times[1:]...)
			}
		}
		return nil
	}

	rng := rand.New(rand.NewPCG(harness.Seed, 0))
	err = compare("Cached small files, shuffled", dataset.Size(b.samples), func(ws harness.Workers) error {
		return dataset.ReadEpoch(ws, rng.Perm(b.samples))
	})
	if err != nil {
		return err
	}
	err = compare("Cached large file, one reader", b.large.Size, func(ws harness.Workers) error {
		_, err := ws[0].Call(dataset.ReadFile{File: b.large, Length: b.large.Size})
		return err
	})
	if err != nil {
		return err
	}
	share := b.large.Size / readerProcesses
	return compare("Cached large file", share*readerProcesses, func(ws harness.Workers) error {
		return ws.DoEach(func(i int) harness.Request {
			return dataset.ReadFile{File: b.large, Offset: int64(i) * share, Length: share}
		})
	})
}

// dropPages removes the files under dir from the page cache, so that reads reach their file system. A
// mount's own disk cache stays in memory, as kvd's cache does.
func dropPages(dir string) error {
	unix.Sync() // dirty pages cannot be dropped
	return filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		return unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED)
	})
}

func (b *benchmark) cold(ctx context.Context, r *harness.Run) error {
	s5cmd, err := harness.Install(ctx, "conda-bin.sh", "s5cmd", "s5cmd")
	if err != nil {
		return err
	}
	r.Describe("s5cmd", harness.VersionOf(s5cmd, "version"))
	if err := b.large.Create(r.Dir); err != nil {
		return err
	}
	bucket := r.StartBucket(s3test.Dir(r.Dir))
	systems := []string{harness.KVD, "s5cmd"}
	rates, err := harness.Alternate(b.rounds, systems, func(system string) (rate float64, err error) {
		if system != harness.KVD {
			cat := exec.CommandContext(ctx, s5cmd, "--no-sign-request", "--endpoint-url", bucket.URL,
				"cat", "--concurrency=16", "--part-size=8", harness.BucketURL+"/"+b.large.Key)
			return harness.Throughput(b.large.Size, cat.Run)
		}
		err = r.Sub(func(r *harness.Run) error {
			mounted, err := mountWithoutCluster(ctx, r, bucket)
			if err != nil {
				return err
			}
			rate, err = b.readWithDD(ctx, filepath.Join(mounted.dir, b.large.Key))
			return err
		})
		return rate, err
	})
	if err != nil {
		return err
	}
	for _, system := range systems {
		r.Add("First read of a large file", system, "MiB/s", rates[system]...)
	}
	return nil
}

// readWithDD returns dd's rate in MiB/s. It verifies the file afterwards, because s5cmd does not pay for that.
func (b *benchmark) readWithDD(ctx context.Context, path string) (float64, error) {
	dd := exec.CommandContext(ctx, "dd", "bs=1M", "if="+path)
	rate, err := harness.Throughput(b.large.Size, dd.Run)
	if err != nil {
		return 0, err
	}
	return rate, b.large.Verify(0, b.large.Size, func(w io.Writer) error {
		cat := exec.CommandContext(ctx, "cat", path)
		cat.Stdout = w
		return cat.Run()
	})
}
