package filesystem

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

const (
	// LossIoctl is the command _IOR('k', 1, char[LossReportSize]). It fills its argument with the error
	// of [FS.CheckLoss] as a C string, which is empty if there is none. Another process could not find
	// that out by itself, because it lacks the mount's credentials and timeline.
	LossIoctl      = 2<<30 | LossReportSize<<16 | 'k'<<8 | 1
	LossReportSize = 8 << 10

	// lossCheckTimeout outlasts an election, but does not let an outage hold up an unmount.
	lossCheckTimeout = 5 * time.Second
)

// ErrLossUnknown means that the cluster did not say whether writes were lost.
var ErrLossUnknown = errors.New("cannot tell whether writes were lost")

// CheckLoss returns the error with which a flush of a writable mount would report lost writes, or
// [ErrLossUnknown]. It does not wait for uploads.
func (fs *FS) CheckLoss() error {
	if fs.cfg.ReadOnly || fs.cfg.Direct || !fs.cfg.Client.WritesBack() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), lossCheckTimeout)
	defer cancel()
	var backlog *kvd.Backlog
	err := fs.cfg.Client.Flush(ctx, []byte(fs.cfg.Prefix), func(b kvd.Backlog) {
		backlog = &b
		cancel()
	})
	switch {
	case errors.Is(err, kvd.ErrFenced):
		return err
	case backlog == nil:
		return fmt.Errorf("%w: %w", ErrLossUnknown, err)
	case errors.Is(backlog.Err, kvd.ErrValueLost):
		return backlog.Err
	}
	return backlog.Loss
}

// Ioctl serves [LossIoctl]. It rejects all other commands, with the error that programs expect of a
// file that is not a terminal.
func (fs *FS) Ioctl(_ <-chan struct{}, in *fuse.IoctlIn, _ []byte, _ *fuse.IoctlOut, report []byte) fuse.Status {
	if in.Cmd != LossIoctl || len(report) != LossReportSize {
		return fuse.Status(syscall.ENOTTY)
	}
	clear(report)
	if err := fs.CheckLoss(); err != nil {
		copy(report[:len(report)-1], err.Error())
	}
	return fuse.OK
}
