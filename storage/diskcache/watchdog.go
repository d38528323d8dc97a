package diskcache

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/internal/base/machine"
)

const (
	// slowCall is the duration above which a call is too slow for a cache, which exists to be
	// faster than its origin.
	slowCall = 500 * time.Millisecond
	// A drive is taken out of use after maxBadRounds bad rounds without a good one in between.
	// Counting rounds instead of measuring time keeps a pause of the process from blaming the drive.
	watchdogRound = time.Second
	maxBadRounds  = 4

	minProbeDelay = 2 * time.Second
	maxProbeDelay = 30 * time.Second
	probeName     = "probe"
)

// A FaultKind classifies a Fault.
type FaultKind string

// The kinds of faults.
const (
	Stalled FaultKind = "stalled" // calls do not return
	Slow    FaultKind = "slow"    // calls return late
	Full    FaultKind = "full"    // the volume has no space beyond Config.MinFree
	Corrupt FaultKind = "corrupt" // reads return wrong data
	Failing FaultKind = "failing" // calls return errors
)

// A Fault is the reason why a drive is out of use.
type Fault struct {
	Kind FaultKind
	Err  error
}

func (f *Fault) Error() string { return f.Err.Error() }

var (
	errStalled = errors.New("a read or write has not returned for several seconds")
	errSlow    = fmt.Errorf("reads or writes take more than %v", slowCall)
	errNoSpace = errors.New("there is too little free space")
)

func classify(err error) *Fault {
	var f *Fault
	switch {
	case errors.As(err, &f):
		return f
	case errors.Is(err, errStalled):
		return &Fault{Stalled, err}
	case errors.Is(err, errSlow):
		return &Fault{Slow, err}
	case errors.Is(err, errNoSpace), errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return &Fault{Full, err}
	case errors.Is(err, errDamaged):
		return &Fault{Corrupt, err}
	}
	return &Fault{Failing, err}
}

// monitor observes the file system calls of a drive.
type monitor struct {
	overdue atomic.Int64 // abandoned batches of reads that have not returned

	mu         sync.Mutex
	calls, bad int   // finished calls in this round, and the slow or failed ones among them
	cause      error // of the last bad call
	busy       bool  // whether the writer is in a call
	stuck      bool  // whether it has been in that call since the previous round
}

// call makes a call on the writer goroutine.
func (m *monitor) call(f func() error) error {
	m.setBusy(true)
	start := time.Now()
	err := f()
	m.setBusy(false)
	m.finished(1, time.Since(start))
	return err
}

func (m *monitor) setBusy(busy bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.busy = busy
	m.stuck = false
}

// finished records calls that ran concurrently.
func (m *monitor) finished(calls int, elapsed time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.calls += calls
	if elapsed > slowCall {
		m.bad += calls
		m.cause = errSlow
	}
}

// failed records that a finished read did not return its chunk.
func (m *monitor) failed(cause error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.bad++
	m.cause = cause
}

// endRound returns what was wrong with the drive since the last call, and whether it was used.
func (m *monitor) endRound() (used bool, problem error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.bad > 0 && 4*m.bad >= m.calls:
		problem = m.cause
	case m.stuck || m.overdue.Load() > 0:
		problem = errStalled
	}
	used = m.calls > 0 || problem != nil
	m.calls = 0
	m.bad = 0
	m.stuck = m.busy
	return used, problem
}

func (d *drive) runWatchdog() {
	ticker := time.NewTicker(watchdogRound)
	defer ticker.Stop()
	badRounds := 0
	for {
		select {
		case <-d.cache.stop:
			return
		case <-ticker.C:
		}
		used, problem := d.monitor.endRound()
		if problem != nil {
			badRounds++
		} else if used {
			badRounds = 0
		}
		if badRounds == maxBadRounds {
			badRounds = 0
			d.takeOutOfUse(problem)
		}
	}
}

// takeOutOfUse stops reads and writes of the drive and fails its queued writes.
func (d *drive) takeOutOfUse(cause error) {
	f := classify(cause)
	d.mu.Lock()
	previous := d.fault.Swap(f)
	d.cache.droppedWrites.Add(uint64(len(d.queue.writes)))
	for _, w := range d.queue.writes {
		d.queue.finish(w, ErrNoDrive)
	}
	d.queue.take() // callers may still be filling the buffers, so they are not reused
	d.mu.Unlock()
	switch {
	case previous != nil || cause == fs.ErrClosed:
	case machine.IsShortage(f.Err):
		d.log.Warn("stopped using a cache drive for lack of open files or memory; raise ulimit -n or free some memory",
			"err", f.Err)
	default:
		d.log.Warn("took a cache drive out of use; will probe it", "fault", f.Kind, "err", f.Err)
	}
}

// reopen returns the drive to use if it works again. It loads the index anew, because the drive may
// have been emptied or replaced.
func (d *drive) reopen() error {
	if d.monitor.overdue.Load() > 0 {
		return errStalled
	}
	// A full drive may need the cache's own files removed before it can pass the probe.
	if err := d.probe(); err != nil && classify(err).Kind != Full {
		return err
	}
	if err := d.open(); err != nil {
		return err
	}
	if err := d.probe(); err != nil {
		return err
	}
	d.fault.Store(nil)
	d.log.Info("returned a cache drive to use")
	return nil
}

// probe writes a block and reads it back.
func (d *drive) probe() error {
	fsys := d.cache.cfg.FS
	path := fsys.PathJoin(d.dir, probeName)
	buf := alignedBuffer(2 * Alignment)
	want, got := buf[:Alignment], buf[Alignment:]
	_, _ = rand.Read(want) // never fails
	start := time.Now()
	err := d.monitor.call(func() error {
		if err := fsys.MkdirAll(d.dir, 0o700); err != nil {
			return err
		}
		f, err := fsys.Create(path, vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		fsutil.SetDirect(f, true)
		_, err = f.WriteAt(want, 0)
		if err == nil {
			_, err = f.ReadAt(got, 0)
		}
		return cmp.Or(err, f.Close(), fsys.Remove(path))
	})
	switch {
	case err != nil:
		return err
	case !bytes.Equal(got, want):
		return errDamaged
	case time.Since(start) > slowCall:
		return errSlow
	}
	return nil
}
