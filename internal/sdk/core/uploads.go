package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// A writer that ends waits for its own uploads, because whatever runs next may read the bucket. This file has
// that wait for all front ends.

// WaitForUploadsVariable names the environment variable that, if it is 0, lets a writer end without waiting for
// its uploads.
const WaitForUploadsVariable = "KVD_WAIT_FOR_UPLOADS"

const (
	// firstReportDelay keeps a short wait silent.
	firstReportDelay = time.Second
	// reportInterval is the time between the later reports of a wait.
	reportInterval = 5 * time.Second
)

// WaitsForUploads reports whether an environment lets a writer wait for its uploads when it ends.
func WaitsForUploads(getenv func(string) string) (bool, error) {
	waits, err := parse.Variable(WaitForUploadsVariable, cmp.Or(getenv(WaitForUploadsVariable), "1"), parse.Bool)
	if err != nil {
		return false, fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	return waits, nil
}

// Unflushed returns the highest version of the Client's writes and deletes, for [Client.AwaitUploads]. It returns
// zero if the Client has made none, uploads nothing in the background, or has since flushed its whole URL.
func (c *Client) Unflushed() uint64 { return c.objects.Unflushed() }

// AwaitUploads waits until the origin has the changes under the Client's URL up to a version. That is a result of
// [Client.Unflushed], possibly of an earlier Client of the same URL and timeline. If it is zero, AwaitUploads sends
// no request.
//
// AwaitUploads fails as [Client.FlushTarget] does, but also waits for a cluster that does not answer. Its error says
// what becomes of the changes.
func (c *Client) AwaitUploads(
	ctx context.Context, version uint64, timeout time.Duration, progress func(kvd.Backlog),
) error {
	if version == 0 {
		return nil
	}
	if progress == nil {
		progress = func(kvd.Backlog) {}
	}
	err := whileProgressing(ctx, timeout, progress, func(ctx context.Context, answered func(kvd.Backlog)) error {
		return c.flushThrough(ctx, version, answered, progress)
	})
	if err == nil {
		return nil
	}
	err = fmt.Errorf("wait for the uploads to %s: %w", c.Origin()+c.Prefix(), err)
	if errors.Is(err, kvd.ErrValueLost) || errors.Is(err, kvd.ErrFenced) {
		return err
	}
	return fmt.Errorf("%w; the cluster keeps uploading, and kvctl flush waits for that", err)
}

// flushThrough repeats a flush until the cluster answers it. It passes each answer to answered. After a request that
// has failed, it passes the latest answer with that request's error to failed.
func (c *Client) flushThrough(ctx context.Context, version uint64, answered, failed func(kvd.Backlog)) error {
	var left kvd.Backlog
	var failure error // of the latest request that ctx has not interrupted
	for {
		err := c.objects.FlushThrough(ctx, version, func(b kvd.Backlog) {
			left = b
			failure = nil
			answered(b)
		})
		switch {
		case err != nil && ctx.Err() != nil && failure != nil:
			return fmt.Errorf("%w: %w: %v", errUnanswered, ctx.Err(), failure)
		case ctx.Err() != nil, !conn.Retryable(err):
			return err
		}
		failure = err
		left.Err = err
		failed(left)
		syncutil.Sleep(ctx, c.cfg.RetryMax)
	}
}

// LogUploads returns a function for the progress of [Client.AwaitUploads], which logs what is left unless the wait
// is short.
func (c *Client) LogUploads(log *slog.Logger) func(kvd.Backlog) {
	due := time.Now().Add(firstReportDelay)
	return func(b kvd.Backlog) {
		if (b.Changes == 0 && b.Err == nil) || time.Now().Before(due) {
			return
		}
		due = time.Now().Add(reportInterval)
		fields := []any{"url", c.Origin() + c.Prefix(), "changes_left", b.Changes, "bytes_left", b.Bytes - b.SentBytes}
		if b.Err != nil {
			fields = append(fields, "err", b.Err)
		}
		log.Warn("waiting for uploads to the bucket", fields...)
	}
}

// Shutdown waits for the Client's own uploads, unless Config.Env opts out, and then closes the Client. A Client
// without a Logger reports its progress to the default logger, since its program would otherwise seem to hang.
// Shutdown does nothing if the Client is already closed.
func (c *Client) Shutdown(ctx context.Context) error {
	log := c.cfg.Logger
	if log.Handler() == slog.DiscardHandler {
		log = slog.Default().With(conn.LogSource)
	}
	waits, err := c.cfg.waitsForUploads()
	if waits && c.revision == nil && !c.isDisconnected() {
		err = c.AwaitUploads(ctx, c.Unflushed(), DefaultFlushTimeout, c.LogUploads(log))
	}
	return errors.Join(err, c.Close())
}

// isDisconnected reports whether the Client had a cluster, and has been closed.
func (c *Client) isDisconnected() bool {
	layers, err := c.backend.layers()
	return err == nil && layers.Cluster.Context().Err() != nil
}

func (c Config) waitsForUploads() (bool, error) {
	if c.Env == nil {
		return true, nil
	}
	return WaitsForUploads(c.Env)
}
