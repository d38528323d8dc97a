package localcache

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// A cache's lock and sockets work among the processes of one kernel, whatever their containers and host names. On a
// file system that several hosts share, they may not exclude the others. Unless the file system is known to be local,
// the name of a cache's directory therefore ends in a suffix that identifies the running kernel, and no other host
// starts a process there.
//
// Other hosts still count the directory toward the budget, and must know when they may delete it. A running cache
// tells them with a heartbeat, the modification time of its lock. If a pause or a wrong clock makes them delete a
// running cache, that is no worse than when a program cleans the scratch space.

// HeartbeatTimeout is the age of the last heartbeat at which another host's cache counts as stopped. It allows for
// cached attributes and for clocks that differ.
const HeartbeatTimeout = 10 * time.Minute

// hostSuffix returns the end of the names of this host's caches in root.
func hostSuffix(root string) string {
	if isLocalFileSystem(root) {
		return ""
	}
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return "@" + ShortName(Host())
	}
	return "@" + ShortName(string(boot))
}

func isLocalFileSystem(path string) bool {
	// See statfs(2).
	const (
		bcachefs = 0xca451a4e
		btrfs    = 0x9123683e
		ext4     = 0xef53
		f2fs     = 0xf2f52010
		overlay  = 0x794c7630
		tmpfs    = 0x01021994
		xfs      = 0x58465342
		zfs      = 0x2fc12fc1
	)
	var volume unix.Statfs_t
	if unix.Statfs(path, &volume) != nil {
		return false
	}
	switch uint32(volume.Type) {
	case bcachefs, btrfs, ext4, f2fs, overlay, tmpfs, xfs, zfs:
		return true
	}
	return false
}

// OnThisHost reports whether the cache at path is for the processes of this host.
func OnThisHost(path string) bool {
	root, name := filepath.Split(path)
	stem, _, _ := strings.Cut(name, "@")
	return name == stem+hostSuffix(root)
}

// IsRunning reports whether a process on any host may be using the cache at path.
func IsRunning(path string) bool {
	if OnThisHost(path) {
		return IsLocked(path)
	}
	lock, err := os.Stat(filepath.Join(path, lockName))
	if err != nil {
		return !errors.Is(err, fs.ErrNotExist)
	}
	return time.Since(lock.ModTime()) < HeartbeatTimeout
}

// SetHeartbeat tells other hosts whether the cache in a locked directory is running. Repeat it while that is so.
func (d *Dir) SetHeartbeat(running bool) error {
	beat := time.Now()
	if !running {
		beat = beat.Add(-2 * HeartbeatTimeout)
	}
	return os.Chtimes(d.Entry(lockName), beat, beat)
}
