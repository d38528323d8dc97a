package holder

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"path/filepath"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/storage/piece"
)

// lowDataDisk is the free space in bytes below which Available reports the free space of DataDir
// instead of that of WriteDirs. The low result makes the node evict values that the origin already
// has. That frees space in DataDir too, which stores small values and the metadata of large ones.
const lowDataDisk = 1 << 30

// maxLogShare limits the space that is kept for the Raft logs to an eighth of their volume.
const maxLogShare = 8

// DescriptorsPerDrive is the most file descriptors that a drive and its lock use, besides one for each
// open copy.
const DescriptorsPerDrive = piece.DescriptorsPerDrive + 1

// DrivesConfig configures Drives.
type DrivesConfig struct {
	FS vfs.FS
	// WriteDirs has one directory for each drive. If it is empty, copies are stored in DataDir.
	WriteDirs []string
	DataDir   string
	// DataDisk measures the free space of DataDir.
	DataDisk *datadir.DiskMonitor
	// MinFreeBytes is the free space below which the node rejects replicated writes.
	MinFreeBytes uint64
	// LogBytes is the size to which the node's Raft logs may grow. It is zero for a cache node.
	LogBytes uint64
	Logger   *slog.Logger
}

// Drives are the directories in which a node stores its copies. The node calls Lock before it joins
// a cluster, Open once it knows which one, and Close in any case. The other methods require Open,
// and are safe for concurrent use.
type Drives struct {
	cfg   DrivesConfig
	locks []io.Closer
	store *piece.Store
	// logReserve is the space that copies leave for the Raft logs to grow into.
	logReserve uint64
}

// NewDrives returns Drives that are neither locked nor open.
func NewDrives(cfg DrivesConfig) *Drives { return &Drives{cfg: cfg} }

// Lock makes sure that no other node uses the write directories, because a node treats all copies
// that it finds there as its own. Lock skips a directory that cannot be opened; the health check
// reports that drive later.
func (d *Drives) Lock() error {
	for _, dir := range d.cfg.WriteDirs {
		if d.cfg.FS.MkdirAll(dir, 0o700) != nil {
			continue
		}
		lock, err := d.cfg.FS.Lock(filepath.Join(dir, "pieces.lock"))
		if machine.IsShortage(err) {
			return fmt.Errorf("lock --write-dir %s: %w", dir, err)
		}
		if _, cannotOpen := errors.AsType[*fs.PathError](err); cannotOpen {
			continue
		}
		if err != nil {
			return fmt.Errorf("lock --write-dir %s: %w; name it once, and give each node its own", dir, err)
		}
		d.locks = append(d.locks, lock)
	}
	return nil
}

// Open finds the copies that the node has stored as a member of the given cluster.
func (d *Drives) Open(clusterID string) {
	dirs := slices.Clone(d.cfg.WriteDirs)
	if len(dirs) == 0 {
		dirs = []string{d.cfg.DataDir}
	}
	for i, dir := range dirs {
		dirs[i] = piece.Dir(dir, clusterID)
	}
	// DataDir may contain copies even if it is not in WriteDirs. kvd recover puts them there, and
	// so does a node that runs without WriteDirs, as this one may have done earlier.
	old := piece.Dir(d.cfg.DataDir, clusterID)
	if slices.Contains(dirs, old) {
		old = ""
	}
	// A server whose log cannot grow commits nothing, not even the end of an upload that would free
	// space. Any of the directories may share the log's volume. A small volume cannot spare the
	// whole size of the logs, and would otherwise take no copy at all.
	d.logReserve = d.cfg.LogBytes
	if usage, err := d.cfg.FS.GetDiskUsage(d.cfg.DataDir); err == nil {
		d.logReserve = min(d.logReserve, usage.TotalBytes/maxLogShare)
	}
	d.store = piece.Open(piece.Config{
		Dirs:   dirs,
		OldDir: old,
		FS:     d.cfg.FS,
		// A node rejects writes once its free space falls below MinFreeBytes, and accepts them
		// again only at 1.5 times that. The copies leave the larger amount free, so that they
		// cannot keep the node from accepting writes.
		MinFree: int64(d.cfg.MinFreeBytes + d.cfg.MinFreeBytes/2 + d.logReserve),
		Logger:  d.cfg.Logger,
	})
}

// Store returns the piece.Store that manages the copies on these drives.
func (d *Drives) Store() *piece.Store { return d.store }

// Bytes returns the total size of the sealed copies.
func (d *Drives) Bytes() uint64 { return uint64(d.store.Bytes()) }

// Reserved returns the space in bytes that unsealed copies have reserved and not yet used.
func (d *Drives) Reserved() int64 { return d.store.Reserved() }

// Scrub verifies the checksums of all copies at full speed, and returns the number of damaged ones.
func (d *Drives) Scrub(ctx context.Context) (damaged int, err error) { return d.store.Scrub(ctx, nil) }

// occupiedFor is how long a node counts as full after it has refused a copy because earlier writes
// take the room. It is longer than the interval at which the node considers evicting those.
const occupiedFor = 10 * time.Second

// Available returns how many more bytes of write-back values the node can store. What is left on
// drives that have just refused a piece does not count, so that uploaded values make way for it.
func (d *Drives) Available() uint64 {
	if time.Since(d.store.LastOccupied()) < occupiedFor {
		return 0
	}
	available := d.cfg.DataDisk.Available()
	available -= min(available, d.logReserve)
	working := slices.DeleteFunc(d.store.Drives(), func(drive piece.Drive) bool { return drive.Fault != nil })
	// If all of WriteDirs have failed, report the free space of DataDir instead of zero. Zero would
	// make the node evict values to free space, which does not help with a failed drive.
	if len(d.cfg.WriteDirs) == 0 || len(working) == 0 || available < lowDataDisk {
		return available
	}
	var total uint64
	for _, drive := range working {
		total += uint64(drive.Available)
	}
	return total
}

// Close closes the copies and unlocks the directories.
func (d *Drives) Close() error {
	if d.store != nil {
		d.store.Close()
	}
	var errs []error
	for _, lock := range d.locks {
		errs = append(errs, lock.Close())
	}
	return errors.Join(errs...)
}
