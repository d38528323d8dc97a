package calls

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

const (
	// rootPrefix is the directory of the bucket that all tools work in.
	rootPrefix = "runs/"
	rootURL    = harness.BucketURL + "/" + rootPrefix

	// concurrency is the number of calls in flight where a library has no call for many files.
	concurrency  = 32
	trialTimeout = 5 * time.Minute
)

// A job is one call of a tool. Its JSON encoding is the input of python/tools/bench_calls.py.
type job struct {
	Call   call     `json:"call"`
	Dir    string   `json:"dir"`    // relative to the tool's root, and with a final slash
	Target string   `json:"target"` // like Dir, for a copy or a rename
	Names  []string `json:"names"`  // of the files in Dir
	Size   int64    `json:"size"`   // of each file
	Local  string   `json:"local"`  // a directory with the files to write, or an empty one for those that are read
}

// A tool runs a job. It fails if it finds other numbers or sizes of files than the job has.
type tool func(context.Context, job) error

func (j job) isSingle() bool { return len(j.Names) == 1 }

// forEach calls f concurrently for each file.
func (j job) forEach(f func(name string) error) error {
	var g errgroup.Group
	g.SetLimit(concurrency)
	for _, name := range j.Names {
		g.Go(func() error { return f(name) })
	}
	return g.Wait()
}

func (j job) checkSize(size int64) error {
	if size != j.Size {
		return fmt.Errorf("a file in %s has %d bytes, want %d", j.Dir, size, j.Size)
	}
	return nil
}

func (j job) checkCount(count int) error {
	if count != len(j.Names) {
		return fmt.Errorf("%s has %d files, want %d", j.Dir, count, len(j.Names))
	}
	return nil
}

// A trial is one measurement of a row. It has directories of its own, so no tool has seen its files before.
type trial struct {
	row
	bed *testbed
	id  int
}

// A measurement is the outcome of a trial.
type measurement struct {
	returned time.Duration // until the call has returned
	finished time.Duration // until the bucket also has the result
	requests int64         // to the bucket
}

func (t trial) job() job {
	name, _ := strings.CutSuffix(string(t.call), repeatSuffix)
	return job{
		Call:   call(name),
		Dir:    fmt.Sprint(t.id, "a/"),
		Target: fmt.Sprint(t.id, "b/"),
		Names:  t.set.names(),
		Size:   t.set.size,
	}
}

// isSeeded reports whether the trial's files are put straight in the bucket. The other calls get files that
// the tool itself has written, as a job renames and deletes its own checkpoints.
func (t trial) isSeeded() bool {
	c := t.job().Call
	return t.bed.bucket != nil && (c == callStat || c == callList || c == callRead || c == callQuery)
}

// run prepares the trial, times its call and verifies the result.
func (t trial) run(ctx context.Context, use tool) (m measurement, err error) {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	downloads, err := os.MkdirTemp(t.bed.Dir, "")
	if err != nil {
		return m, err
	}
	defer os.RemoveAll(downloads)
	j := t.job()
	if err := t.prepare(ctx, use, filepath.Join(downloads, "first")); err != nil {
		return m, fmt.Errorf("prepare: %w", err)
	}
	j.Local = filepath.Join(downloads, "timed")
	if j.Call == callWrite {
		j.Local = t.set.sourceDir(t.bed.Dir, 0)
	} else if err := os.Mkdir(j.Local, 0o700); err != nil {
		return m, err
	}

	requests := t.bed.requests()
	start := time.Now()
	if err := use(ctx, j); err != nil {
		return m, err
	}
	m.returned = time.Since(start)
	if err := t.awaitBucket(ctx, j); err != nil {
		return m, err
	}
	m.finished = time.Since(start)
	m.requests = t.bed.requests() - requests

	if err := t.bed.flush(ctx); err != nil {
		return m, err
	}
	return m, t.verify(ctx, use, j)
}

// prepare makes the calls that precede the timed one.
func (t trial) prepare(ctx context.Context, use tool, downloads string) error {
	j := t.job()
	if j.Call != callWrite && !t.isSeeded() {
		write := j
		write.Call = callWrite
		for wave, names := range t.set.namesByWave() {
			write.Names = names
			write.Local = t.set.sourceDir(t.bed.Dir, wave)
			if err := use(ctx, write); err != nil {
				return err
			}
		}
		write.Names = j.Names
		if err := t.awaitBucket(ctx, write); err != nil {
			return err
		}
	}
	if j.Call != t.call {
		j.Local = downloads
		if err := os.Mkdir(j.Local, 0o700); err != nil {
			return err
		}
		if err := use(ctx, j); err != nil {
			return err
		}
	}
	return t.bed.flush(ctx)
}

// outcome returns the directory that has the files after a job has changed something, and the one that no
// longer has them. Either may be empty.
func (j job) outcome() (filled, emptied string) {
	switch j.Call {
	case callWrite:
		return j.Dir, ""
	case callCopy:
		return j.Target, ""
	case callRename:
		return j.Target, j.Dir
	case callDelete:
		return "", j.Dir
	}
	return "", ""
}

// awaitBucket waits until the bucket has a job's changes. Asking the bucket treats all tools alike, including
// those that upload in the background and cannot be flushed.
func (t trial) awaitBucket(ctx context.Context, j job) error {
	if t.bed.bucket == nil {
		return nil
	}
	filled, emptied := j.outcome()
	has := func(dir, name string) bool {
		object, ok := t.bed.contents.Get(rootPrefix + dir + name)
		return ok && object.Size == j.Size
	}
	for _, name := range j.Names {
		for (filled != "" && !has(filled, name)) || (emptied != "" && has(emptied, name)) {
			if !syncutil.Sleep(ctx, time.Millisecond) {
				return fmt.Errorf("wait for the bucket to have the %s of %s: %w", j.Call, j.Dir+name, ctx.Err())
			}
		}
	}
	return nil
}

// verify checks the files that a job has changed, and then frees the bucket's memory.
func (t trial) verify(ctx context.Context, use tool, j job) error {
	filled, emptied := j.outcome()
	if t.bed.bucket == nil {
		for dir, names := range map[string][]string{filled: j.Names, emptied: nil} {
			if dir == "" {
				continue
			}
			if err := use(ctx, job{Call: callList, Dir: dir, Names: names}); err != nil {
				return err
			}
		}
		return nil
	}
	for _, name := range j.Names {
		if filled != "" {
			if err := t.set.file(name).VerifyObject(t.bed.contents, rootPrefix+filled+name); err != nil {
				return err
			}
		}
		t.bed.contents.Delete(rootPrefix + j.Dir + name)
		t.bed.contents.Delete(rootPrefix + j.Target + name)
	}
	return nil
}
