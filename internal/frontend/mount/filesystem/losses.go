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
	// LossIoctl is the command _IOR('k', 1, char[ReportSize]). It fills its argument with the error
	// of [FS.CheckLoss] as a C string, which is empty if there is none. Another process could not find
	// that out by itself, because it lacks the mount's credentials and timeline.
	LossIoctl = 2<<30 | ReportSize<<16 | 'k'<<8 | 1
	// ReportSize is the size in bytes of the argument of the mount's commands.
	ReportSize = 8 << 10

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

// Ioctl serves [LossIoctl] and [UploadsIoctl]. It rejects all other commands, with the error that programs
// expect of a file that is not a terminal.
func (fs *FS) Ioctl(_ <-chan struct{}, in *fuse.IoctlIn, _ []byte, _ *fuse.IoctlOut, report []byte) fuse.Status {
	if len(report) != ReportSize {
		return fuse.Status(syscall.ENOTTY)
	}
	clear(report)
	text := report[:len(report)-1]
	switch n := fs.inodes.get(in.NodeId); {
	case in.Cmd == LossIoctl:
		if err := fs.CheckLoss(); err != nil {
			copy(text, err.Error())
		}
	case in.Cmd == UploadsIoctl && fs.inodes.copyOf(n).isDir:
		fs.dirs.addMissing(in.Fh, func() *dirHandle { return &dirHandle{node: n} }) // the mount may have restarted
		copy(text, fs.reportUploads(fs.dirs.get(in.Fh)))
	default:
		return fuse.Status(syscall.ENOTTY)
	}
	return fuse.OK
}
