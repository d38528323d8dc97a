package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
)

const (
	// backlogTimeout limits the question whether there is anything to flush.
	backlogTimeout = 10 * time.Second
	// flushPatience is how long a flush before stopping waits for an origin that makes no progress. It
	// exceeds the minute for which one unanswered request can hold up the uploads.
	flushPatience = 90 * time.Second
	// flushReportInterval is the time between its messages.
	flushReportInterval = 5 * time.Second
)

// flushCluster waits for the origins of a cluster that is about to stop, for as long as they make
// progress. After an error, the cluster may hold the only copy of some writes.
func flushCluster(cfg client.Config, out io.Writer) error {
	a, err := admin.Dial(cfg)
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	ctx, cancel := context.WithTimeout(context.Background(), backlogTimeout)
	defer cancel()
	backlogs, err := a.Backlogs(ctx)
	if err != nil {
		return fmt.Errorf("check for writes that an origin lacks: %w", err)
	}
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(backlogs)) {
		if backlogs[name].Changes > 0 {
			cfg.Namespace = name
			errs = append(errs, flushNamespace(cfg, backlogs[name], out))
		}
	}
	return errors.Join(errs...)
}

func flushNamespace(cfg client.Config, left client.Backlog, out io.Writer) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stalled := time.AfterFunc(flushPatience, cancel)
	defer stalled.Stop()
	var reported time.Time
	progress := func(b client.Backlog) {
		if b.Changes < left.Changes || b.SentBytes > left.SentBytes {
			stalled.Reset(flushPatience)
		}
		left = b
		if b.Changes > 0 && time.Since(reported) >= flushReportInterval {
			reported = time.Now()
			fmt.Fprintf(out, "uploading to the origin: %s left\n", backlogText(b))
		}
	}
	c, err := client.Dial(ctx, cfg)
	if err == nil {
		defer func() { _ = c.Close() }()
		err = c.Flush(ctx, nil, progress)
	}
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		err = errors.Join(fmt.Errorf("no progress for %v", flushPatience), left.Err)
	}
	return fmt.Errorf("not uploaded: %s of namespace %s: %w", backlogText(left), cfg.Namespace, err)
}

func backlogText(b client.Backlog) string {
	noun := "changes"
	if b.Changes == 1 {
		noun = "change"
	}
	return fmt.Sprintf("%d %s (%s)", b.Changes, noun, humanize.IBytes(uint64(b.Bytes)))
}
