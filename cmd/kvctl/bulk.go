package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// These constants limit how many tasks of a bulk command run at once. Each running task reserves
// its value's size, clamped to [minTaskBytes, maxTaskBytes], from a budget of windowBytes. On a
// small machine, the limit is therefore between 4 and 128 tasks.
const (
	minWindowBytes = 32 << 20
	minTaskBytes   = 256 << 10
	maxTaskBytes   = 8 << 20
)

// windowBytes returns the budget of a job's running tasks, each of which may have a file and a connection open.
func windowBytes() int64 {
	m := machine.Detect()
	maxTasks := int64(m.OpenFiles / 8)
	affordable := min(int64(m.SaveBytes()), maxTasks*minTaskBytes)
	return max(affordable, minWindowBytes)
}

// errUnchanged is the result of a task whose destination was already up to date.
var errUnchanged = errors.New("unchanged")

// skipError is returned by a task of a bulk command that skips its input because there is no data
// to transfer, for example because the file is a socket.
type skipError string

func (e skipError) Error() string { return "skipped: " + string(e) }

// fatalErrors are the errors that stop a whole bulk command instead of failing one key, because
// they would affect the remaining keys too.
var fatalErrors = []error{
	kvd.ErrUnavailable, kvd.ErrOutcomeUnknown, kvd.ErrExhausted, kvd.ErrDenied,
	kvd.ErrUnknownNamespace, kvd.ErrWrongCluster, syscall.ENOSPC, syscall.EDQUOT, syscall.EROFS,
}

// jobCounts is the summary of a job.
type jobCounts struct {
	Done      int     `json:"done"`
	Bytes     uint64  `json:"bytes"` // total size of the values counted by Done
	Unchanged int     `json:"unchanged"`
	Skipped   int     `json:"skipped"`
	Failed    int     `json:"failed"`
	Seconds   float64 `json:"seconds"`
	// AtLeast means that Done and Bytes omit the keys of requests that may have taken effect.
	AtLeast bool `json:"at_least,omitempty"`
}

// job runs one task per key in parallel and counts the results.
type job struct {
	ctx      context.Context // canceled by the first fatal error
	stop     context.CancelCauseFunc
	client   *core.Client
	progress *progress
	window   *semaphore.Weighted
	tasks    sync.WaitGroup
	running  sync.Map // maps a key to a channel that is closed when its task finishes

	mu       sync.Mutex
	counts   jobCounts
	firstErr error
}

// runJob runs a bulk command. It calls the produce function to start the tasks, waits for them and
// prints a summary, even after an error. The summary begins with the given verb, such as "loaded".
func (s *settings) runJob(cmd *cobra.Command, verb string, produce func(*job) error) error {
	return s.withStreamingClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
		j := &job{
			client:   c,
			progress: newProgress(cmd.ErrOrStderr(), cmd.Name()),
			window:   semaphore.NewWeighted(windowBytes()),
		}
		j.ctx, j.stop = context.WithCancelCause(ctx)
		defer j.stop(nil)
		start := time.Now()
		err := produce(j)
		j.tasks.Wait()
		j.progress.finish()
		if err == nil && j.ctx.Err() == nil {
			err = s.awaitUploads(ctx, c)
		}

		n := j.counts
		n.Seconds = time.Since(start).Seconds()
		if n.AtLeast {
			verb += " at least"
		}
		if s.output == "json" {
			_ = printJSON(cmd.OutOrStdout(), n) // execute reports write errors
		} else {
			out := terminal.NewWriter(cmd.OutOrStdout())
			terminal.Fprintf(out, "%s %s (%s) in %.1fs, %s/s; %d unchanged, %d skipped, %d failed\n",
				verb, plural(n.Done, "key"), humanize.IBytes(n.Bytes), n.Seconds,
				humanize.IBytes(uint64(float64(n.Bytes)/n.Seconds)), n.Unchanged, n.Skipped, n.Failed)
		}
		if err = cmp.Or(ctx.Err(), context.Cause(j.ctx), err, j.firstErr); err != nil {
			return fmt.Errorf("%s is incomplete (fix the cause and run it again to resume): %w", cmd.Name(), err)
		}
		return nil
	})
}

