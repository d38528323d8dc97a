package filesystem

import (
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/written"
)

// A read-only mount without a cluster shows the changes of the host's writers at once (Config.Written). The kernel
// may not cache the names of files, or their absence, in a part that is being written, and drops those that it has
// when a writer starts. A lookup records its name before it checks for writers, and a writer's part is added before
// the recorded names are dropped, so one of the two always notices the other.
//
// The names of directories stay cached. Dropping one would unmount what is mounted on it, such as the writer's own
// mount, and looking them up for each path would cost several requests to the bucket.

// maxAbsentNames limits each of the two generations of absentNames.
const maxAbsentNames = 1 << 16

// absentNames records the names whose absence the kernel may have cached. It is safe for concurrent use.
type absentNames struct {
	mu         sync.Mutex
	young, old map[dentry]struct{}
	youngSince time.Time
}

// add records a name for at least retention, and reports whether there was room.
func (a *absentNames) add(l dentry, retention time.Duration) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.young == nil || time.Since(a.youngSince) > retention {
		a.old = a.young
		a.young = map[dentry]struct{}{}
		a.youngSince = time.Now()
	}
	if len(a.young) == maxAbsentNames {
		return false
	}
	a.young[l] = struct{}{}
	return true
}

func (a *absentNames) all() (names []dentry) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, generation := range []map[dentry]struct{}{a.young, a.old} {
		for l := range generation {
			names = append(names, l)
		}
	}
	return names
}

// kernelRetention returns how long the kernel may keep a name after the mount has recorded it. The kernel starts the
// TTL slightly later.
func (fs *FS) kernelRetention() time.Duration { return fs.cfg.TTL + time.Second }

// mayCacheName reports whether the kernel may cache the name of n, which was looked up at a time and has been passed
// to fillEntry.
func (fs *FS) mayCacheName(n *inode, asked time.Time) bool {
	if len(fs.cfg.Written.Parts()) == 0 || fs.inodes.copyOf(n).isDir {
		return true
	}
	return time.Since(asked) < fs.cfg.Written.MaxAge(fs.inodes.key(n), forever)
}

// mayCacheAbsence is like mayCacheName for a name that does not exist, and records that name.
func (fs *FS) mayCacheAbsence(l dentry, key string, asked time.Time) bool {
	if fs.cfg.Written == nil {
		return true
	}
	return fs.absent.add(l, fs.kernelRetention()) && time.Since(asked) < fs.cfg.Written.MaxAge(key+"/", forever)
}

// invalidatePart makes the kernel drop the names that a new writer can change.
func (fs *FS) invalidatePart(p written.Part) {
	for _, node := range fs.inodes.expireLookups(fs.kernelRetention()) {
		if n := fs.inodes.copyOf(node); !n.isDir && p.Affects(fs.inodes.key(node)) {
			fs.kernel.EntryNotify(n.parent.id, n.name)
		}
	}
	for _, l := range fs.absent.all() {
		n := fs.inodes.at(l)
		becameDir := n != nil && fs.inodes.copyOf(n).isDir
		if !becameDir && p.Affects(fs.inodes.key(l.parent)+l.name+"/") {
			fs.kernel.EntryNotify(l.parent.id, l.name)
		}
	}
}
