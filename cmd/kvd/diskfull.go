package main

import (
	"context"
	"errors"
	"log/slog"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server"
)

const (
	// resumeBytes is the free disk space at which a node that stopped on a full disk restarts.
	resumeBytes      = 64 << 20
	diskPollInterval = 2 * time.Second
)

// awaitDiskSpace handles the error that stopped a node. If the error means that the disk holding
// the data directory is full, it waits for free space and then returns errRestart. If ctx ends during
// the wait, it returns the result of server.CheckDisposable. Other errors are returned unchanged.
//
// The node restarts instead of retrying the write, because the kernel may have dropped the pages of
// a failed sync. Everything that the node acknowledged is intact.
func awaitDiskSpace(ctx context.Context, err error, cfg server.Config, log *slog.Logger) error {
	if !errors.Is(err, syscall.ENOSPC) {
		return err
	}
	log.Error("the disk is full; the node will resume when space is freed",
		"directory", cfg.DataDir, "needed", humanize.IBytes(resumeBytes), "err", err)
	if stop, err := server.ReportFullDisk(cfg, resumeBytes); err != nil {
		log.Warn("failed to report the full disk to health checks", "err", err)
	} else {
		defer stop()
	}
	for syncutil.Sleep(ctx, diskPollInterval) {
		if usage, err := vfs.Default.GetDiskUsage(cfg.DataDir); err != nil || usage.AvailBytes >= resumeBytes {
			return errRestart
		}
	}
	return server.CheckDisposable(cfg)
}