// start runs the task function in the background, after any earlier task for the same key. It
// blocks until the running tasks leave enough of the windowBytes budget, and fails only if the job
// has stopped. It must not be called concurrently.
func (j *job) start(key string, size int64, task func() error) error {
	j.await(key)
	cost := min(max(size, minTaskBytes), maxTaskBytes)
	if err := j.window.Acquire(j.ctx, cost); err != nil {
		return err
	}
	done := make(chan struct{})
	j.running.Store(key, done)
	j.tasks.Go(func() {
		j.record(key, size, task())
		j.running.Delete(key)
		close(done)
		j.window.Release(cost)
	})
	return nil
}

// await waits until the task that is processing the given key, if any, has finished.
func (j *job) await(key string) {
	if done, ok := j.running.Load(key); ok {
		<-done.(chan struct{})
	}
}

// record counts the result of one task, and prints a warning if the task was skipped or failed.
func (j *job) record(name string, size int64, err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	switch {
	case err == nil:
		j.counts.Done++
		j.counts.Bytes += uint64(size)
	case errors.Is(err, errHeld): // its upload records the result
	case errors.Is(err, errUnchanged):
		j.counts.Unchanged++
	case errors.As(err, new(skipError)):
		j.counts.Skipped++
		j.progress.warn(fmt.Errorf("%q: %w", name, err))
	case j.ctx.Err() == nil: // ignore the errors caused by canceling the job
		j.counts.Failed++
		err = fmt.Errorf("%q: %w", name, err)
		j.firstErr = cmp.Or(j.firstErr, err)
		if slices.ContainsFunc(fatalErrors, func(fatal error) bool { return errors.Is(err, fatal) }) {
			j.stop(err)
		} else {
			j.progress.warn(err)
		}
	}
}

// treeOptions returns the options with which a transfer of the SDK reports to the job.
func (j *job) treeOptions() core.TreeOptions {
	return core.TreeOptions{
		Planned:  func(bytes int64) { j.progress.addTotal(uint64(bytes)) },
		Advanced: func(bytes int64) { j.progress.add(uint64(bytes)) },
		Finished: func(r core.FileResult) {
			if r.Unchanged {
				r.Err = errUnchanged
			} else if r.Skipped != "" {
				r.Err = skipError(r.Skipped)
			}
			j.record(r.Source, r.Size, r.Err)
		},
	}
}

// recordDeleted counts keys that were deleted outside of a task, and the size of their values.
func (j *job) recordDeleted(keys, bytes int64) {
	j.mu.Lock()
	j.counts.Done += int(keys)
	j.counts.Bytes += uint64(bytes)
	j.mu.Unlock()
	j.progress.add(uint64(bytes))
}

// recordUnknownOutcome notes that a request may have processed keys that are not counted.
func (j *job) recordUnknownOutcome() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.counts.AtLeast = true
}

// warnSkipped warns of the names that a listing has omitted, if any.
func (j *job) warnSkipped(skipped kvd.Skipped) {
	if skipped.Count > 0 {
		j.progress.warn(skippedError(skipped))
	}
}

// forEachKey calls f for every key with the prefix. It lists the keys twice: once to compute the
// total for the ETA, and once to call f. This avoids holding all keys in memory.
func (j *job) forEachKey(prefix string, f func(kvd.Item) error) error {
	var skipped kvd.Skipped
	items := j.client.List(j.ctx, []byte(prefix), core.KeysOnly(), core.CountSkipped(&skipped))
	var total uint64
	for it, err := range items {
		if err != nil {
			return err
		}
		total += uint64(it.Size)
		j.progress.note("listing keys")
	}
	j.warnSkipped(skipped)
	j.progress.setTotal(total)
	for it, err := range items {
		if err == nil {
			err = f(it)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
