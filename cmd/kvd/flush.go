package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os/signal"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const (
	// backlogTimeout limits the question whether there is anything to flush.
	backlogTimeout = 10 * time.Second
	// flushReportInterval is the time between the messages of a flush.
	flushReportInterval = 5 * time.Second
	// echoTime is how long signals count as copies of the first, such as those that a wrapper forwards.
	echoTime = 500 * time.Millisecond
)

var errInterrupted = errors.New("interrupted")

// untilSecondSignal returns a context that ends if SIGINT or SIGTERM arrives after running has ended.
func untilSecondSignal(running context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(context.Background())
	release := context.AfterFunc(running, func() {
		if !syncutil.Sleep(ctx, echoTime) {
			return
		}
		signaled, stop := signal.NotifyContext(ctx, stopSignals()...)
		defer stop()
		<-signaled.Done()
		cancel(errInterrupted)
	})
	return ctx, func() {
		release()
		cancel(nil)
	}
}

// flushCluster waits for the origins of a cluster that is about to stop, for as long as they make
// progress. After an error, the cluster may hold the only copy of some writes. running is the context
// that the first signal ends; a second one ends the wait.
func flushCluster(running context.Context, cfg core.Config, out io.Writer) error {
	ctx, stop := untilSecondSignal(running)
	defer stop()
	a, err := admin.Dial(cfg.Config)
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	asking, cancel := context.WithTimeout(ctx, backlogTimeout)
	defer cancel()
	backlogs, err := a.Backlogs(asking)
	if err != nil {
		return fmt.Errorf("check for writes that an origin lacks: %w", err)
	}
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(backlogs)) {
		if backlogs[name].Changes == 0 {
			errs = append(errs, backlogs[name].Loss)
			continue
		}
		cfg.Namespace = name
		errs = append(errs, flushNamespace(ctx, cfg, kvd.Backlog(backlogs[name]), out))
	}
	return errors.Join(errs...)
}

// flushNamespace waits for one origin.
func flushNamespace(
	ctx context.Context, cfg core.Config, left kvd.Backlog, out io.Writer,
) error {
	var reported time.Time
	progress := func(b kvd.Backlog) {
		left = b
		if b.Changes > 0 && time.Since(reported) >= flushReportInterval {
			reported = time.Now()
			fmt.Fprintf(out, "uploading to the bucket: %s left; a second Ctrl-C or SIGTERM stops waiting and keeps the data\n",
				backlogText(b))
			if b.Err != nil {
				fmt.Fprintf(out, "the upload is failing: %v\n", b.Err)
			}
		}
	}
	c, err := core.Dial(ctx, cfg)
	if err == nil {
		defer func() { _ = c.Close() }()
		err = c.FlushTarget(ctx, "", core.DefaultFlushTimeout, progress)
	}
	if err == nil {
		return errors.Join(left.Err, left.Loss) // FlushTarget ignores a possible loss
	}
	if left.Changes == 0 {
		return err
	}
	if ctx.Err() != nil {
		err = errors.Join(context.Cause(ctx), left.Err)
	}
	return fmt.Errorf("not uploaded: %s of %s: %w", backlogText(left), objecturl.Describe(cfg.Namespace), err)
}

func backlogText(b kvd.Backlog) string {
	return fmt.Sprintf("%s (%s)", english.Plural(int(b.Changes), "change", ""), humanize.IBytes(uint64(b.Bytes)))
}
