package mount

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/frontend/mount/filesystem"
)

// answerTimeout outlasts a restart of the serving process, and its own wait for the cluster.
const answerTimeout = 15 * time.Second

var errNoAnswer = errors.New("its kvd mount does not answer; resume or kill that, and try again")

// UnmountOptions say how [Point.Unmount] treats the uploads of a writable mount.
type UnmountOptions struct {
	// Wait makes it wait until the bucket has what was written through the mount.
	Wait bool
	// Progress is called about once a second during the wait.
	Progress func(filesystem.UploadReport)
}

// Unmount removes the mount on p. It fails while programs use the mount, or if a writable one hangs. It removes the
// mount and then returns an error if the wait for uploads fails or ctx ends it, or if writes under the mount's URL
// were lost or that cannot be ruled out.
func (p Point) Unmount(ctx context.Context, opts UnmountOptions) error {
	unsaved := p.checkWrites(ctx, opts)
	var err error
	switch {
	case errors.Is(unsaved, errNoAnswer):
		// The request keeps the mount busy until this process exits.
		return fmt.Errorf("unmount %s: %w", p, errNoAnswer)
	case errors.Is(unsaved, unix.EBUSY):
		err = fmt.Errorf("unmount %s: %w", p, unsaved)
	default:
		err = p.unmount(0)
	}
	if err != nil {
		return fmt.Errorf("%w; fuser -vm %s shows the programs that use it", err, p)
	}
	if unsaved != nil {
		return fmt.Errorf("unmounted %s, but: %w", p, unsaved)
	}
	return nil
}

// checkWrites returns nil if the mount is read-only, or its process confirms that its writes are safe. Only that
// process has the credentials to find out. checkWrites returns EBUSY if a program is still writing.
func (p Point) checkWrites(ctx context.Context, opts UnmountOptions) error {
	if slices.ContainsFunc(List(), func(e Entry) bool { return e.Path == p.path && e.readOnly }) {
		return nil
	}
	// The poller of package os would send the mount a request of its own.
	fd, err := withAnswerTimeout(func() (int, error) {
		return unix.Open(p.path, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	})
	if err != nil {
		return errNoReport(err)
	}
	defer func() { _ = unix.Close(fd) }()
	if opts.Wait {
		if err := awaitUploads(ctx, fd, opts); err != nil {
			return err
		}
	}
	report, err := askMount(fd, filesystem.LossIoctl)
	switch {
	case err != nil:
		return errNoReport(err)
	case report != "":
		return errors.New(report)
	}
	return nil
}

func errNoReport(cause error) error {
	return fmt.Errorf("%w, because the mount had stopped or was another user's (%w); "+
		"if it used a cluster, run kvctl flush on its URL", filesystem.ErrLossUnknown, cause)
}

// awaitUploads waits for the uploads of the mount whose directory is open as fd.
func awaitUploads(ctx context.Context, fd int, opts UnmountOptions) error {
	for ctx.Err() == nil {
		text, err := askMount(fd, filesystem.UploadsIoctl)
		var report filesystem.UploadReport
		if err == nil {
			err = json.Unmarshal([]byte(text), &report)
		}
		switch {
		case errors.Is(err, unix.ENOTTY):
			return fmt.Errorf("%w: its kvd cannot wait for uploads; if it used a cluster, run kvctl flush on its URL",
				compat.ErrVersion)
		case err != nil:
			return errNoReport(err)
		case report.InUse:
			return unix.EBUSY
		case report.Done && report.Error != "":
			return errors.New(report.Error)
		case report.Done:
			return nil
		}
		opts.Progress(report)
	}
	return fmt.Errorf("the wait for its uploads has ended (%w); the cluster keeps uploading, "+
		"and kvctl flush waits for that", ctx.Err())
}

// askMount returns the answer to one of the mount's ioctl commands.
func askMount(fd int, command uintptr) (string, error) {
	return withAnswerTimeout(func() (string, error) {
		var report [filesystem.ReportSize]byte
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), command, uintptr(unsafe.Pointer(&report)))
		if errno != 0 {
			return "", errno
		}
		return unix.ByteSliceToString(report[:]), nil
	})
}

// withAnswerTimeout returns the result of a system call on the mount, or errNoAnswer if the call hangs.
func withAnswerTimeout[T any](call func() (T, error)) (T, error) {
	var result, zero T
	done := make(chan error, 1)
	go func() {
		var err error
		result, err = call()
		done <- err
	}()
	select {
	case err := <-done:
		return result, err
	case <-time.After(answerTimeout):
		return zero, errNoAnswer
	}
}
