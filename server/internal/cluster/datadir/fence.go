package datadir

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/prometheus/procfs"

	"github.com/kvd-io/kvd/rdma/shm"
)

const (
	// ownerFile identifies the process that uses the directory. A clean shutdown removes it.
	ownerFile = "RUNNING"
	// exitTimeout bounds the wait for a killed process to exit, which takes seconds if it has a lot
	// of memory.
	exitTimeout = 30 * time.Second
)

// Fence waits until the process that last used the directory can no longer serve reads, and then
// records this process as the directory's owner. It must be called before any RDMA device is
// opened.
//
// A killed process may lose its lock while the kernel is still tearing down its RDMA connections,
// over which clients could read stale data from its memory. After an unclean shutdown, Fence
// therefore waits until the old process has exited and the given delay has passed. The package
// documentation has the details.
func (d *Dir) Fence(ctx context.Context, delay time.Duration, log *slog.Logger) error {
	var previous process
	// A clean shutdown removes ownerFile. Even a corrupt file therefore proves an unclean shutdown,
	// although it does not identify the process.
	unclean, err := d.ReadJSON(ownerFile, &previous)
	if err != nil && !unclean {
		return err
	}
	self := currentProcess()
	if unclean && previous != self {
		deadline := time.Now().Add(delay)
		log = log.With("pid", previous.PID, "host", previous.Hostname, "directory", d.path)
		log.Warn("previous process did not shut down cleanly; waiting until clients can no longer read its memory",
			"delay", max(delay, 0))
		if previous.visibleTo(self) {
			if err := d.awaitExit(ctx, previous, log); err != nil {
				return err
			}
		} else if previous.Hostname != self.Hostname {
			log.Warn("the process that last used this data directory ran on another host; make sure that it has stopped")
		}
		if err := previous.wait(ctx, time.Until(deadline)); err != nil {
			return err
		}
	}
	if err := d.WriteJSON(ownerFile, self); err != nil {
		return err
	}
	d.claimed = true
	return nil
}

// MarkClean records that this process no longer lets clients read its memory, so the next process
// need not wait in Fence for it to exit. It does nothing unless Fence succeeded.
func (d *Dir) MarkClean() error {
	if !d.claimed {
		return nil
	}
	return d.Remove(ownerFile)
}

func (d *Dir) awaitExit(ctx context.Context, p process, log *slog.Logger) error {
	deadline := time.Now().Add(exitTimeout)
	for logged := (time.Time{}); p.alive(); {
		remaining := time.Until(deadline)
		if remaining < 0 {
			return fmt.Errorf("%w: process %d, which last used %s or the directory it was copied from, "+
				"is still running; stop it first", ErrLocked, p.PID, d.path)
		}
		if time.Since(logged) >= 5*time.Second {
			logged = time.Now()
			if end, ok := ctx.Deadline(); ok {
				remaining = min(remaining, time.Until(end))
			}
			log.Warn("waiting for the previous process to exit; if this directory is a copy, stop one of the two nodes",
				"remaining", remaining.Round(time.Millisecond))
		}
		if err := p.wait(ctx, 5*time.Millisecond); err != nil {
			return err
		}
	}
	return nil
}

// process identifies a process even if its PID is reused.
type process struct {
	HostID   string `json:"host"` // kernel boot ID, mount namespace and PID namespace
	Hostname string `json:"name"`
	PID      int    `json:"pid"`
	Start    uint64 `json:"start"` // when the process started, in clock ticks since the kernel booted
}

func currentProcess() process {
	hostname, _ := os.Hostname()
	stat, _ := readProcStat(os.Getpid())
	return process{HostID: shm.HostID(), Hostname: hostname, PID: os.Getpid(), Start: stat.Starttime}
}

// visibleTo reports whether the two processes share a kernel and a PID namespace. Mount namespaces
// may differ, because a service manager can create one for each start.
func (p process) visibleTo(other process) bool {
	a := strings.Split(p.HostID, "/")
	b := strings.Split(other.HostID, "/")
	return len(a) == 3 && len(b) == 3 && a[0] == b[0] && a[2] == b[2]
}

// alive reports whether process p may still hold file descriptors. A zombie process whose threads
// have all exited holds none.
func (p process) alive() bool {
	stat, err := readProcStat(p.PID)
	if err != nil || stat.Starttime != p.Start {
		return false
	}
	exited := stat.State == "Z" || stat.State == "X"
	return !exited || stat.NumThreads > 1
}

// wait sleeps for d. If ctx ends first, it returns an error that names p.
func (p process) wait(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait for process %d to exit: %w", p.PID, ctx.Err())
	}
}

func readProcStat(pid int) (procfs.ProcStat, error) {
	proc, err := procfs.NewProc(pid)
	if err != nil {
		return procfs.ProcStat{}, err
	}
	return proc.Stat()
}
