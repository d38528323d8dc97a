package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"syscall"
	"time"

	"github.com/prometheus/procfs"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// A process is a running node.
type process interface {
	PID() int
	Signal(syscall.Signal) error
}

// whileFrozen stops the processes with SIGSTOP, and calls f once none of their threads runs. It
// sends SIGCONT to all of them before it returns, even if ctx is canceled or f fails. It needs
// Linux.
func whileFrozen[P process](ctx context.Context, processes []P, f func() error) (err error) {
	defer func() {
		for _, p := range processes {
			err = errors.Join(err, p.Signal(syscall.SIGCONT))
		}
	}()
	for _, p := range processes {
		if err := p.Signal(syscall.SIGSTOP); err != nil {
			return err
		}
	}
	for _, p := range processes {
		if err := awaitStopped(ctx, p.PID()); err != nil {
			return fmt.Errorf("wait for process %d to stop: %w", p.PID(), err)
		}
	}
	return f()
}

// awaitStopped waits until SIGSTOP has taken effect, which happens later than sending it.
func awaitStopped(ctx context.Context, pid int) error {
	for {
		stopped, err := isStopped(pid)
		if stopped || err != nil {
			return err
		}
		if !syncutil.Sleep(ctx, time.Millisecond) {
			return ctx.Err()
		}
	}
}

// isStopped reports whether all threads of a process have been stopped by a signal.
func isStopped(pid int) (bool, error) {
	threads, err := procfs.AllThreads(pid)
	if err != nil {
		return false, err
	}
	for _, thread := range threads {
		stat, err := thread.Stat()
		if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ESRCH) {
			return false, nil // the thread has just exited
		}
		if err != nil || stat.State != "T" {
			return false, err
		}
	}
	return true, nil
}
