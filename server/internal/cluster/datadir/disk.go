package datadir

import (
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// maxDeleteReserve is the amount of free disk space above which deletes are always accepted. It is
// enough to write deletes to the Raft log and flush them.
const maxDeleteReserve = 32 << 20

// maxDeleteBytes is the size up to which a follower assumes that appended log entries may be
// deletes. It accepts such appends even when its disk is nearly full, because deletes free space.
const maxDeleteBytes = 16 << 10

// DiskMonitor tracks free disk space so that a node can shed load before the disk fills up. Its
// thresholds are multiples of the configured minimum:
//
//	above 1.5   writes resume and new replicas are accepted
//	below 1.25  leadership should move to other nodes
//	below 1     writes are rejected, except for deletes, which free space
//	below 0.5   followers refuse large appends; deletes and small appends are rejected only with
//	            less than maxDeleteReserve left
type DiskMonitor struct {
	fs      vfs.FS
	path    string
	minFree uint64

	refreshMu sync.Mutex             // prevents an older measurement from replacing a newer one
	readOnly  atomic.Pointer[string] // why writes are rejected, or nil if they are accepted
	critical  atomic.Bool
	low       atomic.Bool
	logRoom   atomic.Int64
}

// NewDiskMonitor returns a monitor that keeps minFree bytes free on the disk that holds path.
func NewDiskMonitor(fs vfs.FS, path string, minFree uint64) *DiskMonitor {
	d := &DiskMonitor{fs: fs, path: path, minFree: minFree}
	d.logRoom.Store(math.MaxInt64)
	return d
}

// Refresh measures free space and reports whether the node entered or left read-only mode.
func (d *DiskMonitor) Refresh() (changed bool, err error) {
	d.refreshMu.Lock()
	defer d.refreshMu.Unlock()
	free, err := d.free()
	if err != nil {
		return false, fmt.Errorf("check free space of %s: %w", d.path, err)
	}
	d.logRoom.Store(int64(min(free-min(free, d.minFree/2), math.MaxInt64)))
	d.critical.Store(free < d.deleteReserve())
	d.low.Store(free < d.minFree+d.minFree/4 || (d.low.Load() && free <= d.resumeThreshold()))
	wasReadOnly := d.readOnly.Load() != nil
	if free > d.resumeThreshold() || (!wasReadOnly && free >= d.minFree) {
		d.readOnly.Store(nil)
		return wasReadOnly, nil
	}
	reason := d.shortage(free, "writes need")
	if !d.Critical() {
		reason += "; deleting keys helps if they are what fills the disk"
	}
	d.readOnly.Store(&reason)
	return !wasReadOnly, nil
}

// ReadOnlyReason returns why writes are rejected, or "" if they are accepted.
func (d *DiskMonitor) ReadOnlyReason() string {
	if reason := d.readOnly.Load(); reason != nil {
		return *reason
	}
	return ""
}

// Low reports whether disk space is low enough that leadership should move to other nodes before
// writes start to fail.
func (d *DiskMonitor) Low() bool { return d.low.Load() }

// Critical reports whether disk space is so low that even deletes must be rejected.
func (d *DiskMonitor) Critical() bool { return d.critical.Load() }

// AdmitsAppend reports whether a follower has room to append size bytes to its Raft log, in
// addition to the queued bytes that it has not written yet. A leader does not know how full its
// followers' disks are. Without this check it would fill them, leaving no room for the snapshot
// that frees space.
func (d *DiskMonitor) AdmitsAppend(size, queued int64) bool {
	return size+queued <= d.logRoom.Load() || (size <= maxDeleteBytes && !d.Critical())
}

// FullReason returns why the disk cannot take a new replica, or "" if it can. It measures free
// space on every call, because a snapshot can fill the disk between two calls of Refresh.
func (d *DiskMonitor) FullReason() string {
	free, err := d.free()
	switch {
	case err != nil:
		return d.ReadOnlyReason()
	case free > d.resumeThreshold():
		return ""
	}
	return d.shortage(free, "a new replica needs")
}

// shortage returns the message that the free bytes are too few for the purpose named by "need",
// followed by the remedies.
func (d *DiskMonitor) shortage(free uint64, need string) string {
	return fmt.Sprintf("the disk of %s has %d MiB left, but %s more than %d MiB (1.5 times --min-free-disk); "+
		"free disk space, enlarge the volume or restart the node with a lower --min-free-disk",
		d.path, free>>20, need, d.resumeThreshold()>>20)
}

// Available returns how many bytes new replicas may use. If free space cannot be measured,
// Available reports unlimited space unless the node is read-only.
func (d *DiskMonitor) Available() uint64 {
	free, err := d.free()
	switch {
	case err == nil:
		return free - min(free, d.resumeThreshold())
	case d.ReadOnlyReason() != "":
		return 0
	}
	return math.MaxUint64
}

// HasTemporarySpace reports whether the given number of bytes can be written temporarily while
// leaving enough free space to accept deletes. It measures free space on every call.
func (d *DiskMonitor) HasTemporarySpace(bytes uint64) bool {
	free, err := d.free()
	return err == nil && free >= bytes && free-bytes >= d.deleteReserve()
}

func (d *DiskMonitor) deleteReserve() uint64 { return min(d.minFree/2, maxDeleteReserve) }

func (d *DiskMonitor) resumeThreshold() uint64 { return d.minFree + d.minFree/2 }

func (d *DiskMonitor) free() (uint64, error) {
	usage, err := d.fs.GetDiskUsage(d.path)
	if errors.Is(err, vfs.ErrUnsupported) { // in-memory file system
		return math.MaxUint64, nil
	}
	return usage.AvailBytes, err
}
